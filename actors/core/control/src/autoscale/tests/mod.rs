//! Autoscaler tests, using a simulated service whose tasks share its load evenly.

mod decisions;
mod labels;
mod simulation;

use std::sync::Arc;
use std::time::Duration;

use shoal_agent::metrics::{SAMPLE_INTERVAL, Sample};
use shoal_model::labels::ScaleOptions;
use shoal_model::{
    EndpointSpec, Metric, PortConfig, Resources, Service, ServiceId, ServiceMode, ServiceSpec, TaskSpec,
    Timestamp,
};

use super::*;

/// Returns a spec with a published port and reservations of 1 CPU and 1 GB.
fn spec(labels: &[(&str, &str)], replicas: u64) -> ServiceSpec {
    let mut task = TaskSpec::default();
    task.resources.reservations =
        Resources { nano_cpus: 1_000_000_000, memory_bytes: 1_000_000_000, ..Resources::default() };
    ServiceSpec {
        name: "web".into(),
        labels: labels.iter().map(|(label, text)| ((*label).into(), (*text).into())).collect(),
        mode: ServiceMode::Replicated { replicas },
        task: Arc::new(task),
        update: None,
        rollback: None,
        endpoint: EndpointSpec { ports: vec![PortConfig::default()], ..EndpointSpec::default() },
    }
}

struct Simulated {
    scaler: Scaler,
    options: ScaleOptions,
    service: Service,
    now: Timestamp,
    /// Start time of each task.
    tasks: Vec<Timestamp>,
    external: Option<f64>,
    waiting: bool,
    manually_scaled_at: Option<Timestamp>,
}

impl Simulated {
    fn new(replicas: u64, labels: &[(&str, &str)]) -> Self {
        let spec = spec(labels, replicas);
        let options = ScaleOptions::from_labels(&spec.labels).unwrap().unwrap();
        options.fit(&spec).unwrap();
        let now = Timestamp(1_800_000_000_000);
        Self {
            scaler: Scaler::default(),
            options,
            service: Service::new(ServiceId::from_u128(1), spec),
            now,
            tasks: vec![now.minus(Duration::from_secs(600)); replicas as usize],
            external: None,
            waiting: false,
            manually_scaled_at: None,
        }
    }

    fn replicas(&self) -> u64 {
        self.service.spec.mode.slots().unwrap()
    }

    /// Scales the service manually.
    fn scale(&mut self, replicas: u64) {
        self.manually_scaled_at = Some(self.now);
        self.resize(replicas);
    }

    /// Sets the replica count. New tasks start running one second later.
    fn resize(&mut self, replicas: u64) {
        self.service.spec.mode = ServiceMode::Replicated { replicas };
        self.tasks.resize(replicas as usize, self.now.plus(Duration::from_secs(1)));
    }

    /// Runs the scaler with at most one sample per task and applies its decision.
    fn decide(&mut self, samples: &[Sample]) -> Decision {
        let newest = |task| samples.get(task).map(|sample| (self.now, *sample));
        let tasks = self.tasks.iter().enumerate();
        let tasks: Vec<TaskLoad> = tasks
            .map(|(task, since)| TaskLoad { running_since: *since, newest: newest(task), worker: None })
            .collect();
        let Self { service, external, waiting, .. } = self;
        let load = ServiceLoad {
            service,
            tasks: &tasks,
            external: *external,
            waiting: *waiting,
            has_pending_tasks: false,
            manually_scaled_at: self.manually_scaled_at,
        };
        let decision = self.scaler.decide(&self.options, &load, self.now);
        assert_eq!(decision.from, self.replicas());
        if let Some(replicas) = decision.replicas {
            assert_ne!(replicas, decision.from);
            self.resize(replicas);
        }
        decision
    }

    /// Advances by one sample period in which all tasks report `sample`.
    fn pass_with(&mut self, sample: Sample) -> Decision {
        self.now = self.now.plus(SAMPLE_INTERVAL);
        self.decide(&vec![sample; self.tasks.len()])
    }

    /// Returns each task's share of `load`.
    fn share(&self, load: f64) -> f32 {
        (load / self.tasks.len().max(1) as f64) as f32
    }

    /// Advances by one sample period in which the tasks share `connections`.
    fn pass(&mut self, connections: f64) -> Decision {
        let share = self.share(connections);
        self.pass_with(Sample::default().with(Metric::Connections, share).with(Metric::Requests, share))
    }

    /// Runs for `minutes` under a constant load. Returns the decisions that changed the replica
    /// count.
    fn minutes(&mut self, minutes: u64, connections: f64) -> Vec<String> {
        let decisions = (0..minutes * 4).map(|_| self.pass(connections)).collect::<Vec<_>>();
        let changes = decisions.iter().filter(|decision| decision.replicas.is_some());
        changes.map(ToString::to_string).collect()
    }
}
