//! Decides a node's next step toward its desired role.
//!
//! Promotion and demotion take several steps: renewing the certificate, starting or stopping Raft,
//! and becoming a voter. Each may fail and be retried. The next step depends only on the current
//! state, not on the order in which changes arrived.

use shoal_model::Role;

/// The desired membership of this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DesiredMembership {
    /// A member with this role.
    Member(Role),
    /// The node was removed from the cluster.
    Nothing,
}

/// The state of Raft on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RaftStatus {
    /// Not running, with no data on disk.
    Stopped,
    /// Not running, but its log is still on disk.
    Leftover,
    Running {
        /// Whether this node is a voter according to both its own log and the leader.
        votes: bool,
    },
}

/// The inputs that determine a node's next step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LifecycleState {
    pub wanted: DesiredMembership,
    /// The role in the node's certificate.
    pub certified: Role,
    pub consensus: RaftStatus,
    /// Whether a user asked the node to leave. It then stops trying to become a voter.
    pub is_leaving: bool,
}

/// A node's next lifecycle action.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Nothing to do.
    Idle,
    /// Request a certificate for the desired role.
    Renew,
    /// Start Raft as a non-voter.
    StartRaft,
    /// Stop Raft if it is running, and delete its log.
    StopRaft,
    /// Ask the leader to make this node a voter.
    RequestVoterRole,
    /// Stop all tasks and leave the cluster.
    Leave,
}

impl LifecycleState {
    #[must_use]
    pub fn next_step(&self) -> Step {
        let DesiredMembership::Member(role) = self.wanted else { return Step::Leave };
        if self.is_leaving {
            return Step::Idle;
        }
        // Managers reject a node whose certificate has a different role.
        if role != self.certified {
            return Step::Renew;
        }
        match (role, self.consensus) {
            (Role::Manager, RaftStatus::Stopped | RaftStatus::Leftover) => Step::StartRaft,
            (Role::Manager, RaftStatus::Running { votes: false }) => Step::RequestVoterRole,
            (Role::Worker, RaftStatus::Running { .. } | RaftStatus::Leftover) => Step::StopRaft,
            (Role::Manager, RaftStatus::Running { votes: true }) | (Role::Worker, RaftStatus::Stopped) => {
                Step::Idle
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn worker() -> LifecycleState {
        LifecycleState {
            wanted: DesiredMembership::Member(Role::Worker),
            certified: Role::Worker,
            consensus: RaftStatus::Stopped,
            is_leaving: false,
        }
    }

    /// Applies the effect of a successful step.
    fn done(step: Step, situation: &mut LifecycleState) {
        match (step, situation.wanted) {
            (Step::Renew, DesiredMembership::Member(role)) => situation.certified = role,
            (Step::StartRaft, _) => situation.consensus = RaftStatus::Running { votes: false },
            (Step::RequestVoterRole, _) => situation.consensus = RaftStatus::Running { votes: true },
            (Step::StopRaft, _) => situation.consensus = RaftStatus::Stopped,
            _ => {}
        }
    }

    fn steps(mut situation: LifecycleState) -> Vec<Step> {
        let mut steps = Vec::new();
        while !matches!(situation.next_step(), Step::Idle | Step::Leave) {
            let step = situation.next_step();
            done(step, &mut situation);
            steps.push(step);
            assert!(steps.len() < 10, "{steps:?}");
        }
        steps
    }

    #[test]
    fn role_change_renews_certificate_before_starting_or_stopping_raft() {
        let promoted = LifecycleState { wanted: DesiredMembership::Member(Role::Manager), ..worker() };
        assert_eq!(steps(promoted), [Step::Renew, Step::StartRaft, Step::RequestVoterRole]);
        let manager = LifecycleState {
            certified: Role::Manager,
            consensus: RaftStatus::Running { votes: true },
            ..promoted
        };
        assert_eq!(steps(manager), []);
        let demoted = LifecycleState { wanted: DesiredMembership::Member(Role::Worker), ..manager };
        assert_eq!(steps(demoted), [Step::Renew, Step::StopRaft]);
    }

    #[test]
    fn node_reaches_desired_role_within_three_steps_from_any_state() {
        for wanted in [Role::Worker, Role::Manager] {
            for certified in [Role::Worker, Role::Manager] {
                for consensus in [
                    RaftStatus::Stopped,
                    RaftStatus::Leftover,
                    RaftStatus::Running { votes: false },
                    RaftStatus::Running { votes: true },
                ] {
                    let situation = LifecycleState {
                        wanted: DesiredMembership::Member(wanted),
                        certified,
                        consensus,
                        is_leaving: false,
                    };
                    assert!(steps(situation).len() <= 3, "{situation:?}");
                }
            }
        }
    }

    #[test]
    fn leaving_node_does_not_become_voter_and_stops_when_removed() {
        let manager = LifecycleState {
            wanted: DesiredMembership::Member(Role::Manager),
            certified: Role::Manager,
            consensus: RaftStatus::Running { votes: false },
            is_leaving: true,
        };
        assert_eq!(manager.next_step(), Step::Idle);
        assert_eq!(LifecycleState { wanted: DesiredMembership::Nothing, ..manager }.next_step(), Step::Leave);
    }
}
