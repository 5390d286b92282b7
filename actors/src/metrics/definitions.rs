//! Prometheus metrics that the actors update. They are listed in `docs/reference/metrics.md`.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64};
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};
use shoal_state::plan::Plan;

use crate::api::{ApiError, CreateError, CreatedContainer};
use crate::discovery::DiscoveryMetrics;
use crate::metrics::slots::SlotMetrics;

/// Prometheus metrics of one leader reconciler.
#[derive(Clone)]
pub struct LeaderMetrics {
    decisions: Counter<u64, AtomicU64>,
    steps: Counter<u64, AtomicU64>,
    failures: Counter<u64, AtomicU64>,
    seconds: Histogram,
}

impl LeaderMetrics {
    /// Creates the metrics and registers them under the reconciler's name.
    pub fn register(registry: &mut Registry, reconciler: &str) -> Self {
        let metrics = Self {
            decisions: Counter::default(),
            steps: Counter::default(),
            failures: Counter::default(),
            seconds: Histogram::new([0.000_01, 0.000_1, 0.001, 0.005, 0.02, 0.1, 0.5, 2.0]),
        };
        let name = |metric: &str| format!("shoal_{reconciler}_{metric}");
        registry.register(
            name("decisions"),
            "Number of reconciler decisions made while this manager is the leader",
            metrics.decisions.clone(),
        );
        registry.register(
            name("steps"),
            "Number of steps planned by reconciler decisions",
            metrics.steps.clone(),
        );
        registry.register(
            name("failed_proposals"),
            "Number of plans that were not fully committed and were recomputed",
            metrics.failures.clone(),
        );
        registry.register_with_unit(
            name("decision"),
            "Duration of reconciler decisions",
            Unit::Seconds,
            metrics.seconds.clone(),
        );
        metrics
    }

    pub(crate) fn decided(&self, took: Duration, plan: &Plan) {
        self.decisions.inc();
        self.steps.inc_by(plan.steps.len() as u64);
        self.seconds.observe(took.as_secs_f64());
    }

    pub(crate) fn failed(&self) {
        self.failures.inc();
    }
}

#[derive(Clone, Default)]
pub struct DispatcherMetrics {
    pub(crate) sessions: Gauge<i64, AtomicI64>,
    pub(crate) heartbeats: Counter<u64, AtomicU64>,
    pub(crate) assignments: Counter<u64, AtomicU64>,
    pub(crate) routes: Counter<u64, AtomicU64>,
    pub(crate) reports: Counter<u64, AtomicU64>,
    pub(crate) reports_dropped: Counter<u64, AtomicU64>,
    pub(crate) declared_down: Counter<u64, AtomicU64>,
    pub(crate) margin: Gauge<f64, AtomicU64>,
    pub(crate) paced_nodes: Gauge<i64, AtomicI64>,
}

impl DispatcherMetrics {
    pub fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        registry.register(
            "shoal_dispatcher_sessions",
            "Number of nodes with an open session while this manager is the leader",
            metrics.sessions.clone(),
        );
        registry.register(
            "shoal_dispatcher_heartbeats",
            "Number of heartbeats received from nodes",
            metrics.heartbeats.clone(),
        );
        registry.register(
            "shoal_dispatcher_assignments",
            "Number of assignment messages sent to nodes",
            metrics.assignments.clone(),
        );
        registry.register(
            "shoal_dispatcher_routes",
            "Number of route updates sent to nodes",
            metrics.routes.clone(),
        );
        registry.register(
            "shoal_dispatcher_reports",
            "Number of task reports received from nodes",
            metrics.reports.clone(),
        );
        registry.register(
            "shoal_dispatcher_reports_dropped",
            "Number of task reports dropped because the queue was full; nodes resend them",
            metrics.reports_dropped.clone(),
        );
        registry.register(
            "shoal_dispatcher_nodes_silenced",
            "Number of nodes marked down or disconnected",
            metrics.declared_down.clone(),
        );
        registry.register(
            "shoal_dispatcher_detection_margin_seconds",
            "Time that is added to the failure timeouts because the leader or many nodes are slow",
            metrics.margin.clone(),
        );
        registry.register(
            "shoal_dispatcher_nodes_awaiting_replacement",
            "Number of down nodes whose failure delays have not begun, because many nodes failed at once",
            metrics.paced_nodes.clone(),
        );
        metrics
    }
}

