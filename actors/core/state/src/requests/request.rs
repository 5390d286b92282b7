//! Requests, independent of the protocol that carries them.

use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_model::NetworkId;

use crate::tables::auth::Credential;
use crate::tables::catalog::{CatalogNode, CheckStatus, Registration};
use crate::tables::kv::{Op, SessionId, SessionSpec};

/// A request with the identity of its client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    pub credential: Credential,
    pub source: Source,
    /// The datacenter that evaluates the request. `None` means this one.
    pub datacenter: Option<String>,
    pub operation: Operation,
}

/// The client's location, as reported by the node that received the request.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Source {
    /// The node's own host.
    #[default]
    Host,
    /// Another host.
    Remote(IpAddr),
    /// A container on the node, with its address in an overlay network.
    Overlay(NetworkId, IpAddr),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "requests are short-lived, and a box would slow down writes")]
pub enum Operation {
    Read { query: Query, consistency: Consistency, blocking: Option<Blocking> },
    Write(Mutation),
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Consistency {
    /// Includes every write that was acknowledged before the request. Fails without quorum.
    #[default]
    Linearizable,
    /// Reads the state of any manager, also without quorum.
    Stale,
}

/// Delays the response until the result's index exceeds `index`, or until `wait` has passed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blocking {
    pub index: u64,
    pub wait: Duration,
}

/// A read. Each variant names its [`Body`](super::Body). Results contain only the objects that the
/// caller may read.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Query {
    /// `Entries`, with at most one.
    Key(String),
    /// `Entries` whose keys start with this prefix.
    Tree(String),
    /// `Names`: the keys with this prefix, each cut after the next separator, if that is not empty.
    Keys { prefix: String, separator: String },
    /// `Sessions`, with at most one.
    Session(SessionId),
    /// `Sessions`: all of them, or those of one node.
    Sessions { node: Option<String> },
    /// `Nodes`.
    Nodes,
    /// `Node`, by name. `None` means the node that received the request.
    Node(Option<String>),
    /// `Services` that have an instance on a node with all of this metadata.
    Services { node_meta: Vec<(String, String)> },
    /// `Service`: all instances with this name, healthy or not.
    Service(String),
    /// `Checks`: all checks, with their nodes.
    Checks,
    /// `Names`: this datacenter, followed by its peers.
    Datacenters,
    /// `Status`.
    Status,
    /// `Service`. If no local instance passes, it has the instances of the service's first failover
    /// datacenter in which one passes.
    ServiceWithFailover(String),
}

/// A write. Unless a variant names its [`Body`](super::Body), the response has none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "requests are short-lived")]
pub enum Mutation {
    /// A single operation whose result is not needed.
    Key(Op),
    /// `Entries`: the results of the operations, in order.
    Transaction(Vec<Op>),
    /// `Sessions`, with the new session.
    SessionCreate(SessionSpec),
    /// `Sessions`, which is empty if the session does not exist.
    SessionRenew(SessionId),
    SessionDestroy(SessionId),
    /// Registers through the catalog API. With `skip_node_update`, an existing node is unchanged.
    CatalogRegister {
        node: CatalogNode,
        skip_node_update: bool,
        registration: Registration,
    },
    /// Removes an instance, a check or, if both IDs are empty, the node with all of them.
    CatalogDeregister {
        node: String,
        service_id: String,
        check_id: String,
    },
    /// Registers on the node that received the request. The following variants also apply to it.
    AgentRegister(Registration),
    AgentDeregisterService(String),
    AgentDeregisterCheck(String),
    /// Sets the status of a check. Clients can update only TTL checks.
    CheckUpdate {
        check_id: String,
        status: CheckStatus,
    },
    /// Turns maintenance mode on with a reason, or off. Without `service_id`, it applies to the
    /// node.
    Maintenance {
        service_id: Option<String>,
        reason: Option<String>,
    },
}
