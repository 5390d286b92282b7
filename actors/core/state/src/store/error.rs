//! The reasons for which a command is rejected.

use serde::{Deserialize, Serialize};
use shoal_model::units::format_size_floor;
use shoal_model::version::TooOld;
use shoal_model::{ContentKind, NetworkId, NodeId, ObjectId, Protocol};

use crate::tables::auth::TokenError;
use crate::tables::catalog::CatalogError;
use crate::tables::kv::KvError;
use crate::tables::peering::PeeringError;

/// The reason a command was rejected. None of its writes were applied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ApplyError {
    /// The object has changed since it was read.
    #[error("update out of sequence")]
    OutOfSequence(ObjectId),
    #[error("{0:?} not found")]
    NotFound(ObjectId),
    #[error("{0:?} already exists")]
    Exists(ObjectId),
    #[error("name conflicts with an existing object: service {0} already exists")]
    NameTaken(String),
    /// The command was proposed in a different leader term.
    #[error("proposed under term {proposed}, committed under term {committed}")]
    StaleTerm { proposed: u64, committed: u64 },
    /// The node was removed from the cluster.
    #[error("node {0} was removed from this cluster")]
    NodeRemoved(NodeId),
    #[error("port '{published}' is already in use by service {owner} as an ingress port")]
    PortTaken {
        published: u16,
        protocol: Protocol,
        /// Name and ID of the service that owns the port.
        owner: String,
    },
    #[error("network with name {0} already exists")]
    NetworkNameTaken(String),
    /// The subnet overlaps addresses that are in use.
    #[error("subnet {subnet} overlaps with {owner}: choose another subnet, or omit it")]
    SubnetTaken { subnet: String, owner: String },
    /// The address pools are exhausted.
    #[error("no free subnet in the address pool: specify a subnet")]
    NoSubnetLeft,
    #[error("no free address in network '{0}': remove services or tasks from it, or use another network")]
    NoAddressLeft(String),
    /// The referenced network does not exist.
    #[error("network {0} not found")]
    NoSuchNetwork(NetworkId),
    #[error("network '{network}' is in use by {user}")]
    NetworkInUse { network: String, user: String },
    /// The dynamic port range is exhausted.
    #[error("no free port from 30000 to 32767: specify a published port")]
    NoPortLeft,
    #[error(
        "network '{0}' is not manually attachable: create it with --attachable, or attach a \
         service to it"
    )]
    NotAttachable(String),
    #[error("{kind} {name} already exists")]
    ContentNameTaken { kind: ContentKind, name: String },
    #[error("{kind} '{name}' is in use by the following service: {user}")]
    ContentInUse { kind: ContentKind, name: String, user: String },
    /// A node's version is too old to read the command, so it was not proposed.
    #[error(transparent)]
    TooOld(#[from] TooOld),
    /// The text is Docker's, which clients recognize.
    #[error(
        "Conflict. The container name \"/{name}\" is already in use by container \"{owner}\". You have to \
         remove (or rename) that container to be able to reuse that name."
    )]
    ContainerNameTaken { name: String, owner: String },
    #[error("port {published} is already published by container {owner}")]
    ContainerPortTaken { published: u16, owner: String },
    #[error("the node reported a malformed or duplicate container ID")]
    InvalidContainerId,
    #[error("node ID {0} maps to the tunnel address of another node: join again to get another ID")]
    NodeIdCollides(NodeId),
    #[error("remove {volume}: volume is in use - [{user}]")]
    VolumeInUse { volume: String, user: String },
    #[error("address {0} is already in use or reserved: choose another address")]
    AddressTaken(std::net::IpAddr),
    #[error(transparent)]
    Kv(#[from] KvError),
    #[error(transparent)]
    Peering(#[from] PeeringError),
    #[error(transparent)]
    Token(#[from] TokenError),
    #[error(transparent)]
    Catalog(#[from] CatalogError),
    /// A tenant's profile, quota or reserved names do not allow the change.
    #[error("{0}")]
    Denied(String),
    /// A tenant cannot be created or changed.
    #[error("{0}")]
    TenantConflict(String),
    /// Holds the budget in bytes. See [`State::usage`](super::State::usage).
    #[error(
        "the cluster state would exceed its budget of {}: remove unused services, secrets, configs or \
         keys, or raise the budget with `shoal cluster update --state-budget SIZE`",
        format_size_floor(*.0)
    )]
    OverBudget(u64),
    /// A route is invalid, or conflicts with another route or with a port of the ingress.
    #[error("{0}")]
    InvalidRoute(String),
    /// A target of notifications cannot be added.
    #[error("{0}")]
    TargetConflict(String),
    /// A spec refers to an upload that its stack does not have.
    #[error("{0}")]
    UnknownUpload(String),
    /// A preview cannot be deployed again until its old volumes are deleted. Since 0.4.
    #[error("{0}")]
    BeingRemoved(String),
    /// Since 0.5.
    #[error("the variables of stack {stack} were changed in the meantime: run the command again")]
    OutdatedVariables { stack: String },
    /// Since 0.5.
    #[error("stack {stack} has been deployed again, so its settings and variables are kept")]
    StackInUse { stack: String },
}
