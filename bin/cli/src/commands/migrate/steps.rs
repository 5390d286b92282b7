//! The steps that move a group of stacks, in an order that never lets both clusters run it.
//!
//! A run first writes every service to the target in standby form, marked with its own ID. Then it
//! rewrites every service of the group in the source in standby form, and waits until the containers
//! have stopped. It starts a service only if the target's copy still has its mark.
//!
//! This needs no lock. The source of one direction is the target of the other. Of two concurrent
//! runs, one therefore overwrites the other's mark before that starts a service, or stops the service
//! again before it starts its own.

use serde_json::Value;

use super::plan::Group;
use super::standby::owner;
use super::state::Side;

/// The condition under which a service may be written.
#[derive(Debug, Clone)]
pub(super) enum Guard {
    Absent,
    /// The spec is the one that the plan is based on.
    Unchanged(Value),
    /// This run has written the spec.
    Owned,
}

impl Guard {
    pub(super) fn admits(&self, current: Option<&Value>, run: &str) -> bool {
        match self {
            Self::Absent => current.is_none(),
            Self::Unchanged(spec) => current == Some(spec),
            Self::Owned => current.and_then(owner) == Some(run),
        }
    }
}

#[derive(Debug, Clone)]
pub(super) enum Step {
    /// Creates or updates a service, atomically with the check of the guard.
    Write {
        side: Side,
        name: String,
        guard: Guard,
        spec: Value,
    },
    /// Removes this run's mark from a service. The write also replaces the service's previous spec,
    /// so that a rollback cannot start a stopped service, or stop a started one.
    Release {
        side: Side,
        name: String,
    },
    PinVolumes,
    /// Announces the beginning of the downtime.
    Begin,
    /// Waits until neither cluster has a container of the stopped services.
    AwaitStop,
    MoveNetworks,
    AwaitStart,
}

pub(super) fn steps(group: &Group, to: Side, run: &str) -> Vec<Step> {
    let write = |side, name: &str, guard, spec| Step::Write { side, name: name.to_owned(), guard, spec };
    let release = |side, name: &str| Step::Release { side, name: name.to_owned() };
    let unchanged = |service: &Value| Guard::Unchanged(service["Spec"].clone());
    let mut steps = Vec::new();
    for (member, definition) in group.starting() {
        let guard = member.target.as_ref().map_or(Guard::Absent, unchanged);
        steps.push(write(to, member.name(), guard, definition.standby(run)));
    }
    steps.extend([Step::PinVolumes, Step::Begin]);
    // Include the services that have already moved, because a concurrent run may be moving them back.
    for member in &group.members {
        steps.push(write(
            to.other(),
            member.name(),
            unchanged(&member.source),
            member.definition.standby(run),
        ));
    }
    steps.extend(group.members.iter().map(|member| release(to.other(), member.name())));
    steps.extend([Step::AwaitStop, Step::MoveNetworks]);
    for (member, definition) in group.starting() {
        steps.push(write(to, member.name(), Guard::Owned, definition.active(run)));
    }
    steps.push(Step::AwaitStart);
    steps.extend(group.starting().map(|(member, _)| release(to, member.name())));
    steps
}
