//! A manager's in-memory state for one peer.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use shoal_model::Timestamp;
use shoal_net::limits::{ConcurrencyLimit, RateLimiter};
use shoal_net::pki::peer::PeerCertificate;
use shoal_net::runtime::task_scope::Scope;
use shoal_net::transport::peer::PeerConnection;
use shoal_state::auth::Principal;
use shoal_state::peering::{Import, Peer, PeerWrite, Profile};
use shoal_state::store::State;
use tokio::sync::watch;
use tokio::time::Instant;

use super::Peering;
use super::server::Quotas;

/// Time without a heartbeat after which a peer counts as unreachable.
pub(super) const SILENCE: Duration = Duration::from_secs(3);
/// Maximum number of concurrent requests to one peer, as (total, per principal). The total is below
/// the peer's stream limit, so that heartbeats never wait for a stream.
pub(super) const FORWARDS_MAX: (usize, usize) = (1024, 512);
/// Limits on the Raft writes that a peer can cause by changing its profile: the pause after each
/// write, and the number of writes per window.
const PROFILE_PAUSE: Duration = Duration::from_millis(100);
const PROFILE_WINDOW: Duration = Duration::from_secs(30);
const PROFILE_WRITES_MAX: usize = 30;

/// A manager's view of a peer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PeerStatus {
    pub name: String,
    /// Whether the peer responds to heartbeats and its exported services have been received.
    pub is_alive: bool,
    pub contact: Contact,
    /// The names of the services that the peer exports to this cluster.
    pub imported_services: Vec<String>,
    pub imported_instances: usize,
    pub forwarded_requests: u64,
    pub served_requests: u64,
}

/// The result of the latest attempt to reach a peer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Contact {
    /// The connected manager and the duration of the last heartbeat exchange with it.
    pub connected: Option<(SocketAddr, Duration)>,
    /// The reason that there is no connection. Empty while there is one.
    pub error: String,
}

pub(super) struct Link {
    pub(super) name: String,
    /// The peer's record in the state.
    pub(super) peer: watch::Sender<Arc<Peer>>,
    /// Contains all tasks that use the peer's connections. Aborting it closes the connections.
    pub(super) scope: Scope,
    /// The authenticated connection that this manager has dialed.
    pub(super) connection: watch::Sender<Option<Arc<PeerConnection>>>,
    /// The time of the last heartbeat response, or of this link's creation.
    pub(super) heard_at: watch::Sender<Instant>,
    pub(super) contact: Mutex<Contact>,
    /// The newest profile that the peer has sent and that is not committed yet, with its sender.
    pending: watch::Sender<Option<(Arc<Profile>, PeerCertificate)>>,
    pub(super) forwards: Arc<ConcurrencyLimit<Principal>>,
    pub(super) quotas: Quotas,
    pub(super) forwarded: AtomicU64,
    pub(super) served: AtomicU64,
}

impl Link {
    pub(super) fn new(peer: Arc<Peer>, scope: Scope) -> Self {
        Self {
            name: peer.name.clone(),
            peer: watch::Sender::new(peer),
            scope,
            connection: watch::Sender::default(),
            heard_at: watch::Sender::new(Instant::now()),
            contact: Mutex::default(),
            pending: watch::Sender::default(),
            forwards: Arc::new(ConcurrencyLimit::new(FORWARDS_MAX)),
            quotas: Quotas::default(),
            forwarded: AtomicU64::new(0),
            served: AtomicU64::new(0),
        }
    }

    pub(super) fn profile(&self) -> Arc<Profile> {
        Arc::clone(&self.peer.borrow().profile)
    }

    /// Returns the peer's record in `state`. Returns `None` if the peering was removed, even if a
    /// later one has the same name.
    pub(super) fn peer_in<'a>(&self, state: &'a State) -> Option<&'a Arc<Peer>> {
        let key = |peer: &Peer| (peer.profile.cluster_id, peer.created_at);
        state.peers().get(&self.name).filter(|peer| key(peer) == key(&self.peer.borrow()))
    }

    /// Stores the peer's current record. Returns `false` if the peering was removed.
    pub(super) fn update(&self, state: &State) -> bool {
        let Some(peer) = self.peer_in(state) else { return false };
        if *self.peer.borrow() != *peer {
            self.peer.send_replace(Arc::clone(peer));
        }
        true
    }

    /// Completes when the peer's profile no longer lists the holder of `certificate`.
    pub(super) async fn until_revoked(&self, certificate: &PeerCertificate, now: impl Fn() -> Timestamp) {
        let mut peer = self.peer.subscribe();
        let _ = peer.wait_for(|peer| !certificate.is_manager_of(&peer.profile, now())).await;
    }

    /// Queues a profile that an authenticated manager of the peer has sent, if it is newer than the
    /// stored one.
    pub(super) fn receive_profile(&self, profile: Profile, sender: &PeerCertificate) -> Result<(), String> {
        profile.check()?;
        if profile.supersedes(&self.profile()) {
            self.pending.send_if_modified(|pending| {
                let is_newer = pending.as_ref().is_none_or(|(pending, _)| profile.version > pending.version);
                if is_newer {
                    *pending = Some((Arc::new(profile), sender.clone()));
                }
                is_newer
            });
        }
        Ok(())
    }

    pub(super) fn status(&self, import: Option<&Import>) -> PeerStatus {
        let services = || import.into_iter().flat_map(|import| &import.services);
        PeerStatus {
            name: self.name.clone(),
            is_alive: import.is_some_and(|import| import.is_alive),
            contact: self.contact.lock().clone(),
            imported_services: services().map(|(name, _)| name.clone()).collect(),
            imported_instances: services().map(|(_, entries)| entries.len()).sum(),
            forwarded_requests: self.forwarded.load(Ordering::Relaxed),
            served_requests: self.served.load(Ordering::Relaxed),
        }
    }
}

