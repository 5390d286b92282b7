//! A simulated service whose tasks share its load, and what the scaler makes of it.

mod decisions;
mod labels;
mod simulation;

use std::sync::Arc;
use std::time::Duration;

use super::*;
use crate::figures::{Figure, SAMPLE_EVERY, Sample};
use crate::model::{
    EndpointSpec, PortConfig, Resources, Service, ServiceId, ServiceMode, ServiceSpec, TaskSpec, Timestamp,
};

/// One that is published, and whose tasks reserve a processor and a gigabyte.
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
    /// Since when each task runs.
    tasks: Vec<Timestamp>,
    outside: Option<f64>,
    waiting: bool,
    scaled_by_hand: Option<Timestamp>,
}

impl Simulated {
    fn new(replicas: u64, labels: &[(&str, &str)]) -> Self {
        let spec = spec(labels, replicas);
        let options = ScaleOptions::of_labels(&spec.labels).unwrap().unwrap();
        options.fit(&spec).unwrap();
        let now = Timestamp(1_800_000_000_000);
        Self {
            scaler: Scaler::default(),
            options,
            service: Service::new(ServiceId::from_u128(1), spec),
            now,
            tasks: vec![now.minus(Duration::from_secs(600)); replicas as usize],
            outside: None,
            waiting: false,
            scaled_by_hand: None,
        }
    }

    fn replicas(&self) -> u64 {
        self.service.spec.mode.slots().unwrap()
    }

    /// A person chooses a number.
    fn scale(&mut self, replicas: u64) {
        self.scaled_by_hand = Some(self.now);
        self.resize(replicas);
    }

    /// New tasks run a second later.
    fn resize(&mut self, replicas: u64) {
        self.service.spec.mode = ServiceMode::Replicated { replicas };
        self.tasks.resize(replicas as usize, self.now.plus(Duration::from_secs(1)));
    }

    /// Decide by these samples, one for each task or fewer, and do what was decided.
    fn decide(&mut self, samples: &[Sample]) -> Decision {
        let newest = |task| samples.get(task).map(|sample| (self.now, *sample));
        let tasks = self.tasks.iter().enumerate();
        let tasks: Vec<TaskLoad> =
            tasks.map(|(task, since)| TaskLoad { runs_since: *since, newest: newest(task) }).collect();
        let Self { service, outside, waiting, .. } = self;
        let load = ServiceLoad {
            service,
            tasks: &tasks,
            outside: *outside,
            waiting: *waiting,
            is_partial: false,
            scaled_by_hand: self.scaled_by_hand,
        };
        let decision = self.scaler.decide(&self.options, &load, self.now);
        assert_eq!(decision.from, self.replicas());
        if let Some(replicas) = decision.replicas {
            assert_ne!(replicas, decision.from);
            self.resize(replicas);
        }
        decision
    }

    /// A sample's time passes, in which all tasks have the same figures.
    fn pass_with(&mut self, sample: Sample) -> Decision {
        self.now = self.now.plus(SAMPLE_EVERY);
        self.decide(&vec![sample; self.tasks.len()])
    }

    /// What each task has of so much.
    fn share(&self, load: f64) -> f32 {
        (load / self.tasks.len().max(1) as f64) as f32
    }

    /// A sample's time passes, in which the tasks share so many connections.
    fn pass(&mut self, connections: f64) -> Decision {
        let share = self.share(connections);
        self.pass_with(Sample::default().with(Figure::Connections, share).with(Figure::Requests, share))
    }

    /// So many minutes pass with this load. The decisions that changed something are returned.
    fn minutes(&mut self, minutes: u64, connections: f64) -> Vec<String> {
        let decisions = (0..minutes * 4).map(|_| self.pass(connections)).collect::<Vec<_>>();
        let changes = decisions.iter().filter(|decision| decision.replicas.is_some());
        changes.map(ToString::to_string).collect()
    }
}
