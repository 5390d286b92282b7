//! What clients want of services in the course of time, and what nodes tell of it: sometimes nothing, and sometimes lies.

use std::collections::BTreeMap;
use std::f32::consts::TAU;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use shoal_actors::figures::GivenFigures;
use shoal_actors::task_runner::RunningTask;
use shoal_core::figures::{Figure, NodeFigures, Sample, TELL_EVERY};
use shoal_core::model::TaskId;
use tokio::time::Instant;

/// The service whose tasks fill their memory within [`LEAK_FILLS`].
pub const LEAKS: &str = "leaks";
/// The service whose tasks are nearly full from their start, and stay so.
pub const FULL: &str = "full";
pub const LEAK_FILLS: Duration = Duration::from_mins(45);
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

    /// What a host measures.
    #[must_use]
    pub fn figures(&self, host: usize) -> GivenFigures {
        let clients = Arc::clone(&self.0);
        Arc::new(move |running| {
            let mut clients = clients.lock();
            let now = Instant::now();
            clients.told.insert(host, now);
            clients.told.retain(|_, told| now.duration_since(*told) < TELL_EVERY * 2);
            let hosts = clients.told.len() as f32;
            let sample = |load: f32| {
                let load = load / hosts;
                Sample::default().with(Figure::Requests, load).with(Figure::Connections, load / 10.0)
            };
            let time = clients.begun.elapsed();
            let tasks = running.iter().map(|task| (task.id, clients.used(task))).collect();
            let disk = if host == FILLING_HOST { time.div_duration_f32(DISK_FILLS).fract() } else { 0.4 };
            let traffic = clients.curves.iter().map(|(name, curve)| match clients.faults.get(&host) {
                Some(Fault::Absurd) => (name.clone(), sample(f32::MAX)),
                _ => (name.clone(), sample(curve.at(time))),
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
