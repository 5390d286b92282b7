//! The reasons a task can be pending, and their user-facing messages.

use std::fmt;

use shoal_model::NodeId;
use shoal_model::labels::NotAllowed;
use shoal_state::store::NoAddress;

use super::explain::FilterRejection;
use super::filter::Rejections;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum WaitReason {
    /// No node passed the filters. Contains the rejection count of each filter.
    NoNode(Rejections),
    /// The node of a global service's task is not part of the cluster.
    NodeGone(NodeId),
    /// The node of a global service's task rejects it. `rejections` is never empty.
    NodeRejects {
        node: String,
        rejections: Vec<FilterRejection>,
    },
    NoAddress(NoAddress),
    NotAllowed(NotAllowed),
    /// The named service, whose network namespace the task joins, has no task that has started.
    NetworkOwner(String),
    /// The stopping tasks of the tenant exceed one of its quotas.
    Quota,
    /// The problem with the task's volume, and its remedy.
    Volume(String),
    /// A stopping task of the same service holds capacity on the only node that the task can use.
    OldTask {
        node: String,
    },
    /// The task is waiting for preempted tasks to stop.
    PreemptionTarget {
        node: String,
    },
}

impl fmt::Display for WaitReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoNode(rejections) => rejections.fmt(f),
            Self::NodeGone(node) => {
                write!(f, "no suitable node (its node {node} is not part of the cluster)")
            }
            Self::NodeRejects { node, rejections } => {
                for (at, rejection) in rejections.iter().enumerate() {
                    match at {
                        0 => write!(f, "{}: {node} {}", Rejections::one(rejection.filter), rejection.why)?,
                        _ => write!(f, ", {}", rejection.why)?,
                    }
                }
                Ok(())
            }
            Self::NoAddress(reason) => reason.fmt(f),
            Self::NotAllowed(reason) => reason.fmt(f),
            Self::NetworkOwner(name) => write!(f, "waiting for {name}, whose network it uses, to start"),
            Self::Quota => f.write_str("waiting for the tenant's stopping tasks, which exceed its quota"),
            Self::Volume(problem) => write!(f, "no suitable node: {problem}"),
            Self::OldTask { node } => write!(f, "waiting for the old task on {node} to stop"),
            Self::PreemptionTarget { node } => {
                write!(f, "waiting for preempted tasks on {node} to stop")
            }
        }
    }
}

/// Returns a sample message for each reason, for the wording snapshot test.
#[cfg(test)]
pub(crate) fn examples() -> Vec<String> {
    use shoal_model::NetworkId;

    use super::filter::Filter;
    let mut reasons: Vec<WaitReason> =
        Filter::ALL.into_iter().map(|filter| WaitReason::NoNode(Rejections::one(filter))).collect();
    let rejection = |filter, why: &str| FilterRejection { filter, why: why.into() };
    reasons.extend([
        WaitReason::NodeGone(NodeId::from_u128(1)),
        WaitReason::NodeRejects {
            node: "h1".into(),
            rejections: vec![
                rejection(Filter::Resources, "needs 2 CPUs, 0 free"),
                rejection(Filter::HostPort, "port 80/tcp is in use"),
            ],
        },
        WaitReason::NoAddress(NoAddress::NetworkGone(NetworkId::from_u128(1))),
        WaitReason::NoAddress(NoAddress::Full {
            network: "back".into(),
            subnet: "10.128.0.0/24".parse().unwrap(),
        }),
        WaitReason::NoAddress(NoAddress::Taken([10, 128, 0, 5].into())),
        WaitReason::NetworkOwner("shop_vpn".into()),
        WaitReason::PreemptionTarget { node: "h1".into() },
        WaitReason::NotAllowed(NotAllowed("pid")),
    ]);
    reasons.iter().map(ToString::to_string).collect()
}
