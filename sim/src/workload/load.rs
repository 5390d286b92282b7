//! Simulated client load on services, and the metrics that nodes report for that load. The metrics
//! can be missing or false.

use std::collections::BTreeMap;
use std::f32::consts::TAU;
use std::future::ready;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use shoal_actors::metrics::MetricsCallback;
use shoal_actors::node::{MetricsConfig, MetricsSource};
use shoal_actors::task_runner::RunningTask;
use shoal_agent::metrics::Sample;
use shoal_agent::metrics_cache::NodeMetrics;
use shoal_control::notify::Message;
use shoal_model::{Metric, TaskId};
use shoal_state::ingress;
use shoal_state::store::State;
use tokio::time::Instant;

use super::visitors::Visitors;

/// Host number of the compromised worker. It reports false traffic for all services and for the
/// tasks of other nodes. For its own tasks, it reports false load for [`QUIET`] and false errors
/// for [`SAME`].
pub const LYING_HOST: usize = 4;
const FORGED_RATE: f32 = 1e6;
/// The service without clients.
pub const QUIET: &str = "quiet";
/// The service whose tasks leak memory and reach their limit after [`LEAK_FILL_TIME`].
pub const LEAKS: &str = "leaks";
/// The service whose tasks stay close to their memory limit from the start.
pub const FULL: &str = "full";
pub const LEAK_FILL_TIME: Duration = Duration::from_mins(45);
/// The service whose error rate rises when it is updated to [`NEW_IMAGE`] at [`ROLLOUT_AT`].
/// [`SAME`] gets the same update, but its error rate stays unchanged.
pub const WORSE: &str = "worse";
pub const SAME: &str = "same";
pub const NEW_IMAGE: &str = "image:2";
pub const ROLLOUT_AT: Duration = Duration::from_mins(10);
/// The service that refuses connections at a constant rate.
pub const REFUSES: &str = "refuses";
/// The service that scales on a queue length. The queue alternates between busy and empty every
/// [`QUEUE_TURN`].
pub const QUEUE: &str = "queue";
pub const QUEUE_TURN: Duration = Duration::from_mins(20);
/// The host whose disk repeatedly fills up over [`DISK_FILL_TIME`] and is then emptied.
pub const FILLING_HOST: usize = 5;
pub const DISK_FILL_TIME: Duration = Duration::from_mins(30);

/// Request rate per second as a function of elapsed time.
#[derive(Debug, Clone, Copy)]
pub enum LoadProfile {
    Steady(f32),
    /// A sine wave, like a daily traffic cycle.
    Wave {
        mean: f32,
        swing: f32,
        period: Duration,
    },
    /// A rate that quadruples at time `at`.
    Leap {
        before: f32,
        at: Duration,
    },
}

impl LoadProfile {
    #[must_use]
    pub fn at(self, time: Duration) -> f32 {
        match self {
            Self::Steady(load) => load,
            Self::Wave { mean, swing, period } => {
                mean + swing * (time.as_secs_f32() / period.as_secs_f32() * TAU).sin()
            }
            Self::Leap { before, at } if time < at => before,
            Self::Leap { before, .. } => before * 4.0,
        }
    }
}

/// Returns whether the queue has work at the elapsed `time`.
#[must_use]
pub const fn has_work(time: Duration) -> bool {
    (time.as_secs() / QUEUE_TURN.as_secs()).is_multiple_of(2)
}

/// A fault in a node's metrics reporting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The node reports no metrics.
    Silent,
    /// The node reports impossible values.
    Absurd,
}

struct Backend {
    service: String,
    /// This task's fraction of the service's requests.
    share: f32,
    has_new_image: bool,
}

impl Backend {
    /// Adds a false error rate, high enough to trigger a rollback, if the task runs the new image.
    fn with_forged_errors(&self, sample: Sample) -> Sample {
        let failing = sample.with(Metric::Responses, FORGED_RATE).with(Metric::Errors, FORGED_RATE);
        if self.has_new_image { failing } else { sample }
    }
}

struct Clients {
    started: Instant,
    /// Load curves by service name.
    curves: BTreeMap<String, LoadProfile>,
    /// Active metrics faults by host number.
    faults: BTreeMap<usize, Fault>,
    /// When each task was first measured.
    first_measured_at: BTreeMap<TaskId, Instant>,
    /// The tasks that receive traffic.
    backends: BTreeMap<TaskId, Backend>,
    /// Webhook messages received so far.
    calls: Vec<Message>,
    visitors: Visitors,
}

impl Clients {
    fn used(&mut self, task: &RunningTask) -> Sample {
        let age = self.first_measured_at.entry(task.id).or_insert_with(Instant::now).elapsed();
        let part = match task.name.split('.').next() {
            Some(LEAKS) => age.div_duration_f32(LEAK_FILL_TIME),
            Some(FULL) => 0.95,
            _ => 0.3,
        };
        Sample::default().with(Metric::Memory, part * task.memory_max as f32)
    }