type Outcomes = Family<[(&'static str, &'static str); 1], Counter<u64, AtomicU64>>;

/// Prometheus metrics of the operations on containers.
#[derive(Clone)]
pub struct ContainerMetrics {
    creates: Outcomes,
    reschedules: Outcomes,
    forwards: Outcomes,
}

impl ContainerMetrics {
    fn register(registry: &mut Registry) -> Self {
        let mut register = |name, help, outcomes: &[&'static str]| {
            let family = Outcomes::default();
            for outcome in outcomes {
                family.get_or_create(&[("outcome", outcome)]).inc_by(0);
            }
            registry.register(name, help, family.clone());
            family
        };
        Self {
            creates: register(
                "shoal_container_creates",
                "Number of requests to this manager to create a cluster container",
                &["created", "unplaceable", "rejected", "failed"],
            ),
            reschedules: register(
                "shoal_container_reschedules",
                "Number of attempts by this leader to create a rescheduled container",
                &["created", "failed"],
            ),
            forwards: register(
                "shoal_container_forwards",
                "Number of attempts by this manager to forward a connection to a task",
                &["connected", "failed"],
            ),
        }
    }

    pub(crate) fn created(&self, result: &Result<CreatedContainer, CreateError>) {
        let outcome = match result {
            Ok(_) => "created",
            Err(CreateError::Unplaceable(_)) => "unplaceable",
            Err(CreateError::Engine { status: ..500, .. } | CreateError::Api(ApiError::Rejected(_))) => {
                "rejected"
            }
            Err(_) => "failed",
        };
        self.creates.get_or_create(&[("outcome", outcome)]).inc();
    }

    pub(crate) fn forwarded(&self, is_connected: bool) {
        self.forwards.get_or_create(&[("outcome", if is_connected { "connected" } else { "failed" })]).inc();
    }

    pub(crate) fn restored(&self, is_created: bool) {
        self.reschedules.get_or_create(&[("outcome", if is_created { "created" } else { "failed" })]).inc();
    }
}

/// The actors' Prometheus metrics and their registry.
pub struct ActorMetrics {
    registry: Arc<parking_lot::Mutex<Registry>>,
    pub scheduler: LeaderMetrics,
    pub orchestrator: LeaderMetrics,
    pub container_reconciler: LeaderMetrics,
    pub release_reconciler: LeaderMetrics,
    pub dispatcher: DispatcherMetrics,
    pub containers: ContainerMetrics,
    pub(crate) discovery: DiscoveryMetrics,
    pub(crate) slots: SlotMetrics,
    pub(crate) image_lookups: Counter,
}

impl Default for ActorMetrics {
    fn default() -> Self {
        let mut registry = Registry::default();
        let scheduler = LeaderMetrics::register(&mut registry, "scheduler");
        let orchestrator = LeaderMetrics::register(&mut registry, "orchestrator");
        let dispatcher = DispatcherMetrics::register(&mut registry);
        let container_reconciler = LeaderMetrics::register(&mut registry, "container_reconciler");
        let release_reconciler = LeaderMetrics::register(&mut registry, "release_reconciler");
        let containers = ContainerMetrics::register(&mut registry);
        let discovery = DiscoveryMetrics::register(&mut registry);
        let slots = SlotMetrics::register(&mut registry);

        let image_lookups: Counter = Counter::default();
        registry.register(
            "shoal_image_update_lookups",
            "Number of tags looked up for image updates while this manager is the leader",
            image_lookups.clone(),
        );

        let registry = Arc::new(parking_lot::Mutex::new(registry));
        Self {
            registry,
            scheduler,
            orchestrator,
            container_reconciler,
            release_reconciler,
            dispatcher,
            containers,
            discovery,
            slots,
            image_lookups,
        }
    }
}

impl ActorMetrics {
    /// Gives access to the registry so that other components can register metrics.
    pub fn with_registry(&self, describe: impl FnOnce(&mut Registry)) {
        describe(&mut self.registry.lock());
    }

    /// Encodes all metrics in the OpenMetrics text format.
    #[must_use]
    pub fn encode(&self) -> String {
        let mut text = String::new();
        let registry = self.registry.lock();
        // Writing into a String cannot fail.
        let _ = prometheus_client::encoding::text::encode(&mut text, &registry);
        text
    }
}