impl Peering {
    /// Marks the peer as unreachable whenever its heartbeats stop.
    pub(super) async fn detect_silence(self, link: Arc<Link>) {
        let mut heard_at = link.heard_at.subscribe();
        loop {
            let deadline = *heard_at.borrow_and_update() + self.0.time_scale.of(SILENCE);
            if tokio::time::timeout_at(deadline, heard_at.changed()).await.is_err() {
                self.update_import(&link, |import| import.is_alive = false);
                let _ = heard_at.changed().await;
            }
        }
    }

    /// Commits the profiles that the peer sends. A profile is kept until it is committed, because
    /// the manager that sent it may be the last one that the stored profile lists.
    pub(super) async fn commit_profiles(self, link: Arc<Link>) {
        let mut pending = link.pending.subscribe();
        let mut writes = RateLimiter::new(PROFILE_WINDOW, (usize::MAX, PROFILE_WRITES_MAX));
        loop {
            let next = pending.wait_for(Option::is_some).await.ok().and_then(|it| it.clone());
            let Some((profile, sender)) = next else { return };
            // A new token may have revoked the sender while its profile was waiting.
            let stored = link.peer_in(&self.0.raft.state()).map(|peer| Arc::clone(&peer.profile));
            let outdated =
                stored.filter(|it| profile.supersedes(it) && sender.is_manager_of(it, (self.0.clock)()));
            let is_done = match outdated {
                Some(previous) => {
                    writes.allows((), Instant::now()) && self.commit_profile(&link, previous, profile).await
                }
                None => {
                    link.pending.send_if_modified(|pending| pending.take_if(|it| it.0 == profile).is_some());
                    true
                }
            };
            tokio::time::sleep(if is_done { PROFILE_PAUSE } else { PROFILE_PAUSE * 10 }).await;
        }
    }

    async fn commit_profile(&self, link: &Link, previous: Arc<Profile>, profile: Arc<Profile>) -> bool {
        let result = self.commit(PeerWrite::Profile { previous, profile }).await;
        match &result {
            Ok(()) => tracing::info!(peer = link.name, "updated the managers and roots of a peer"),
            Err(error) => tracing::debug!(peer = link.name, %error, "failed to update a peer; retrying"),
        }
        result.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use shoal_model::ClusterId;
    use shoal_state::store::{Command, Write};

    use super::*;

    fn peered_with(cluster: u128) -> State {
        let cluster_id = ClusterId::from_u128(cluster);
        let profile = Arc::new(Profile { cluster_id, version: 1, roots: Vec::new(), managers: Vec::new() });
        let write = Write::Peer(Box::new(PeerWrite::Add { name: "west".into(), profile, exports: None }));
        let mut state = State::default();
        state.apply(1, 1, Command { writes: vec![write], ..Command::default() }).unwrap();
        state
    }

    #[tokio::test]
    async fn link_does_not_belong_to_a_later_peer_with_the_same_name() {
        let link = Link::new(Arc::clone(peered_with(1).peers().get("west").unwrap()), Scope::new());
        assert!(link.peer_in(&peered_with(1)).is_some());
        assert!(link.peer_in(&peered_with(2)).is_none());
    }

    #[tokio::test]
    async fn one_token_cannot_take_all_forwarding_slots() {
        let link = Link::new(Arc::clone(peered_with(1).peers().get("west").unwrap()), Scope::new());
        let take = |name: &str| link.forwards.take(Principal::Token(name.into()));
        let held: Vec<_> = std::iter::from_fn(|| take("greedy")).collect();
        assert!(take("other").is_some(), "{} slots are taken", held.len());
    }
}
