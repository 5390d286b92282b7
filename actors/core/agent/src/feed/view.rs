//! The records of the feed, and their transfer to a node.

use std::net::IpAddr;
use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use serde::{Deserialize, Serialize};
use shoal_model::{NetworkId, NodeId, TaskId};
use shoal_state::catalog::{Check, OverlayAddress};

/// Maximum number of changes in an [`Update`]. A record has at most about 70 KiB.
pub(super) const CHANGES_MAX: usize = 64;

/// Identifies a [`Record`]. The names of services and nodes are in lowercase.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Key {
    /// The `Text` with this cluster's name. It exists only while the Consul API is on.
    Datacenter,
    /// The `Text` with the name of a peer datacenter that is alive.
    Peer(String),
    Network(NetworkId),
    /// The `Failover` in the label of the service with this name.
    Failover(String),
    /// The `Text` with the address of the node with this name.
    Node(String),
    Instance(InstanceKey),
    /// The `Text` with a member's name in the catalog. Only that member receives it.
    Member(NodeId),
    /// A check that a member runs. Only that member receives it, because it may contain secrets.
    Check(NodeId, String),
}

#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct InstanceKey {
    /// The datacenter that has exported the instance. `None` for this cluster.
    pub peer: Option<String>,
    pub service: String,
    pub node: String,
    pub id: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Record {
    Text(String),
    Network(GrantedNetwork),
    Failover(Vec<String>),
    Instance(InstanceRecord),
    Check(Arc<Check>),
}

/// An overlay network in which nodes serve the Consul API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GrantedNetwork {
    pub gateways: Vec<IpAddr>,
    /// The name that resolves to the gateways, in lowercase.
    pub host_name: Option<String>,
}

/// The part of an instance that DNS needs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstanceRecord {
    /// An IP address or a host name.
    pub address: String,
    /// Whether `address` is the one that the name of the instance's node resolves to.
    pub is_node_address: bool,
    pub port: u16,
    pub overlay_addresses: Vec<OverlayAddress>,
    pub tags: Vec<String>,
    /// The weight in SRV records, or `None` while a check is critical.
    pub weight: Option<u16>,
    pub member: Option<NodeId>,
    /// The task or container that the instance ends with.
    pub workload: Option<TaskId>,
    pub failover: Vec<String>,
}

/// The records of the feed. It is empty while the Consul API is off. Clones share unchanged data.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct View(pub(super) OrdMap<Key, Arc<Record>>);

/// A frame of the feed. The first frames of a stream apply to an empty view.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Update {
    /// New and changed records. `None` removes a record.
    pub changes: Vec<(Key, Option<Arc<Record>>)>,
    /// Set in the last frame of a group, to the log index of the state that the view now matches.
    pub completes: Option<u64>,
}

impl View {
    /// Returns this cluster's name, or `None` while the Consul API is off.
    #[must_use]
    pub fn datacenter(&self) -> Option<&str> {
        self.text(&Key::Datacenter)
    }

    #[must_use]
    pub fn member_name(&self, node: NodeId) -> Option<&str> {
        self.text(&Key::Member(node))
    }

    pub(crate) fn node_address(&self, name: &str) -> Option<&str> {
        self.text(&Key::Node(name.to_owned()))
    }

    pub(crate) fn is_peer_alive(&self, name: &str) -> bool {
        self.0.contains_key(&Key::Peer(name.to_owned()))
    }

    fn text(&self, key: &Key) -> Option<&str> {
        let Record::Text(text) = &**self.0.get(key)? else { return None };
        Some(text)
    }

    pub(crate) fn network(&self, id: NetworkId) -> Option<&GrantedNetwork> {
        let Record::Network(network) = &**self.0.get(&Key::Network(id))? else { return None };
        Some(network)
    }

