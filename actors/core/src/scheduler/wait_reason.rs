//! Why a task waits for a node, and the one wording of it for people.

use std::fmt;

use super::explain::Refusal;
use super::filter::Refusals;
use crate::model::NodeId;
use crate::store::NoAddress;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum WaitReason {
    /// How many nodes each filter refuses.
    NoNode(Refusals),
    /// The node of a global service's task is not part of the cluster.
    NodeGone(NodeId),
    /// Why the node of a global service's task does not take it: one reason at least.
    NodeRefuses {
        node: String,
        refusals: Vec<Refusal>,
    },
    NoAddress(NoAddress),
    /// The problem with the task's volume, and its remedy.
    Volume(String),
    /// Tasks of lower priority make room for it.
    Room {
        node: String,
    },
}

impl fmt::Display for WaitReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoNode(refusals) => refusals.fmt(f),
            Self::NodeGone(node) => {
                write!(f, "no suitable node (its node {node} is not part of the cluster)")
            }
            Self::NodeRefuses { node, refusals } => {
                for (at, refusal) in refusals.iter().enumerate() {
                    match at {
                        0 => write!(f, "{}: {node} {}", Refusals::one(refusal.filter), refusal.why)?,
                        _ => write!(f, ", {}", refusal.why)?,
                    }
                }
                Ok(())
            }
            Self::NoAddress(reason) => reason.fmt(f),
            Self::Volume(problem) => write!(f, "no suitable node: {problem}"),
            Self::Room { node } => {
                write!(f, "waits until tasks on {node} have stopped that make room for it")
            }
        }
    }
}

/// One of each, for the file that holds the wording.
#[cfg(test)]
pub(crate) fn examples() -> Vec<String> {
    use super::filter::Filter;
    use crate::model::NetworkId;
    let mut reasons: Vec<WaitReason> =
        Filter::ALL.into_iter().map(|filter| WaitReason::NoNode(Refusals::one(filter))).collect();
    let refusal = |filter, why: &str| Refusal { filter, why: why.into() };
    reasons.extend([
        WaitReason::NodeGone(NodeId::from_u128(1)),
        WaitReason::NodeRefuses {
            node: "h1".into(),
            refusals: vec![
                refusal(Filter::Resources, "needs 2 CPUs, 0 free"),
                refusal(Filter::HostPort, "port 80/tcp is taken"),
            ],
        },
        WaitReason::NoAddress(NoAddress::NetworkGone(NetworkId::from_u128(1))),
        WaitReason::NoAddress(NoAddress::Full {
            network: "back".into(),
            subnet: "10.128.0.0/24".parse().unwrap(),
        }),
        WaitReason::Room { node: "h1".into() },
    ]);
    reasons.iter().map(ToString::to_string).collect()
}
