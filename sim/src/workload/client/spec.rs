//! Builds the specs of the services that clients create.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use shoal_model::{
    ContainerSpec, EndpointSpec, FailureAction, HealthConfig, PortConfig, PortMode, Resources,
    RestartCondition, RestartPolicy, Service, ServiceMode, ServiceSpec, TaskSpec, TaskState, UpdateConfig,
    UpdateOrder,
};
use shoal_state::store::State;

use super::expectation::ServiceSummary;
use super::{HEAVY_NANO_CPUS, HOST_PORT_FIRST};
use crate::engine::containers::{ABSENT, CRASHES, DEAF, ENDS};
use crate::workload::apps::{App, START_FIRST_ENV};
use crate::workload::operations::{Rollout, Shape};

/// Every n-th service has a priority label.
const PRIORITY_EVERY: u64 = 4;
const PROMOTION: &str = "shoal.update.promotion";

/// Returns whether the service uses a nonexistent image.
pub(super) fn is_absent(spec: &ServiceSpec) -> bool {
    spec.task.container.image.starts_with(ABSENT)
}

/// Returns whether a service keeps tasks with a nonexistent image until a user acts.
#[must_use]
pub fn needs_repair(state: &State, service: &Service) -> bool {
    let is_manual = service.spec.labels.get(PROMOTION).is_some_and(|mode| mode == "manual");
    let mut live = state.tasks_of_service(service.id).filter(|task| task.desired <= TaskState::Running);

    is_absent(&service.spec) || is_manual && live.any(|task| task.spec.container.image.starts_with(ABSENT))
}

/// Gives a service a valid image, and lets its rollout finish without a promotion.
pub(super) fn repair(spec: &mut ServiceSpec) {
    if is_absent(spec) {
        Arc::make_mut(&mut spec.task).container.image = "image:1".into();
    }
    if let Some(mode) = spec.labels.get_mut(PROMOTION) {
        *mode = "auto".to_owned();
    }
}

/// Returns whether the number of tasks per host is limited.
pub(super) fn is_bounded(task: &TaskSpec, endpoint: &EndpointSpec) -> bool {
    endpoint.ports_in(PortMode::Host).next().is_some()
        || task.placement.max_replicas > 0
        || task.resources.reservations.nano_cpus > 0
}

pub(super) fn summary_text(summary: &ServiceSummary) -> String {
    summary.as_ref().map_or_else(|| "absent".to_owned(), |(replicas, image)| format!("{replicas} x {image}"))
}

/// Every n-th service with a `Rollout::Monitored` update uses a canary or blue-green rollout.
const STAGED_ROLLOUT_EVERY: u64 = 3;

/// Returns the rollout labels of a service, alternating between canary and blue-green and between
/// automatic and manual promotion. Empty for most services.
fn rollout_labels(number: u64, shape: Shape, rollout: Rollout) -> BTreeMap<String, String> {
    let is_light =
        matches!(shape, Shape::Plain | Shape::Checked | Shape::Global | Shape::OnManagers | Shape::NotOn(_));
    if !is_light
        || !matches!(rollout, Rollout::Monitored { .. })
        || !number.is_multiple_of(STAGED_ROLLOUT_EVERY)
    {
        return BTreeMap::new();
    }
    let turn = number / STAGED_ROLLOUT_EVERY;
    let strategy = if turn.is_multiple_of(2) { ("strategy", "blue-green") } else { ("canary", "1,50%") };
    let promotion = ("promotion", if turn % 4 < 2 { "auto" } else { "manual" });
    let labels = [strategy, promotion, ("watch", "1s"), ("keep", "5s")];
    labels.map(|(label, value)| (format!("shoal.update.{label}"), value.to_owned())).into()
}

