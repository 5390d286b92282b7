//! Why tasks are stopped and replaced, and the one wording of it for people.

use std::fmt;
use std::time::Duration;

use crate::model::constraint::Constraint;
use crate::model::{StopRecord, TaskId, TaskState, Timestamp};
use crate::store::{State, Write};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum StopReason {
    ServiceRemoved,
    ServiceUpdated,
    SlotUnwanted,
    SlotTaken,
    /// The task that it was going to replace can stay after all.
    OriginalKept,
    MemoryFull,
    VolumeElsewhere(String),
    Ended(TaskState),
    NodeRemoved,
    NodeLost,
    NodeDownForADay,
    /// A later run of its schedule takes its place.
    RunReplaced,
    /// It had so long.
    DeadlinePassed(Duration),
    /// Its node lives on, or may come back: by name.
    Node(String, NodeReason),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum NodeReason {
    Down,
    Disconnected,
    Drained,
    DrainDeadline,
    /// It has less than its tasks reserve.
    LacksResources,
    /// It never met what the service asks of a node.
    Unmet(Unmet),
    /// It did when the task was placed.
    NoLongerMet(Unmet),
}

/// What of a placement a node does not meet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Unmet {
    Constraint(Constraint),
    UnknownPlatform,
    Platform { os: String, architecture: String },
}

impl StopReason {
    /// The writes that stop a task and, if all managers support it, record this reason.
    pub(crate) fn stop(&self, state: &State, task: TaskId, now: Timestamp) -> Vec<Write> {
        let is_routine = matches!(
            self,
            Self::ServiceUpdated | Self::SlotUnwanted | Self::SlotTaken | Self::Ended(_) | Self::RunReplaced
        );
        let record = || Box::new(StopRecord { at: now, reason: self.to_string(), is_routine });
        let record = state.notes_changes().then(|| Write::TaskStopped(task, record()));
        [Write::TaskDesired(task, TaskState::Shutdown)].into_iter().chain(record).collect()
    }
}

impl fmt::Display for StopReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ServiceRemoved => f.write_str("its service was removed"),
            Self::ServiceUpdated => f.write_str("its service was updated"),
            Self::SlotUnwanted => f.write_str("its slot is not wanted any more"),
            Self::SlotTaken => f.write_str("its slot has another task"),
            Self::OriginalKept => f.write_str("the task that it was going to replace is available again"),
            Self::VolumeElsewhere(volume) => write!(f, "volume {volume} is pinned to another node"),
            Self::MemoryFull => f.write_str("its memory is nearly full"),
            Self::Ended(state) => write!(f, "it is {}", state.as_str()),
            Self::NodeRemoved => f.write_str("its node was removed"),
            Self::NodeLost => f.write_str("its node is lost"),
            Self::NodeDownForADay => f.write_str("its node has been down for a day"),
            Self::RunReplaced => f.write_str("the next run of its schedule takes its place"),
            Self::DeadlinePassed(time) => {
                write!(f, "the deadline of {} s for its slot has passed", time.as_secs())
            }
            Self::Node(name, reason) => write!(f, "its node {name} {reason}"),
        }
    }
}

impl fmt::Display for NodeReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Down => f.write_str("is down"),
            Self::Disconnected => f.write_str("is disconnected, and its lease has expired"),
            Self::Drained => f.write_str("is drained"),
            Self::DrainDeadline => f.write_str("is drained, and the drain deadline has passed"),
            Self::LacksResources => f.write_str("has no longer the resources that it reserves"),
            Self::Unmet(unmet) => write!(f, "does not meet its placement: {unmet}"),
            Self::NoLongerMet(unmet) => write!(f, "no longer meets its placement: {unmet}"),
        }
    }
}

impl fmt::Display for Unmet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Constraint(constraint) => write!(f, "constraint {constraint}"),
            Self::UnknownPlatform => f.write_str("its platform is not known"),
            Self::Platform { os, architecture } => write!(f, "platform {os}/{architecture}"),
        }
    }
}

/// One of each, for the file that holds the wording.
#[cfg(test)]
pub(crate) fn examples() -> Vec<String> {
    let constraint = || Unmet::Constraint("node.labels.zone==a".parse().unwrap());
    let platform = Unmet::Platform { os: "linux".into(), architecture: "arm64".into() };
    let node = |reason| StopReason::Node("h1".into(), reason);
    [
        StopReason::ServiceRemoved,
        StopReason::ServiceUpdated,
        StopReason::SlotUnwanted,
        StopReason::SlotTaken,
        StopReason::OriginalKept,
        StopReason::MemoryFull,
        StopReason::VolumeElsewhere("data".into()),
        StopReason::Ended(TaskState::Failed),
        StopReason::NodeRemoved,
        StopReason::NodeLost,
        StopReason::NodeDownForADay,
        StopReason::RunReplaced,
        StopReason::DeadlinePassed(Duration::from_secs(90)),
        node(NodeReason::Down),
        node(NodeReason::Disconnected),
        node(NodeReason::Drained),
        node(NodeReason::DrainDeadline),
        node(NodeReason::LacksResources),
        node(NodeReason::Unmet(constraint())),
        node(NodeReason::NoLongerMet(Unmet::UnknownPlatform)),
        node(NodeReason::NoLongerMet(platform)),
    ]
    .map(|reason| reason.to_string())
    .into()
}
