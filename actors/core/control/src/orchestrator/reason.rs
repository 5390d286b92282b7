//! Reasons for stopping or replacing tasks, and their user-facing texts.

use std::fmt;
use std::time::Duration;

use shoal_model::constraint::Constraint;
use shoal_model::version::ShoalVersion;
use shoal_model::{ContainerFault, StopCause, StopRecord, Task, TaskId, TaskState, Timestamp};
use shoal_state::store::{State, Write};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum StopReason {
    ServiceRemoved,
    ServiceUpdated,
    SlotNotDesired,
    SlotTaken,
    /// The task that this one was going to replace can stay after all.
    OriginalKept,
    /// The task was meant to take over from one on another node, which stays instead.
    MoveAbandoned,
    MemoryFull,
    VolumeOnOtherNode(String),
    /// The task whose network namespace it has joined is stopped or replaced.
    NetworkOwnerReplaced,
    Ended(TaskState),
    OutOfMemory,
    NodeRemoved,
    NodeLost,
    NodeDownForADay,
    /// A later scheduled run replaces this one.
    RunReplaced,
    /// The release that started this job has failed or was canceled.
    ReleaseStopped,
    /// A one-off command has waited this long for a node.
    Unscheduled(Duration),
    /// The job slot exceeded this deadline.
    DeadlineExceeded(Duration),
    /// A problem with the named node, which is still a cluster member.
    Node(String, NodeReason),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum NodeReason {
    Down,
    Disconnected,
    Drained,
    DrainDeadline,
    Maintenance,
    /// The node has more replicas than another one.
    Crowded,
    /// The node has fewer resources than its tasks reserve.
    LacksResources,
    /// The node does not meet the service's placement requirements.
    Unmet(Unmet),
    /// The node met the placement requirements when the task was scheduled, but no longer does.
    NoLongerMet(Unmet),
}

/// The placement requirement that a node fails.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Unmet {
    Constraint(Constraint),
    UnknownPlatform,
    Platform { os: String, architecture: String },
}

impl StopReason {
    /// Returns the reason for replacing a task that has terminated.
    pub(crate) fn of_ended(task: &Task) -> Self {
        match &task.status.container {
            Some(container) if container.fault == ContainerFault::OutOfMemory => Self::OutOfMemory,
            _ => Self::Ended(task.status.state),
        }
    }

    /// Returns the writes that stop a task and record this reason.
    pub(crate) fn stop(&self, state: &State, task: TaskId, now: Timestamp) -> Vec<Write> {
        let is_routine = matches!(
            self,
            Self::ServiceUpdated
                | Self::SlotNotDesired
                | Self::SlotTaken
                | Self::NetworkOwnerReplaced
                | Self::Ended(_)
                | Self::OutOfMemory
                | Self::RunReplaced
        );
        let cause = match self {
            // A dry run applies these writes as they are, which would raise the minimum version of its copy.
            _ if state.needs() < ShoalVersion::new(0, 5) => StopCause::Other,
            Self::ServiceUpdated => StopCause::Update,
            Self::MoveAbandoned => StopCause::MoveAbandoned,
            Self::Node(_, NodeReason::Maintenance) => StopCause::Maintenance,
            _ => StopCause::Other,
        };

        let record = Box::new(StopRecord { at: now, reason: self.to_string(), is_routine, cause });
        vec![Write::TaskDesired(task, TaskState::Shutdown), Write::TaskStopped(task, record)]
    }
}

impl fmt::Display for StopReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ServiceRemoved => f.write_str("its service was removed"),
            Self::ServiceUpdated => f.write_str("its service was updated"),
            Self::SlotNotDesired => f.write_str("its slot is no longer needed"),
            Self::SlotTaken => f.write_str("its slot has another task"),
            Self::OriginalKept => f.write_str("the task that it was going to replace is available again"),
            Self::VolumeOnOtherNode(volume) => write!(f, "volume {volume} is pinned to another node"),
            Self::NetworkOwnerReplaced => f.write_str("the task whose network it uses is replaced"),
            Self::MoveAbandoned => f.write_str("its move has failed, so the old task stays"),
            Self::MemoryFull => f.write_str("its memory is nearly full"),
            Self::Ended(state) => write!(f, "its state is {}", state.as_str()),
            Self::OutOfMemory => f.write_str("it ran out of memory"),
            Self::NodeRemoved => f.write_str("its node was removed"),
            Self::NodeLost => f.write_str("its node is lost"),
            Self::NodeDownForADay => f.write_str("its node has been down for a day"),
            Self::ReleaseStopped => f.write_str("its release was stopped"),
            Self::RunReplaced => f.write_str("the next scheduled run replaces it"),
            Self::Unscheduled(time) => write!(f, "it was not scheduled within {} s", time.as_secs()),
            Self::DeadlineExceeded(time) => {
                write!(f, "its slot exceeded the deadline of {} s", time.as_secs())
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
            Self::Maintenance => f.write_str("is in maintenance"),
            Self::Crowded => f.write_str("has more replicas than another node"),
            Self::LacksResources => f.write_str("no longer has the resources that the task reserves"),
            Self::Unmet(unmet) => write!(f, "does not meet the placement requirements: {unmet}"),
            Self::NoLongerMet(unmet) => write!(f, "no longer meets the placement requirements: {unmet}"),
        }
    }
}

impl fmt::Display for Unmet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Constraint(constraint) => write!(f, "constraint {constraint}"),
            Self::UnknownPlatform => f.write_str("unknown platform"),
            Self::Platform { os, architecture } => write!(f, "platform {os}/{architecture}"),
        }
    }
}

/// Returns an example of each reason text, for the wording test.
#[cfg(test)]
pub(crate) fn examples() -> Vec<String> {
    let constraint = || Unmet::Constraint("node.labels.zone==a".parse().unwrap());
    let platform = Unmet::Platform { os: "linux".into(), architecture: "arm64".into() };
    let node = |reason| StopReason::Node("h1".into(), reason);
    [
        StopReason::ServiceRemoved,
        StopReason::ServiceUpdated,
        StopReason::SlotNotDesired,
        StopReason::SlotTaken,
        StopReason::OriginalKept,
        StopReason::MoveAbandoned,
        StopReason::MemoryFull,
        StopReason::VolumeOnOtherNode("data".into()),
        StopReason::NetworkOwnerReplaced,
        StopReason::Ended(TaskState::Failed),
        StopReason::OutOfMemory,
        StopReason::NodeRemoved,
        StopReason::NodeLost,
        StopReason::NodeDownForADay,
        StopReason::RunReplaced,
        StopReason::ReleaseStopped,
        StopReason::Unscheduled(Duration::from_secs(30)),
        StopReason::DeadlineExceeded(Duration::from_secs(90)),
        node(NodeReason::Down),
        node(NodeReason::Disconnected),
        node(NodeReason::Drained),
        node(NodeReason::DrainDeadline),
        node(NodeReason::Maintenance),
        node(NodeReason::Crowded),
        node(NodeReason::LacksResources),
        node(NodeReason::Unmet(constraint())),
        node(NodeReason::NoLongerMet(Unmet::UnknownPlatform)),
        node(NodeReason::NoLongerMet(platform)),
    ]
    .map(|reason| reason.to_string())
    .into()
}
