//! What tasks, services and nodes use and do, measured: histories, trends and scaling are made of it.

mod board;

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::model::{NodeId, ServiceId, TaskId, Timestamp};
use crate::store::State;

pub use board::{Board, NodeFigures, TOLD_MAX, check_silence, is_silenced};

/// How often a node measures and tells managers: a burst of load has its tasks within seconds.
pub const TELL_EVERY: Duration = Duration::from_secs(3);
/// How often figures are kept, each the mean of what was told since.
pub const SAMPLE_EVERY: Duration = Duration::from_secs(15);

/// What is measured. The order is that of files and messages: new ones come last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Figure {
    /// Processors in use: 1.5 is one and a half.
    Cpu,
    /// Bytes of memory, without what the kernel can take back.
    Memory,
    /// Part of the fullest disk that containers and the node write to: 0.9 is nine tenths.
    Disk,
    /// Open connections of clients.
    Connections,
    /// Requests a second where HTTP/1 is spoken, else new connections.
    Requests,
    /// Seconds until the first byte of an answer, on average.
    Latency,
    /// Connections a second that no task took.
    Refused,
    /// Bytes a second from clients.
    Received,
    /// Bytes a second to clients.
    Sent,
    /// Tasks that ended by themselves since the sample before.
    Restarts,
    /// Answers a second, where HTTP/1 is spoken.
    Answers,
    /// Of those, with a status from 500 on.
    Errors,
}

impl Figure {
    pub const ALL: [Self; 12] = [
        Self::Cpu,
        Self::Memory,
        Self::Disk,
        Self::Connections,
        Self::Requests,
        Self::Latency,
        Self::Refused,
        Self::Received,
        Self::Sent,
        Self::Restarts,
        Self::Answers,
        Self::Errors,
    ];

    /// Its name in JSON, options and labels.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Cpu => "cpu",
            Self::Memory => "memory",
            Self::Disk => "disk",
            Self::Connections => "connections",
            Self::Requests => "requests",
            Self::Latency => "latency",
            Self::Refused => "refused",
            Self::Received => "received",
            Self::Sent => "sent",
            Self::Restarts => "restarts",
            Self::Answers => "answers",
            Self::Errors => "errors",
        }
    }
}

/// All figures of one time. Any may be missing.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Sample([f32; Figure::ALL.len()]);

impl Default for Sample {
    fn default() -> Self {
        Self([f32::NAN; Figure::ALL.len()])
    }
}

impl PartialEq for Sample {
    fn eq(&self, other: &Self) -> bool {
        Figure::ALL.iter().all(|figure| self.get(*figure) == other.get(*figure))
    }
}

impl Sample {
    /// None if it was not measured.
    #[must_use]
    pub fn get(&self, figure: Figure) -> Option<f32> {
        Some(self.0[figure as usize]).filter(|value| value.is_finite())
    }

    #[must_use]
    pub fn with(mut self, figure: Figure, value: f32) -> Self {
        self.0[figure as usize] = value;
        self
    }

    /// With the figures of another one where it has none.
    #[must_use]
    pub fn or(self, other: &Self) -> Self {
        Self(Figure::ALL.map(|figure| self.get(figure).or_else(|| other.get(figure)).unwrap_or(f32::NAN)))
    }

    /// The mean of several samples; of a figure that some lack, that of the others. Tasks that ended are counted over a whole step already.
    #[must_use]
    pub fn mean(samples: &[Self]) -> Self {
        Figure::ALL.into_iter().fold(Self::default(), |mean, figure| {
            let known = || samples.iter().filter_map(|sample| sample.get(figure));
            let count = known().count() as f32;
            match known().next_back() {
                Some(last) if figure == Figure::Restarts => mean.with(figure, last),
                Some(_) => mean.with(figure, known().map(|value| value / count).sum()),
                None => mean,
            }
        })
    }

    /// As files have them: what is missing is no number.
    #[must_use]
    pub const fn values(&self) -> &[f32; Figure::ALL.len()] {
        &self.0
    }

    #[must_use]
    pub const fn from_values(values: [f32; Figure::ALL.len()]) -> Self {
        Self(values)
    }
}

/// A figure over one step of a plot. Of restarts there is only a number: all three are those of the whole step.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Point {
    /// When the step begins. Two points without a gap between them are as far apart as any others.
    pub at: Timestamp,
    pub low: f32,
    pub mean: f32,
    pub high: f32,
}

/// How long the points of a curve are. None if there are too few to tell.
#[must_use]
pub fn step(points: &[Point]) -> Option<Duration> {
    points.windows(2).map(|pair| pair[1].at.since(pair[0].at)).min()
}

/// Fill the gaps of a curve with what another manager has of it. Both are in order. Points of another length are left out: they would overlap.
pub fn fill_gaps(own: &mut Vec<Point>, other: &[Point]) {
    if step(own).zip(step(other)).is_none_or(|(own, other)| own == other) {
        own.extend(other);
        own.sort_by_key(|point| point.at);
        own.dedup_by_key(|point| point.at);
    }
}

/// What a plot shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plot {
    pub subject: Subject,
    pub figure: Figure,
    pub from: Timestamp,
    pub to: Timestamp,
    /// Points at most.
    pub points_max: u32,
}

/// Whose figures they are.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Subject {
    Node(NodeId),
    Service(ServiceId),
    Task(TaskId),
}

impl Subject {
    /// The service that it is or belongs to.
    #[must_use]
    pub fn service(self, state: &State) -> Option<ServiceId> {
        match self {
            Self::Node(_) => None,
            Self::Service(id) => Some(id),
            Self::Task(id) => state.task(id).map(|task| task.service_id),
        }
    }
}
