//! The backend tasks of a route.

use std::net::IpAddr;
use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use shoal_model::{NetworkId, Node, NodeCondition, NodeId, NodeState, Slot, TaskId};

/// A task that a route can send traffic to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backend {
    pub task: TaskId,
    pub node: NodeId,
    /// Advertised address of the task's node, as `ip:port`.
    pub addr: String,
    pub slot: Slot,
    /// The task's IP addresses in each of its networks.
    pub addresses: Vec<(NetworkId, Vec<IpAddr>)>,
    pub reach: Reach,
}

/// How the state of a task's node affects its traffic.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Reach {
    #[default]
    Up,
    /// The node's engine hangs or is down. The task may still run, but cannot resolve external
    /// names or write logs, so it gets traffic only if no other task can.
    Impaired,
    /// The node does not respond, but may return. Open connections wait for it.
    Down,
    /// The node does not respond, and the task will be stopped if it returns.
    Abandoned,
}

impl Reach {
    pub(super) fn of(node: &Node, is_wanted: bool) -> Self {
        let has = |condition| node.status.conditions.contains(&condition);
        match node.status.state {
            NodeState::Down if is_wanted => Self::Down,
            NodeState::Down => Self::Abandoned,
            _ if has(NodeCondition::EngineHung) || has(NodeCondition::EngineDown) => Self::Impaired,
            _ => Self::Up,
        }
    }
}

impl Backend {
    /// Returns the approximate encoded size in bytes.
    pub(super) fn bytes(&self) -> usize {
        let endpoints = self.addresses.iter().map(|(_, addresses)| 24 + addresses.len() * 18);
        64 + self.addr.len() + endpoints.sum::<usize>()
    }

    /// Returns the task's addresses, each paired with its network.
    pub fn endpoints(&self) -> impl Iterator<Item = (NetworkId, IpAddr)> {
        self.addresses.iter().flat_map(|(network, all)| all.iter().map(|address| (*network, *address)))
    }
}

/// Backends by task ID. Clones share unchanged entries, so updates and diffs are cheap.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Backends(OrdMap<TaskId, Arc<Backend>>);

/// A task that was added, removed or changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BackendChange<'a> {
    /// `None` if the task was added.
    pub before: Option<&'a Arc<Backend>>,
    /// `None` if the task was removed.
    pub after: Option<&'a Arc<Backend>>,
}

impl Backends {
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Iterates over the backends in task ID order.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Backend>> {
        self.0.values()
    }

    #[must_use]
    pub fn get(&self, task: TaskId) -> Option<&Arc<Backend>> {
        self.0.get(&task)
    }

    pub(super) fn insert(&mut self, backend: Arc<Backend>) {
        self.0.insert(backend.task, backend);
    }

    pub(super) fn remove(&mut self, task: TaskId) {
        self.0.remove(&task);
    }

    /// Returns the differences between two sets. `None` counts as empty.
    pub(super) fn changes<'a>(before: Option<&'a Self>, after: Option<&'a Self>) -> Vec<BackendChange<'a>> {
        let (Some(old), Some(new)) = (before, after) else {
            let gone = before.into_iter().flat_map(Self::iter);
            let gone = gone.map(|backend| BackendChange { before: Some(backend), after: None });
            let new = after.into_iter().flat_map(Self::iter);
            return gone
                .chain(new.map(|backend| BackendChange { before: None, after: Some(backend) }))
                .collect();
        };
        let change = |item| match item {
            DiffItem::Add(_, backend) => BackendChange { before: None, after: Some(backend) },
            DiffItem::Update { old: (_, old), new: (_, new) } => {
                BackendChange { before: Some(old), after: Some(new) }
            }
            DiffItem::Remove(_, backend) => BackendChange { before: Some(backend), after: None },
        };
        old.0.diff(&new.0).map(change).collect()
    }
}

impl<B: Into<Arc<Backend>>> FromIterator<B> for Backends {
    fn from_iter<I: IntoIterator<Item = B>>(backends: I) -> Self {
        let backends = backends.into_iter().map(Into::into);
        Self(backends.map(|backend: Arc<Backend>| (backend.task, backend)).collect())
    }
}

impl From<Vec<Backend>> for Backends {
    fn from(backends: Vec<Backend>) -> Self {
        backends.into_iter().collect()
    }
}

/// Serializes as a list.
impl Serialize for Backends {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.values().map(|backend| &**backend).collect::<Vec<_>>())
    }
}

impl<'de> Deserialize<'de> for Backends {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Vec::<Backend>::deserialize(deserializer).map(Self::from)
    }
}
