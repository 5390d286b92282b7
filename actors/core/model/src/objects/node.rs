//! Nodes: the hosts that run the Shoal daemon.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Meta, NodeCondition, NodeId, Resources, StatusReason, Timestamp};
use crate::fields::{InfoSince, Since};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Role {
    /// Runs tasks.
    #[default]
    Worker,
    /// Runs tasks, votes in Raft and serves the cluster API.
    Manager,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Worker => "worker",
            Self::Manager => "manager",
        })
    }
}

/// The user-controlled scheduling availability of a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Availability {
    /// Accepts new tasks.
    #[default]
    Active,
    /// Keeps its tasks but accepts no new ones.
    Pause,
    /// Moves its tasks to other nodes.
    Drain,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeState {
    /// The node's status has not been determined yet, as right after it joins.
    #[default]
    Unknown,
    /// Neither the leader nor its peers can reach the node.
    Down,
    /// The node's session is alive, and it can run tasks and receive traffic.
    Ready,
    /// The node is cut off from the leader or has a [condition](NodeCondition) other than a full
    /// disk. Its tasks are kept.
    Disconnected,
}

/// User-configurable node settings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeSpec {
    /// User-assigned name. The hostname is used if there is none.
    pub name: Option<String>,
    pub labels: BTreeMap<String, String>,
    /// The desired role.
    pub role: Role,
    pub availability: Availability,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Platform {
    /// Operating system, such as `linux`.
    pub os: String,
    /// CPU architecture, such as `x86_64` or `aarch64`.
    pub architecture: String,
}

/// Information about a node's container engine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineInfo {
    /// Engine version, or `process` for the built-in process runtime.
    pub version: String,
    /// Engine labels, matched by `engine.labels.*` constraints.
    pub labels: BTreeMap<String, String>,
    /// Plugins as (type, name) pairs.
    pub plugins: Vec<(String, String)>,
    /// Storage driver, such as `overlay2`. Empty if unknown, like the next two fields.
    pub storage_driver: String,
    pub kernel_version: String,
    /// Name of the host's distribution, such as `Debian GNU/Linux 12 (bookworm)`.
    pub operating_system: String,
    /// Generic resources as (kind, name) pairs, such as the IDs of GPUs. Only their count in
    /// [`Resources::generic`] affects scheduling.
    pub named_resources: Vec<(String, String)>,
    /// The size of the file system that has the engine's volumes, or 0 if it is unknown.
    #[serde(default, with = "InfoSince::<5>")]
    pub volume_disk_bytes: u64,
}

impl EngineInfo {
    /// Returns the property that a constraint expression calls `key`, such as `storagedriver`.
    #[must_use]
    pub fn property(&self, key: &str) -> Option<&str> {
        match key {
            "storagedriver" => Some(&self.storage_driver),
            "kernelversion" => Some(&self.kernel_version),
            "operatingsystem" => Some(&self.operating_system),
            _ => None,
        }
    }
}

/// The properties that a node reports about itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeDescription {
    pub hostname: String,
    pub platform: Platform,
    /// The node's total resources.
    pub resources: Resources,
    pub engine: EngineInfo,
    /// Advertised address (`ip:port`) at which other nodes reach this node.
    pub addr: String,
}

impl NodeDescription {
    /// Merges this report with the `known` description.
    ///
    /// A node whose engine is unresponsive can report only its hostname and address, so the known
    /// platform, resources and engine are kept.
    #[must_use]
    pub fn after(self, known: Option<&Self>) -> Self {
        match known.filter(|known| self.engine.version.is_empty() && !known.engine.version.is_empty()) {
            Some(known) => Self {
                platform: known.platform.clone(),
                resources: known.resources.clone(),
                engine: known.engine.clone(),
                ..self
            },
            None => self,
        }
    }
}

/// A node's status, as determined by the leader.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    pub state: NodeState,
    pub reason: StatusReason,
    /// The last known conditions. They are kept while the node is down.
    pub conditions: BTreeSet<NodeCondition>,
    pub since: Timestamp,
    /// Time that is added to the failure delays of a down node's tasks, because other nodes failed
    /// shortly before it.
    pub replacement_wait: Duration,
}

/// Manager-specific state of a node that is a Raft voter.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManagerStatus {
    /// Address of the manager's endpoint, as `ip:port`.
    pub addr: String,
}

/// A period in which a node is expected to go down and to return with its data.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Maintenance {
    pub started_at: Timestamp,
    /// The leader ends the window at this time, so no other code has to compare it with a clock.
    pub until: Timestamp,
}

/// A member of the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    pub meta: Meta,
    /// Also identifies the node in certificates and Raft.
    pub id: NodeId,
    pub spec: NodeSpec,
    /// `None` before the node's first session.
    pub description: Option<NodeDescription>,
    pub status: NodeStatus,
    /// The role in the node's certificate. Converges to `spec.role`.
    pub role: Role,
    /// Set while the node is a Raft voter.
    pub manager: Option<ManagerStatus>,
    #[serde(default, with = "Since::<4>")]
    pub maintenance: Option<Maintenance>,
}

impl Node {
    /// Returns the user-assigned name, or else the hostname, which may be empty.
    #[must_use]
    pub fn name(&self) -> &str {
        self.spec.name.as_deref().unwrap_or_else(|| self.hostname())
    }

    /// Returns the hostname, or an empty string before the first session.
    #[must_use]
    pub fn hostname(&self) -> &str {
        self.description.as_ref().map_or("", |d| d.hostname.as_str())
    }

    /// Returns whether neither the leader nor its peers can reach the node.
    #[must_use]
    pub fn is_down(&self) -> bool {
        self.status.state == NodeState::Down
    }

    /// Returns whether the node reports that it runs tasks as plain processes (`--engine process`).
    #[must_use]
    pub fn runs_processes(&self) -> bool {
        self.description.as_ref().is_some_and(|it| it.engine.version == "process")
    }

    /// Returns whether the node has a maintenance window.
    #[must_use]
    pub const fn in_maintenance(&self) -> bool {
        self.maintenance.is_some()
    }

    /// Returns whether new tasks may be placed on the node.
    #[must_use]
    pub fn is_schedulable(&self) -> bool {
        self.accepts_tied_tasks() && self.status.conditions.is_empty() && !self.in_maintenance()
    }

    /// Returns whether the node takes the tasks that cannot run elsewhere: those of global services
    /// and jobs, and those whose data it has. Unlike [`Self::is_schedulable`], this holds with a
    /// full disk and during maintenance.
    #[must_use]
    pub fn accepts_tied_tasks(&self) -> bool {
        self.status.state == NodeState::Ready && self.spec.availability == Availability::Active
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_description_without_engine_info_keeps_previous_resources() {
        let resources = Resources { nano_cpus: 4, ..Resources::default() };
        let engine = EngineInfo { version: "1".into(), ..EngineInfo::default() };
        let known = NodeDescription { resources, engine, addr: "a".into(), ..NodeDescription::default() };
        let reported = NodeDescription { addr: "b".into(), ..NodeDescription::default() };
        assert_eq!(reported.clone().after(None), reported);
        let now = reported.after(Some(&known));
        assert_eq!((now.addr.as_str(), &now.resources, &now.engine), ("b", &known.resources, &known.engine));
        let less = NodeDescription { resources: Resources::default(), ..known.clone() };
        assert_eq!(less.clone().after(Some(&known)), less);
    }
}