    fn served(&self, task: TaskId, is_lying: bool) -> Sample {
        let Some(backend) = self.backends.get(&task) else { return Sample::default() };
        let profile = self.curves.get(&backend.service);
        let rate = profile.map_or(0.0, |profile| profile.at(self.started.elapsed())) * backend.share;
        let is_worse = backend.service == WORSE && backend.has_new_image;
        let sample = Sample::default()
            .with(Metric::Requests, rate)
            .with(Metric::Connections, rate / 10.0)
            .with(Metric::Responses, rate)
            .with(Metric::Errors, rate * if is_worse { 0.2 } else { 0.03 });
        match backend.service.as_str() {
            QUIET if is_lying => sample.with(Metric::Requests, FORGED_RATE),
            SAME if is_lying => backend.with_forged_errors(sample),
            _ => sample,
        }
    }

    fn report(&mut self, host: usize, running: &[RunningTask]) -> Option<NodeMetrics> {
        let is_lying = host == LYING_HOST;
        let mut tasks: BTreeMap<TaskId, Sample> = running
            .iter()
            .map(|task| (task.id, self.used(task).or(&self.served(task.id, is_lying))))
            .collect();
        let mut traffic = vec![(REFUSES.to_owned(), Sample::default().with(Metric::Refused, 20.0))];
        if is_lying {
            let busy = Sample::default().with(Metric::Requests, FORGED_RATE);
            for (id, backend) in &self.backends {
                tasks.entry(*id).or_insert_with(|| backend.with_forged_errors(busy));
                traffic.push((backend.service.clone(), backend.with_forged_errors(busy)));
            }
        }
        let filled = self.started.elapsed().div_duration_f32(DISK_FILL_TIME).fract();
        let node = match self.faults.get(&host) {
            Some(Fault::Silent) => return None,
            Some(Fault::Absurd) => Sample::default().with(Metric::Disk, f32::MAX),
            None => Sample::default().with(Metric::Disk, if host == FILLING_HOST { filled } else { 0.4 }),
        };
        let routes = self.visitors.report(host, self.started.elapsed());
        Some(NodeMetrics {
            node,
            routes,
            tasks: tasks.into_iter().collect(),
            traffic,
            ..NodeMetrics::default()
        })
    }
}

/// The simulated client load on a cluster. Clones share the same state.
#[derive(Clone)]
pub struct Loads(Arc<Mutex<Clients>>);

impl Loads {
    #[must_use]
    pub fn new(curves: BTreeMap<String, LoadProfile>) -> Self {
        Self(Arc::new(Mutex::new(Clients {
            started: Instant::now(),
            curves,
            faults: BTreeMap::new(),
            first_measured_at: BTreeMap::new(),
            backends: BTreeMap::new(),
            calls: Vec::new(),
            visitors: Visitors::default(),
        })))
    }

    /// Returns the time since the load started.
    #[must_use]
    pub fn elapsed(&self) -> Duration {
        self.0.lock().started.elapsed()
    }

    /// Returns the current request rate of a service, per second.
    #[must_use]
    pub fn now(&self, service: &str) -> f32 {
        let clients = self.0.lock();
        clients.curves.get(service).map_or(0.0, |profile| profile.at(clients.started.elapsed()))
    }

    pub fn set_fault(&self, host: usize, fault: Option<Fault>) {
        let mut clients = self.0.lock();
        match fault {
            Some(fault) => drop(clients.faults.insert(host, fault)),
            None => drop(clients.faults.remove(&host)),
        }
    }

    /// Distributes the load evenly over the healthy running tasks in `state`.
    pub fn follow(&self, state: &State) {
        let mut backends = BTreeMap::new();
        for service in state.services() {
            let live = state.tasks_of_service(service.id).filter(|task| task.is_live());
            let running: Vec<_> =
                live.filter(|task| task.is_running_healthy() && state.is_running(task)).collect();
            for task in &running {
                let (service, share) = (service.spec.name.clone(), 1.0 / running.len() as f32);
                let has_new_image = task.spec.container.image == NEW_IMAGE;
                backends.insert(task.id, Backend { service, share, has_new_image });
            }
        }
        self.0.lock().backends = backends;
    }

    /// Sends a round of the visitors' requests to the cluster's only route.
    pub fn visit(&self, state: &State) {
        if let Some(route) = ingress::routes(state).first() {
            let elapsed = self.elapsed();
            self.0.lock().visitors.visit(route, LYING_HOST, elapsed);
        }
    }

    /// Returns the webhook messages received so far.
    #[must_use]
    pub fn calls(&self) -> Vec<Message> {
        self.0.lock().calls.clone()
    }

    /// Returns a host's simulated metrics source, queue length endpoint and webhook sender. The
    /// host's metrics history is stored in `dir`.
    #[must_use]
    pub fn measures(&self, host: usize, dir: &Path) -> MetricsConfig {
        let (asked, webhook_load) = (self.clone(), self.clone());
        MetricsConfig {
            source: MetricsSource::Callback(self.metrics(host)),
            file: dir.join(format!("h{host}")),
            query: Arc::new(move |_, _| {
                Box::pin(ready(Some(if has_work(asked.elapsed()) { 300.0 } else { 0.0 })))
            }),
            send_message: Arc::new(move |_, message, _| {
                webhook_load.0.lock().calls.push(message);
                Box::pin(ready(Ok(())))
            }),
        }
    }

    fn metrics(&self, host: usize) -> MetricsCallback {
        let clients = Arc::clone(&self.0);
        Arc::new(move |running| clients.lock().report(host, running))
    }
}
