//! Node conditions: reasons why a connected node cannot run tasks or receive traffic.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::{NodeState, NodeStatus, Timestamp};

/// Why a node is in its state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum StatusReason {
    #[default]
    None,
    /// The node sends heartbeats, and only its conditions keep it from being ready.
    Conditions,
    /// The node has not reconnected since a cold start (a restart of the whole cluster).
    ColdStart,
    /// A reason that is only displayed.
    Other(String),
}

impl StatusReason {
    /// Returns the text that precedes the conditions in [`NodeStatus::message`]. May be empty.
    #[must_use]
    pub fn text(&self) -> &str {
        match self {
            Self::None | Self::Conditions => "",
            Self::ColdStart => "not connected since the cluster restarted",
            Self::Other(text) => text,
        }
    }
}

impl From<&str> for StatusReason {
    fn from(text: &str) -> Self {
        Self::Other(text.to_owned())
    }
}

impl From<String> for StatusReason {
    fn from(text: String) -> Self {
        Self::Other(text)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum NodeCondition {
    EngineDown,
    EngineHung,
    Unreachable,
    /// The node stays ready, because it still serves its tasks, images and volumes.
    DiskFull,
}

impl NodeCondition {
    pub const ALL: [Self; 4] = [Self::EngineDown, Self::EngineHung, Self::Unreachable, Self::DiskFull];

    /// Returns the name used in the API and in metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::EngineDown => "EngineDown",
            Self::EngineHung => "EngineHung",
            Self::Unreachable => "Unreachable",
            Self::DiskFull => "DiskFull",
        }
    }

    #[must_use]
    pub const fn problem(self) -> &'static str {
        match self {
            Self::EngineDown => "the container engine is not running",
            Self::EngineHung => "the container engine is not responding",
            Self::Unreachable => "other nodes cannot connect to the advertised address",
            Self::DiskFull => "the disk of the engine or of the daemon is nearly full",
        }
    }

    #[must_use]
    pub const fn remedy(self) -> &'static str {
        match self {
            Self::EngineDown => "Start Docker on the node (systemctl start docker)",
            Self::EngineHung => {
                "Restart containerd and Docker on the node (systemctl restart containerd docker)"
            }
            Self::Unreachable => {
                "Open the node's UDP port (default 2377) in the firewall, or forward it through NAT \
                 and start the node with --advertise set to the external address"
            }
            Self::DiskFull => "Free some space on the node, for example with `docker system prune`",
        }
    }
}

impl fmt::Display for NodeCondition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}. {}", self.problem(), self.remedy())
    }
}

impl NodeStatus {
    /// Creates a status without conditions.
    #[must_use]
    pub fn new(state: NodeState, reason: impl Into<StatusReason>, since: Timestamp) -> Self {
        Self { state, reason: reason.into(), since, ..Self::default() }
    }

    /// Creates the status of a connected node that has `conditions`.
    #[must_use]
    pub fn degraded(conditions: BTreeSet<NodeCondition>, since: Timestamp) -> Self {
        Self { conditions, ..Self::new(NodeState::Disconnected, StatusReason::Conditions, since) }
    }

    /// Formats the reason, followed by each condition as `Name: problem. Remedy`. May be empty.
    #[must_use]
    pub fn message(&self) -> String {
        let reason = Some(self.reason.text().to_owned()).filter(|text| !text.is_empty());
        let conditions = self.conditions.iter().map(|condition| format!("{}: {condition}", condition.name()));
        reason.into_iter().chain(conditions).collect::<Vec<_>>().join("; ")
    }

    /// Creates the status of a node that has not connected to the first leader after a cold start.
    #[must_use]
    pub fn missing_after_cold_start(conditions: &BTreeSet<NodeCondition>, since: Timestamp) -> Self {
        Self { conditions: conditions.clone(), ..Self::new(NodeState::Down, StatusReason::ColdStart, since) }
    }

    /// Returns whether the node has not reconnected since a cold start. Its tasks then get a grace
    /// period before they are replaced.
    #[must_use]
    pub fn is_missing_after_cold_start(&self) -> bool {
        self.state == NodeState::Down && self.reason == StatusReason::ColdStart
    }

    /// Returns whether the node sends heartbeats and only its conditions keep it from being ready.
    #[must_use]
    pub fn is_degraded(&self) -> bool {
        self.state == NodeState::Disconnected && self.reason == StatusReason::Conditions
    }

    /// Returns whether the node sends heartbeats, with or without conditions.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.state == NodeState::Ready || self.is_degraded()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_lists_the_reason_and_the_conditions() {
        let degraded = NodeStatus::degraded([NodeCondition::EngineDown].into(), Timestamp(1));
        let condition = "EngineDown: the container engine is not running. Start Docker on the node \
                         (systemctl start docker)";
        assert_eq!(degraded.message(), condition);
        let silent = NodeStatus { reason: "stopped: tasks stay".into(), ..degraded };
        assert_eq!(silent.message(), format!("stopped: tasks stay; {condition}"));
        assert_eq!(NodeStatus::default().message(), "");
    }

    #[test]
    fn disconnected_node_sends_heartbeats_only_if_conditions_are_the_reason() {
        let degraded = NodeStatus::degraded(NodeCondition::ALL.into(), Timestamp(1));
        assert!(degraded.is_connected());
        for reason in [StatusReason::None, StatusReason::ColdStart, degraded.message().into()] {
            assert!(!NodeStatus { reason, ..degraded.clone() }.is_connected());
        }
    }
}
