//! Messages between the managers of two peered clusters.

use serde::{Deserialize, Serialize};
use shoal_model::Secret;
use shoal_state::discovery::{Operation, Response};
pub use shoal_state::peering::ExportUpdate;
use shoal_state::peering::{Profile, RemoteError};

use super::NodeSignature;

/// Asks the issuer of a peering token to add the caller's cluster as a peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RedeemRequest {
    pub secret: Secret,
    /// The caller's datacenter name.
    pub datacenter: String,
    pub profile: Profile,
    /// The caller's signature of the connection, by a manager that `profile` lists.
    pub proof: NodeSignature,
}

/// The issuer's profile, or the reason for the rejection.
pub type RedeemResponse = Result<Profile, String>;

/// Whether the caller is accepted. An unauthenticated caller learns no reason.
pub type AuthenticateResponse = bool;

/// The sender's view of its own cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerHeartbeat {
    pub profile: Profile,
    /// Whether the sender knows a leader. If not, another manager may have a newer state.
    pub has_leader: bool,
}

/// A request has neither a credential nor a destination: the receiver evaluates it with the
/// caller's exports and never forwards it.
pub type PeerRequest = Operation;

pub type PeerResponse = Result<Response, RemoteError>;
