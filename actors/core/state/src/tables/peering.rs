//! The peers in the replicated state, and the writes that change them.

use std::net::SocketAddr;
use std::sync::Arc;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use shoal_model::grants::Grants;
use shoal_model::{ClusterId, NodeId, NodeKeys, Timestamp};

use crate::difference::Difference;

/// Maximum number of peers, and of unused peering tokens.
pub const PEERS_MAX: usize = 32;

/// SHA-256 of the secret in a peering token.
pub type SecretDigest = [u8; 32];

/// Another cluster that this cluster is peered with.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// The peer's datacenter name at the time of the peering.
    pub name: String,
    pub profile: Arc<Profile>,
    /// The services and keys of this cluster that the peer may access.
    pub exports: Arc<Grants>,
    /// The token that the peer redeemed. `None` if the peer issued the token.
    pub token: Option<SecretDigest>,
    pub created_at: Timestamp,
}

/// An unused peering token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    /// The datacenter that may redeem the token.
    pub name: String,
    pub digest: SecretDigest,
    /// `None` keeps the exports of an existing peer, and exports nothing to a new one.
    pub exports: Option<Arc<Grants>>,
    pub expires_at: Timestamp,
}

/// A change to the peers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerWrite {
    /// Records a token. It replaces an earlier token for the same datacenter.
    Invite(Invitation),
    /// Consumes the token with this digest and adds its holder.
    Redeem {
        name: String,
        digest: SecretDigest,
        profile: Arc<Profile>,
    },
    /// Adds the issuer of a token. For `exports`, see [`Invitation::exports`].
    Add {
        name: String,
        profile: Arc<Profile>,
        exports: Option<Arc<Grants>>,
    },
    /// Updates the peer whose profile is `previous`, against which the sender was authenticated.
    /// Ignored if there is no such peer anymore, or `profile` is not newer.
    Profile {
        previous: Arc<Profile>,
        profile: Arc<Profile>,
    },
    Export {
        name: String,
        exports: Arc<Grants>,
    },
    /// Removes a peer and its unused token.
    Remove(String),
}

/// The reason that a [`PeerWrite`] was rejected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum PeeringError {
    #[error("peer {0} not found")]
    NotFound(String),
    #[error("the peering token is unknown, has expired or was already used: create a new token")]
    InvalidToken,
    #[error(
        "the peering token is for datacenter {expected}, not {actual}: create a token for {actual}, or \
         run `shoal cluster update --datacenter {expected}`"
    )]
    WrongDatacenter { expected: String, actual: String },
    #[error("peer {0} is a different cluster: run `shoal peer rm {0}` first")]
    NameTaken(String),
    #[error("the cluster is already a peer under another name: remove that peer first")]
    ClusterTaken,
    #[error("too many peers or unused peering tokens: the limit is {PEERS_MAX}")]
    TooMany,
    #[error(
        "this cluster and a peer cannot both be named {0}: give each cluster its own name with \
         `shoal cluster update --datacenter NAME`"
    )]
    SameName(String),
}

/// The peers and unused tokens of a cluster, by datacenter name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Peers {
    peers: OrdMap<String, Arc<Peer>>,
    invitations: OrdMap<String, Arc<Invitation>>,
}

/// A peer or an unused token in a snapshot. New variants must be appended.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum PeerRecord {
    Peer(Arc<Peer>),
    Invitation(Arc<Invitation>),
}

impl Peers {
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Arc<Peer>> {
        self.peers.get(name)
    }

    #[must_use]
    pub fn of_cluster(&self, cluster: ClusterId) -> Option<&Arc<Peer>> {
        self.iter().find(|peer| peer.profile.cluster_id == cluster)
    }

