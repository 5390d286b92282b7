//! Credentials, principals and callers.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use shoal_model::grants::{Access, Grants};
use shoal_model::{NetworkId, NodeId, Secret, TaskId, Timestamp};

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
    /// The node that runs the client's container, or else the one that received the request. It owns
    /// the caller's agent registrations. `None` for a peer.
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

/// The `require_*` methods return [`Denied::Forbidden`] with the missing grant.
impl Caller {
    #[must_use]
    pub fn is_administrator(&self) -> bool {
        self.principal == Principal::Administrator
    }

    pub fn require_service(&self, name: &str, access: Access) -> Result<(), Denied> {
        require(self.grants.allows_service(name, access), format_args!("service:{name}:{access}"))
    }

    pub fn require_node(&self, name: &str, access: Access) -> Result<(), Denied> {
        require(self.grants.allows_node(name, access), format_args!("node:{name}:{access}"))
    }

    pub fn require_key(&self, key: &str, access: Access) -> Result<(), Denied> {
        require(self.grants.allows_key(key, access), format_args!("key:{key}:{access}"))
    }

    pub fn require_tree(&self, prefix: &str, access: Access) -> Result<(), Denied> {
        require(self.grants.allows_tree(prefix, access), format_args!("key:{prefix}*:{access}"))
    }

    /// Requires that the address is the caller's own, or is in a granted range.
    pub fn require_address(&self, address: IpAddr) -> Result<(), Denied> {
        let address = address.to_canonical();
        let is_allowed = self.addresses.contains(&address)
            || self.grants.address_ranges().any(|range| range.contains(&address));
        require(is_allowed, format_args!("address:{}:write", IpNet::from(address)))
    }
}

fn require(is_allowed: bool, grant: fmt::Arguments<'_>) -> Result<(), Denied> {
    if is_allowed { Ok(()) } else { Err(Denied::Forbidden(format!("missing grant {grant}"))) }
}
