//! Credentials, principals and grants.

use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::model::{NetworkId, NodeId, Secret, TaskId, Timestamp};

/// A level of access. `Write` includes `Read`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Access {
    Read,
    Write,
}

/// A name such as `web`, or a prefix such as `web-*`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum NamePattern {
    Exact(String),
    Prefix(String),
}

/// The objects that a grant covers.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Resource {
    /// Catalog services, with their instances and checks.
    Service(NamePattern),
    /// Keys of the key-value store. Write access also allows creating sessions.
    Key(NamePattern),
    /// Catalog nodes. Write access allows registering external nodes, node-level checks and
    /// maintenance mode.
    Node(NamePattern),
    /// Addresses other than the caller's own, in registrations and as targets of checks.
    Address(ipnet::IpNet),
}

/// Access to a resource, written as `KIND:PATTERN:ACCESS`, for example `key:app/*:write`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Grant {
    pub resource: Resource,
    pub access: Access,
}

/// A list of grants, written with commas between them.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Grants(pub Vec<Grant>);

/// An API token. The state stores only the digest of its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// Unique in the cluster.
    pub name: String,
    /// SHA-256 digest of the secret.
    pub digest: [u8; 32],
    pub grants: Arc<Grants>,
    pub created_at: Timestamp,
    pub expires_at: Option<Timestamp>,
}

impl Token {
    #[must_use]
    pub fn is_expired(&self, now: Timestamp) -> bool {
        self.expires_at.is_some_and(|at| at <= now)
    }

    /// Returns the start of the digest, which identifies the token in lists.
    #[must_use]
    pub fn short_digest(&self) -> u64 {
        self.digest.first_chunk().map_or(0, |start| u64::from_le_bytes(*start))
    }
}

/// The proof of identity that accompanies a request. A manager verifies it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Credential {
    /// A client without a token. It has the grants of the network that it called from, if any.
    Anonymous,
    /// The secret of a [`Token`].
    Token(Secret),
    /// The node itself, which reports the results of its checks.
    Node,
    /// A client of the Docker API. Accepted only on the manager that serves the request.
    Administrator,
    /// A [`User`](super::User) that the Docker API has authenticated, by the digest of its token.
    /// Accepted only on the manager that serves the request.
    User([u8; 32]),
}

/// The identity behind a request. Quotas are counted per principal.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Principal {
    Administrator,
    /// The token with this name.
    Token(String),
    /// The containers of a network.
    Network(NetworkId),
    Node(NodeId),
    /// The peer datacenter with this name.
    Peer(String),
}

/// An authenticated client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Caller {
    pub principal: Principal,
    pub grants: Arc<Grants>,
    /// The node that received the request. It owns the caller's agent registrations. `None` for a
    /// peer.
    pub node: Option<NodeId>,
    /// The overlay network that the client called from.
    pub network: Option<NetworkId>,
    /// The task or container that has the client's address, identified by task ID.
    pub container: Option<TaskId>,
    /// The client's own addresses, which it may register and check without an address grant.
    pub addresses: Vec<IpAddr>,
    /// Whether the client is a viewer or a deployer. Confidential values are hidden from both.
    pub is_restricted_user: bool,
}

/// Error returned when a request is not authorized.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Denied {
    /// The token is unknown, revoked or expired. Consul's clients recognize the first words.
    #[error("ACL not found: the token is unknown or has expired")]
    InvalidToken,
    #[error("Permission denied: the request needs a token, or must come from a network with grants")]
    NoCredential,
    /// Holds the missing grant in its text form, or another reason.
    #[error("Permission denied: {0}")]
    Forbidden(String),
}