    /// Returns the peers, ordered by name.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Peer>> {
        self.peers.values()
    }

    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.peers.keys().map(String::as_str)
    }

    /// Returns whether there are no peers. There may be unused tokens.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.peers.is_empty()
    }

    /// Returns the unused tokens, including expired ones.
    pub fn invitations(&self) -> impl Iterator<Item = &Arc<Invitation>> {
        self.invitations.values()
    }

    /// Returns the unused token with this digest, unless it has expired at the time `at`.
    #[must_use]
    pub fn invitation(&self, digest: &SecretDigest, at: Timestamp) -> Option<&Arc<Invitation>> {
        self.invitations().find(|it| it.digest == *digest && at < it.expires_at)
    }

    pub(crate) fn retain(&mut self, mut keeps: impl FnMut(&Peer) -> bool) {
        let kept = self.peers.iter().filter(|(_, peer)| keeps(peer));
        self.peers = kept.map(|(name, peer)| (name.clone(), Arc::clone(peer))).collect();
    }

    pub(crate) fn drop_invitations(&mut self) {
        self.invitations.clear();
    }

    /// Returns the records that are missing or different in `other`.
    pub(crate) fn records_not_in<'a>(&'a self, other: &'a Self) -> Difference<'a, PeerRecord> {
        let Self { peers, invitations } = self;
        let mut list = Difference::new();
        list.map(peers, &other.peers, |_, it| PeerRecord::Peer(it.clone()));
        list.map(invitations, &other.invitations, |_, it| PeerRecord::Invitation(it.clone()));
        list
    }

    /// Inserts or replaces a record, without any checks.
    pub(crate) fn restore(&mut self, record: PeerRecord) {
        match record {
            PeerRecord::Peer(peer) => _ = self.peers.insert(peer.name.clone(), peer),
            PeerRecord::Invitation(it) => _ = self.invitations.insert(it.name.clone(), it),
        }
    }

    /// Checks that `write` would succeed at the time `at`, in the cluster named `datacenter`.
    ///
    /// # Errors
    /// Returns the reason that the write must not be proposed.
    pub fn check(&self, write: &PeerWrite, datacenter: &str, at: Timestamp) -> Result<(), PeeringError> {
        self.clone().apply(write.clone(), datacenter, at)
    }

    /// Checks that this cluster can be named `datacenter`. Requests for a peer with the same name
    /// would be served locally.
    ///
    /// # Errors
    /// Returns an error if a peer or an unused token has the name.
    pub fn check_own_name(&self, datacenter: &str) -> Result<(), PeeringError> {
        let is_taken = self.peers.contains_key(datacenter) || self.invitations.contains_key(datacenter);
        if is_taken { Err(PeeringError::SameName(datacenter.to_owned())) } else { Ok(()) }
    }

    /// Applies a write in the cluster named `datacenter`. After an error, the caller must discard
    /// `self`.
    pub(crate) fn apply(
        &mut self,
        write: PeerWrite,
        datacenter: &str,
        at: Timestamp,
    ) -> Result<(), PeeringError> {
        match write {
            PeerWrite::Invite(Invitation { name, .. }) | PeerWrite::Add { name, .. }
                if name == datacenter =>
            {
                Err(PeeringError::SameName(name))
            }
            PeerWrite::Invite(invitation) => self.invite(invitation, at),
            PeerWrite::Redeem { name, digest, profile } => {
                let invitation = self.invitation(&digest, at).ok_or(PeeringError::InvalidToken)?;
                if invitation.name != name {
                    let expected = invitation.name.clone();
                    return Err(PeeringError::WrongDatacenter { expected, actual: name });
                }
                let exports = invitation.exports.clone();
                self.add(name, profile, exports, Some(digest), at)
            }
            PeerWrite::Add { name, profile, exports } => self.add(name, profile, exports, None, at),
            PeerWrite::Profile { previous, profile } => {
                let peer = self.iter().find(|peer| peer.profile == previous).cloned();
                if let Some(peer) = peer.filter(|_| profile.supersedes(&previous)) {
                    self.restore(PeerRecord::Peer(Arc::new(Peer { profile, ..Peer::clone(&peer) })));
                }
                Ok(())
            }
            PeerWrite::Export { name, exports } => {
                let peer = self.peers.get_mut(&name).ok_or(PeeringError::NotFound(name))?;
                Arc::make_mut(peer).exports = exports;
                Ok(())
            }
            PeerWrite::Remove(name) => match (self.peers.remove(&name), self.invitations.remove(&name)) {
                (None, None) => Err(PeeringError::NotFound(name)),
                _ => Ok(()),
            },
        }
    }

    fn invite(&mut self, invitation: Invitation, at: Timestamp) -> Result<(), PeeringError> {
        let unexpired = self.invitations().filter(|known| at < known.expires_at);
        self.invitations = unexpired.map(|known| (known.name.clone(), Arc::clone(known))).collect();
        self.restore(PeerRecord::Invitation(Arc::new(invitation)));
        if self.invitations.len() > PEERS_MAX { Err(PeeringError::TooMany) } else { Ok(()) }
    }

    /// Adds a peer, or replaces the profile of one that has lost contact and needed a new token.
    fn add(
        &mut self,
        name: String,
        profile: Arc<Profile>,
        exports: Option<Arc<Grants>>,
        token: Option<SecretDigest>,
        at: Timestamp,
    ) -> Result<(), PeeringError> {
        let known = self.get(&name);
        if known.is_some_and(|peer| peer.profile.cluster_id != profile.cluster_id) {
            return Err(PeeringError::NameTaken(name));
        }
        if self.of_cluster(profile.cluster_id).is_some_and(|peer| peer.name != name) {
            return Err(PeeringError::ClusterTaken);
        }
        let exports = exports.or_else(|| known.map(|peer| Arc::clone(&peer.exports))).unwrap_or_default();
        let created_at = known.map_or(at, |peer| peer.created_at);
        self.invitations.remove(&name);
        self.restore(PeerRecord::Peer(Arc::new(Peer { name, profile, exports, token, created_at })));
        if self.peers.len() > PEERS_MAX { Err(PeeringError::TooMany) } else { Ok(()) }
    }
}

/// The roots and managers of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Profile {
    pub cluster_id: ClusterId,
    /// The Raft index of the state that the profile describes. It keeps a manager with an outdated
    /// state from restoring an older profile.
    pub version: u64,
    /// Root certificates in DER format.
    pub roots: Vec<Vec<u8>>,
    pub managers: Vec<ProfileManager>,
}

/// A manager that may speak for its cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProfileManager {
    pub id: NodeId,
    pub addr: SocketAddr,
    /// If set, the manager's certificate must have one of these keys.
    pub keys: Option<NodeKeys>,
}
