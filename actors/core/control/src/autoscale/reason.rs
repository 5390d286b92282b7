//! Scaling decisions and their user-facing descriptions.

use std::fmt;

use shoal_model::labels::SCALE;

/// The outcome of evaluating one service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Decision {
    /// Current replica count.
    pub from: u64,
    /// New replica count, or `None` if unchanged.
    pub replicas: Option<u64>,
    pub reason: Reason,
}

/// Reason for a scaling decision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reason {
    /// Utilization of the metric that requires the most tasks.
    Load {
        /// Metric name, or `value` for the external metric.
        signal: &'static str,
        /// Current value as a percentage of the target.
        percent: u64,
    },
    /// The replica count is the highest requirement of the last `minutes` (the stabilization
    /// window).
    Stabilizing { minutes: u64 },
    /// The service keeps tasks because its load is projected to rise again soon.
    LoadMayReturn,
    /// The service does not shrink because it recently reversed from shrinking to growing.
    RecentlyScaledUp,
    /// There is not enough history yet to scale down.
    CollectingHistory,
    /// Used only in previews: the service will shrink if the current load persists.
    IfLoadPersists,
    /// The count is clamped to the configured range.
    Limits { min: u64, max: u64 },
    /// A client is waiting at a port of a service that has no tasks.
    ClientWaiting,
    /// The external metric is above zero for a service that has no tasks.
    WorkWaiting,
    /// The service has been unused for the idle timeout.
    Idle,
    /// The service is unused and already scaled to zero.
    ScaledToZero,
    /// A user recently set the replica count.
    ManuallyScaled,
    /// A user scaled the service to 0, below its minimum, which disables autoscaling.
    Off { min: u64 },
    /// A rollout is in progress, awaiting promotion or paused after a failure.
    Update,
    /// Too many tasks have no metrics to decide.
    NoMetrics { missing: usize, tasks: usize },
    /// No task is running, so there is no load to measure.
    NoTasks,
    /// The external metric is unavailable.
    NoValue,
    /// The service was evaluated recently and waits for new metrics.
    AwaitingMetrics,
}

impl fmt::Display for Decision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { from, replicas, reason } = self;
        match (replicas, reason) {
            (Some(to), reason) => write!(f, "{from} -> {to}: {reason}"),
            (
                None,
                Reason::Off { .. }
                | Reason::Update
                | Reason::NoMetrics { .. }
                | Reason::NoTasks
                | Reason::AwaitingMetrics,
            ) => write!(f, "{reason}"),
            (None, reason) => write!(f, "stays at {from}: {reason}"),
        }
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Load { signal, percent } if signal.ends_with('s') => {
                write!(f, "{signal} are at {percent}% of target")
            }
            Self::Load { signal, percent } => write!(f, "{signal} is at {percent}% of target"),
            Self::Stabilizing { minutes } => write!(f, "peak demand in the last {minutes} min"),
            Self::LoadMayReturn => f.write_str("the load may return within 10 min"),
            Self::RecentlyScaledUp => f.write_str("started scaling up less than 10 min ago"),
            Self::CollectingHistory => f.write_str("observing the load for 5 min before scaling down"),
            Self::IfLoadPersists => f.write_str("if the load stays this low for several minutes"),
            Self::Limits { min, max } => write!(f, "{SCALE} allows {min} to {max}"),
            Self::ClientWaiting => f.write_str("a client is waiting"),
            Self::WorkWaiting => f.write_str("the external metric reports pending work"),
            Self::Idle => f.write_str("idle for 90 s"),
            Self::ScaledToZero => f.write_str("the service is idle"),
            Self::ManuallyScaled => f.write_str("scaled manually less than 5 min ago"),
            Self::Off { min } => {
                write!(
                    f,
                    "disabled because the service was manually scaled to 0: scale it to {min} or \
                     more to re-enable"
                )
            }
            Self::Update => f.write_str("waiting for the update to finish"),
            Self::NoMetrics { missing, tasks } => {
                write!(f, "waiting for metrics from {missing} of {tasks} tasks")
            }
            Self::NoTasks => f.write_str("waiting for a running task"),
            Self::NoValue => f.write_str("the external metric is unavailable"),
            Self::AwaitingMetrics => f.write_str("waiting for new metrics"),
        }
    }
}
