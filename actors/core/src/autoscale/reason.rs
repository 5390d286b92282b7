//! What was decided about a service's replicas, and the one wording of it for people.

use std::fmt;

/// How many replicas a service should have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Decision {
    /// How many it has now.
    pub from: u64,
    /// How many it should have. None if they stay.
    pub replicas: Option<u64>,
    pub reason: Reason,
}

/// Why replicas change or stay.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reason {
    /// What the signal is at that needs most tasks.
    Load {
        /// Name of a figure, or `value` for the number from outside.
        signal: &'static str,
        /// Of its target.
        percent: u64,
    },
    /// What was needed within the last minutes could be needed again.
    HighestNeed { minutes: u64 },
    /// The load has not come to rest, and may need as many again soon.
    MayReturn,
    /// It turned from shrinking to growing not long ago.
    JustGrown,
    /// The load has not been known for long enough to shrink by it.
    Watching,
    /// In a preview: the present load needs fewer tasks.
    IfItLasts,
    /// The label allows no other number.
    Limits { min: u64, max: u64 },
    /// A client waits at a port of a service without tasks.
    ClientWaits,
    /// There is a number from outside for a service without tasks.
    WorkWaits,
    /// Nobody has used the service for a while.
    Idle,
    /// Nobody uses it, and no task runs.
    Asleep,
    /// A person chose the number not long ago.
    Person,
    /// A person scaled it to 0, which is less than the minimum.
    Off { min: u64 },
    /// A release is under way, waits for somebody or was stopped by a failure.
    Update,
    /// So many tasks say nothing of a signal, and with their load it might be another number.
    NoFigures { missing: usize, tasks: usize },
    /// No task runs, whose load could be measured.
    NoTasks,
    /// The number from outside cannot be had.
    NoValue,
    /// The newest figures were judged already.
    NextFigures,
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
                | Reason::NoFigures { .. }
                | Reason::NoTasks
                | Reason::NextFigures,
            ) => write!(f, "{reason}"),
            (None, reason) => write!(f, "stays at {from}: {reason}"),
        }
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Load { signal, percent } if signal.ends_with('s') => {
                write!(f, "{signal} are at {percent} % of their target")
            }
            Self::Load { signal, percent } => write!(f, "{signal} is at {percent} % of its target"),
            Self::HighestNeed { minutes } => write!(f, "the most that the last {minutes} min needed"),
            Self::MayReturn => f.write_str("its load may need as many again within 10 min"),
            Self::JustGrown => f.write_str("it began to grow less than 10 min ago"),
            Self::Watching => f.write_str("its load is watched for 5 min before it shrinks"),
            Self::IfItLasts => f.write_str("once its load has been as low for some minutes"),
            Self::Limits { min, max } => write!(f, "shoal.scale allows {min} to {max}"),
            Self::ClientWaits => f.write_str("a client waits"),
            Self::WorkWaits => f.write_str("there is work for it"),
            Self::Idle => f.write_str("nobody has used it for 90 s"),
            Self::Asleep => f.write_str("nobody uses it"),
            Self::Person => f.write_str("a person scaled it less than 5 min ago"),
            Self::Off { min } => {
                write!(f, "is off, as a person scaled it to 0: {min} or more switch it on again")
            }
            Self::Update => f.write_str("waits for the update"),
            Self::NoFigures { missing, tasks } => {
                write!(f, "waits: no figures of {missing} of {tasks} tasks")
            }
            Self::NoTasks => f.write_str("waits: none of its tasks runs"),
            Self::NoValue => f.write_str("no number comes from its url"),
            Self::NextFigures => f.write_str("waits for the next figures"),
        }
    }
}