pub(super) fn spec(name: &str, number: u64, replicas: u64, shape: Shape, rollout: Rollout) -> ServiceSpec {
    let restart = RestartPolicy { delay: Duration::from_millis(500), ..RestartPolicy::default() };
    let container = ContainerSpec {
        image: "image:1".into(),
        stop_grace_period: Some(Duration::from_secs(1)),
        ..ContainerSpec::default()
    };
    let mut task = TaskSpec { container, restart, ..TaskSpec::default() };
    let mut endpoint = EndpointSpec::default();
    let mut labels = rollout_labels(number, shape, rollout);
    let constrain =
        |task: &mut TaskSpec, constraint: &str| task.placement.constraints.extend(constraint.parse());
    match shape {
        Shape::Plain | Shape::Global => {}
        Shape::NotOn(host) => constrain(&mut task, &format!("node.hostname!=h{host}")),
        Shape::OnManagers => constrain(&mut task, "node.role==manager"),
        Shape::HostPort => endpoint.ports.push(PortConfig {
            target_port: 80,
            published_port: HOST_PORT_FIRST + u16::try_from(number % 1_000).unwrap_or(0),
            mode: PortMode::Host,
            ..PortConfig::default()
        }),
        Shape::Heavy => {
            task.resources.reservations = Resources { nano_cpus: HEAVY_NANO_CPUS, ..Resources::default() };
        }
        Shape::Apart => task.placement.max_replicas = 1,
        Shape::Crashing(attempts) => {
            task.container.image = format!("{CRASHES}1");
            task.restart.max_attempts = attempts;
        }
        Shape::Checked => {
            let test = ["CMD", "check"].map(str::to_owned).into();
            task.container.healthcheck = Some(HealthConfig { test, ..HealthConfig::default() });
        }
        Shape::Work { code, attempts } => {
            task.container.image = format!("{ENDS}{code}:1");
            task.restart.condition = RestartCondition::OnFailure;
            task.restart.max_attempts = attempts;
        }
        Shape::Deaf => task.container.image = format!("{DEAF}1"),
        Shape::App(app) => {
            // Most applications ignore the stop signal and therefore stop slowly. A replacement
            // that starts too early then runs at the same time as the old container, and the
            // checkers detect this overlap.
            task.container.image = match app {
                App::Backup => format!("{ENDS}0:1"),
                _ if number.is_multiple_of(3) => task.container.image,
                _ => format!("{DEAF}1"),
            };
            app.configure(&mut task.container, &mut labels);
        }
        Shape::Job { .. } => task.container.image = format!("{ENDS}0:1"),
        Shape::Scheduled { every_s, overlap, .. } => {
            task.container.image = format!("{ENDS}0:1");
            let overlap = format!("{overlap:?}").to_lowercase();
            labels.insert("shoal.schedule".into(), format!("*/{every_s} * * * * *"));
            labels.insert("shoal.schedule.overlap".into(), overlap);
        }
    }
    if number.is_multiple_of(PRIORITY_EVERY) {
        labels.insert("shoal.priority".into(), (number % 3).to_string());
    }
    let order = |start_first: bool| {
        let is_exclusive = matches!(shape, Shape::App(app) if app.is_at_most_one());
        if start_first && !is_exclusive && !matches!(shape, Shape::HostPort | Shape::Apart | Shape::Heavy) {
            UpdateOrder::StartFirst
        } else {
            UpdateOrder::StopFirst
        }
    };
    let update = match rollout {
        Rollout::Unspecified => None,
        _ if matches!(shape, Shape::Job { .. } | Shape::Scheduled { .. } | Shape::App(App::Backup)) => None,
        Rollout::IgnoreFailures { parallelism, start_first } => Some(UpdateConfig {
            parallelism,
            order: order(start_first),
            failure_action: FailureAction::Continue,
            monitor: Duration::from_secs(2),
            ..UpdateConfig::default()
        }),
        Rollout::Monitored { parallelism, start_first, rolls_back, delay_ms, max_failure_millionths } => {
            Some(UpdateConfig {
                parallelism,
                order: order(start_first),
                failure_action: if rolls_back { FailureAction::Rollback } else { FailureAction::Pause },
                delay: Duration::from_millis(delay_ms),
                monitor: Duration::from_secs(2),
                max_failure_millionths,
            })
        }
    };
    if update.as_ref().is_some_and(|update| update.order == UpdateOrder::StartFirst) {
        task.container.env.push(START_FIRST_ENV.to_owned());
    }
    // Odd-numbered services publish a cluster-assigned port, unless they use a host port.
    if shape != Shape::HostPort && number % 2 == 1 {
        endpoint.ports.push(PortConfig { target_port: 80, ..PortConfig::default() });
    }
    ServiceSpec {
        name: name.to_owned(),
        labels,
        mode: match shape {
            Shape::Global => ServiceMode::Global,
            Shape::Job { on_all: true, .. } | Shape::Scheduled { on_all: true, .. } => ServiceMode::GlobalJob,
            Shape::Job { concurrent, on_all: false } => {
                ServiceMode::ReplicatedJob { completions: replicas, concurrent }
            }
            Shape::Scheduled { on_all: false, .. } => {
                ServiceMode::ReplicatedJob { completions: replicas, concurrent: replicas }
            }
            Shape::App(App::Backup) => ServiceMode::ReplicatedJob { completions: replicas, concurrent: 1 },
            _ => ServiceMode::Replicated { replicas },
        },
        task: Arc::new(task),
        update,
        rollback: None,
        endpoint,
    }
}
