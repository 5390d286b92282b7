//! Node conditions: reasons why a connected node cannot run tasks or receive traffic.
//!
//! Conditions are stored in [`NodeStatus::message`] as `Name: text` items. Managers of version 0.1
//! can therefore replicate and display them. Only the leader writes that message.

use std::collections::BTreeSet;
use std::fmt;

use super::{NodeState, NodeStatus, Timestamp};

const SEPARATOR: &str = "; ";
/// Status message of a node that has not reconnected since a cold start (a restart of the whole
/// cluster). It is stored and parsed, so it must never change.
const COLD_START: &str = "not connected since the cluster restarted";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum NodeCondition {
    EngineDown,
    EngineHung,
    Unreachable,
}

impl NodeCondition {
    pub const ALL: [Self; 3] = [Self::EngineDown, Self::EngineHung, Self::Unreachable];

    /// Returns the name used in the API, metrics and the stored status. It must never change.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::EngineDown => "EngineDown",
            Self::EngineHung => "EngineHung",
            Self::Unreachable => "Unreachable",
        }
    }

    #[must_use]
    pub const fn problem(self) -> &'static str {
        match self {
            Self::EngineDown => "the container engine is not running",
            Self::EngineHung => "the container engine is not responding",
            Self::Unreachable => "other nodes cannot connect to the advertised address",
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
        }
    }

    fn parse(item: &str) -> Option<Self> {
        let (name, _) = item.split_once(':')?;
        Self::ALL.into_iter().find(|condition| condition.name() == name)
    }
}

impl fmt::Display for NodeCondition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}. {}", self.problem(), self.remedy())
    }
}

impl NodeStatus {
    /// Creates a status whose message consists of `reason`, if any, and the conditions.
    #[must_use]
    pub fn with_conditions(
        state: NodeState,
        reason: &str,
        conditions: &BTreeSet<NodeCondition>,
        since: Timestamp,
    ) -> Self {
        let reason = (!reason.is_empty()).then(|| reason.to_owned());
        let conditions = conditions.iter().map(|condition| format!("{}: {condition}", condition.name()));
        let items: Vec<String> = reason.into_iter().chain(conditions).collect();
        Self { state, message: items.join(SEPARATOR), since }
    }

    /// Returns the last known conditions. They are kept while the node is down.
    #[must_use]
    pub fn conditions(&self) -> BTreeSet<NodeCondition> {
        self.message.split(SEPARATOR).filter_map(NodeCondition::parse).collect()
    }

    /// Creates the status of a node that has not connected to the first leader after a cold start.
    #[must_use]
    pub fn missing_after_cold_start(conditions: &BTreeSet<NodeCondition>, since: Timestamp) -> Self {
        Self::with_conditions(NodeState::Down, COLD_START, conditions, since)
    }

    /// Returns whether the node has not reconnected since a cold start. Its tasks then get a grace
    /// period before they are replaced.
    #[must_use]
    pub fn is_missing_after_cold_start(&self) -> bool {
        self.state == NodeState::Down && self.message.starts_with(COLD_START)
    }

    /// Returns whether the node sends heartbeats and only its conditions keep it from being ready.
    #[must_use]
    pub fn is_degraded(&self) -> bool {
        self.state == NodeState::Disconnected && NodeCondition::parse(&self.message).is_some()
    }

    /// Returns whether the node sends heartbeats, with or without conditions.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.state == NodeState::Ready || self.is_degraded()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::subsequence;

    use super::*;

    proptest! {
        #[test]
        fn conditions_round_trip_through_node_status_text(
            conditions in subsequence(NodeCondition::ALL.to_vec(), 0..=3),
            silent: bool,
        ) {
            let conditions = conditions.into_iter().collect();
            let reason = if silent { "stopped: tasks stay" } else { "" };
            let status = NodeStatus::with_conditions(NodeState::Disconnected, reason, &conditions, Timestamp(1));
            prop_assert_eq!(status.is_connected(), !silent && !conditions.is_empty());
            prop_assert_eq!(status.conditions(), conditions);
        }
    }
}