    pub fn networks(&self) -> impl Iterator<Item = (NetworkId, &GrantedNetwork)> {
        self.0.range(Key::Network(NetworkId::from_u128(0))..).map_while(|entry| match (entry.0, &**entry.1) {
            (Key::Network(id), Record::Network(network)) => Some((*id, network)),
            _ => None,
        })
    }

    /// Returns the checks that a member runs.
    pub fn checks(&self, node: NodeId) -> impl Iterator<Item = &Arc<Check>> {
        self.0.range(Key::Check(node, String::new())..).map_while(move |entry| match (entry.0, &**entry.1) {
            (Key::Check(owner, _), Record::Check(check)) if *owner == node => Some(check),
            _ => None,
        })
    }

    /// Returns the task or container whose instance has this check.
    #[must_use]
    pub fn workload_of(&self, check: &Check) -> Option<TaskId> {
        let key = InstanceKey {
            peer: None,
            service: check.service_name.to_ascii_lowercase(),
            node: check.node.to_ascii_lowercase(),
            id: check.spec.service_id.clone(),
        };
        let Record::Instance(instance) = &**self.0.get(&Key::Instance(key))? else { return None };
        instance.workload
    }

    /// Returns all instances of a service in this cluster or in a peer, healthy or not.
    pub(crate) fn instances<'a>(
        &'a self,
        peer: Option<&str>,
        service: &str,
    ) -> impl Iterator<Item = (&'a InstanceKey, &'a InstanceRecord)> + use<'a> {
        let first =
            InstanceKey { peer: peer.map(str::to_owned), service: service.to_owned(), ..Default::default() };
        self.0.range(Key::Instance(first.clone())..).map_while(move |entry| match (entry.0, &**entry.1) {
            (Key::Instance(key), Record::Instance(instance))
                if key.peer == first.peer && key.service == first.service =>
            {
                Some((key, instance))
            }
            _ => None,
        })
    }

    /// Returns the failover datacenters of a service. A service without tasks has only its label.
    pub(crate) fn failover(&self, service: &str) -> &[String] {
        let mut lists = self.instances(None, service).map(|(_, instance)| &instance.failover);
        let label = || match &**self.0.get(&Key::Failover(service.to_owned()))? {
            Record::Failover(list) => Some(list),
            _ => None,
        };
        lists.find(|list| !list.is_empty()).or_else(label).map_or(&[], Vec::as_slice)
    }

    /// Applies a frame. The view is consistent only after a frame that completes its group.
    pub fn apply(&mut self, update: Update) {
        for (key, record) in update.changes {
            match record {
                Some(record) => self.0.insert(key, record),
                None => self.0.remove(&key),
            };
        }
    }
}

/// The sending end of one node's feed.
#[derive(Debug)]
pub struct Subscriber {
    node: NodeId,
    sent: Option<View>,
}

impl Subscriber {
    #[must_use]
    pub fn new(node: NodeId) -> Self {
        Self { node, sent: None }
    }

    /// Returns the frames that bring the node up to `view`, which matches the log index `index`.
    /// The first call returns at least one frame, even if the view is empty.
    pub fn updates(&mut self, view: &View, index: u64) -> Vec<Update> {
        let sent = self.sent.replace(view.clone());
        let is_first = sent.is_none();
        let sent = sent.unwrap_or_default();
        let changes = sent.0.diff(&view.0).map(|item| match item {
            DiffItem::Add(key, record) | DiffItem::Update { new: (key, record), .. } => (key, Some(record)),
            DiffItem::Remove(key, _) => (key, None),
        });
        let changes = changes.filter(|(key, _)| match key {
            Key::Member(owner) | Key::Check(owner, _) => *owner == self.node,
            _ => true,
        });
        let mut changes = changes.map(|(key, record)| (key.clone(), record.cloned())).peekable();
        let mut updates = Vec::new();
        while changes.peek().is_some() || is_first && updates.is_empty() {
            let batch = changes.by_ref().take(CHANGES_MAX).collect();
            updates.push(Update { changes: batch, completes: changes.peek().is_none().then_some(index) });
        }
        updates
    }
}
