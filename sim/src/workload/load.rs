//! What clients want of services in the course of time, and what nodes tell of it: sometimes nothing, and sometimes lies.

use std::collections::BTreeMap;
use std::f32::consts::TAU;
use std::future::ready;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use shoal_actors::figures::GivenFigures;
use shoal_actors::node::{FigureSource, Measures};
use shoal_actors::task_runner::RunningTask;
use shoal_core::figures::{Figure, NodeFigures, Sample, TELL_EVERY};
use shoal_core::heal::Message;
use shoal_core::model::TaskId;
use shoal_core::store::State;
use tokio::time::Instant;

/// The service whose tasks fill their memory within [`LEAK_FILLS`].
pub const LEAKS: &str = "leaks";
/// The service whose tasks are nearly full from their start, and stay so.
pub const FULL: &str = "full";
pub const LEAK_FILLS: Duration = Duration::from_mins(45);
/// Services that get [`NEW_IMAGE`] at [`RELEASE_AT`]: one fails more often with it, the other as often as before.
pub const WORSE: &str = "worse";
pub const SAME: &str = "same";
pub const NEW_IMAGE: &str = "image:2";
pub const RELEASE_AT: Duration = Duration::from_mins(10);
/// The service that refuses some clients all the time.
pub const REFUSES: &str = "refuses";
/// The service that is scaled by the length of a queue, which has work and none by turns of [`QUEUE_TURN`].
pub const QUEUE: &str = "queue";
pub const QUEUE_TURN: Duration = Duration::from_mins(20);
/// The host whose disk fills within [`DISK_FILLS`], and is then emptied.
pub const FILLING_HOST: usize = 5;
pub const DISK_FILLS: Duration = Duration::from_mins(30);

/// Requests a second, by the time since the beginning.
#[derive(Debug, Clone, Copy)]
pub enum Curve {
    Steady(f32),
    /// A sine, as of day and night.
    Wave {
        mean: f32,
        swing: f32,
        period: Duration,
    },
    /// Four times as many from a moment on.
    Leap {
        before: f32,
        at: Duration,
    },
}

impl Curve {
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

/// Whether the queue has work, so long after the beginning.
#[must_use]
pub const fn has_work(time: Duration) -> bool {
    (time.as_secs() / QUEUE_TURN.as_secs()).is_multiple_of(2)
}

/// What is wrong with a node's figures.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// It tells nothing.
    Silent,
    /// It tells what cannot be.
    Absurd,
}

struct Clients {
    begun: Instant,
    /// By service.
    curves: BTreeMap<String, Curve>,
    /// By host.
    faults: BTreeMap<usize, Fault>,
    /// When each host last told its figures: clients come to those that are up.
    told: BTreeMap<usize, Instant>,
    /// When each task was first measured.
    born: BTreeMap<TaskId, Instant>,
    /// Whether a task of [`WORSE`] runs its new image.
    is_worse: bool,
    /// What the addresses of services were told.
    calls: Vec<Message>,
}

impl Clients {
    fn used(&mut self, task: &RunningTask) -> Sample {
        let age = self.born.entry(task.id).or_insert_with(Instant::now).elapsed();
        let part = match task.name.split('.').next() {
            Some(LEAKS) => age.div_duration_f32(LEAK_FILLS),
            Some(FULL) => 0.95,
            _ => 0.3,
        };
        Sample::default().with(Figure::Memory, part * task.memory_max as f32)
    }
}

/// The clients of a simulated cluster. A copy is the same clients.
#[derive(Clone)]
pub struct Loads(Arc<Mutex<Clients>>);

impl Loads {
    #[must_use]
    pub fn new(curves: BTreeMap<String, Curve>, hosts: usize) -> Self {
        let (faults, told) = (BTreeMap::new(), (1..=hosts).map(|host| (host, Instant::now())).collect());
        Self(Arc::new(Mutex::new(Clients {
            begun: Instant::now(),
            curves,
            faults,
            told,
            born: BTreeMap::new(),
            is_worse: false,
            calls: Vec::new(),
        })))
    }

    /// How long they have come.
    #[must_use]
    pub fn elapsed(&self) -> Duration {
        self.0.lock().begun.elapsed()
    }

    /// What they want of a service now.
    #[must_use]
    pub fn now(&self, service: &str) -> f32 {
        let clients = self.0.lock();
        clients.curves.get(service).map_or(0.0, |curve| curve.at(clients.begun.elapsed()))
    }

    pub fn set_fault(&self, host: usize, fault: Option<Fault>) {
        let mut clients = self.0.lock();
        match fault {
            Some(fault) => drop(clients.faults.insert(host, fault)),
            None => drop(clients.faults.remove(&host)),
        }
    }

    /// They are served by the tasks of this state from now on.
    pub fn follow(&self, state: &State) {
        let mut tasks = state.tasks().filter(|task| &*task.service_name == WORSE && task.runs_well());
        self.0.lock().is_worse = tasks.any(|task| task.spec.container.image == NEW_IMAGE);
    }

    /// What the addresses of services were told so far.
    #[must_use]
    pub fn calls(&self) -> Vec<Message> {
        self.0.lock().calls.clone()
    }

    /// What a host measures, asks and tells. It keeps its history in this folder.
    #[must_use]
    pub fn measures(&self, host: usize, folder: &Path) -> Measures {
        let (asked, told) = (self.clone(), self.clone());
        Measures {
            source: FigureSource::Given(self.figures(host)),
            file: folder.join(format!("h{host}")),
            ask: Arc::new(move |_| {
                Box::pin(ready(Some(if has_work(asked.elapsed()) { 300.0 } else { 0.0 })))
            }),
            tell: Arc::new(move |message| {
                told.0.lock().calls.push(message);
                Box::pin(ready(Ok(())))
            }),
        }
    }

    fn figures(&self, host: usize) -> GivenFigures {
        let clients = Arc::clone(&self.0);
        Arc::new(move |running| {
            let mut clients = clients.lock();
            let now = Instant::now();
            clients.told.insert(host, now);
            clients.told.retain(|_, told| now.duration_since(*told) < TELL_EVERY * 2);
            let hosts = clients.told.len() as f32;
            let is_worse = clients.is_worse;
            let sample = |name: &str, load: f32| {
                let load = load / hosts;
                Sample::default()
                    .with(Figure::Requests, load)
                    .with(Figure::Connections, load / 10.0)
                    .with(Figure::Answers, load)
                    .with(Figure::Errors, load * if name == WORSE && is_worse { 0.2 } else { 0.03 })
                    .with(Figure::Refused, if name == REFUSES { load } else { 0.0 })
            };
            let time = clients.begun.elapsed();
            let tasks = running.iter().map(|task| (task.id, clients.used(task))).collect();
            let disk = if host == FILLING_HOST { time.div_duration_f32(DISK_FILLS).fract() } else { 0.4 };
            let traffic = clients.curves.iter().map(|(name, curve)| match clients.faults.get(&host) {
                Some(Fault::Absurd) => (name.clone(), sample(name, f32::MAX)),
                _ => (name.clone(), sample(name, curve.at(time))),
            });
            (clients.faults.get(&host) != Some(&Fault::Silent)).then(|| NodeFigures {
                traffic: traffic.collect(),
                tasks,
                node: Sample::default().with(Figure::Disk, disk),
                ..NodeFigures::default()
            })
        })
    }
}
