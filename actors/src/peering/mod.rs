//! Peering with other datacenters. Every manager dials one manager of each peer, and serves the
//! connections that the peers' managers dial.

mod client;
mod link;
mod server;
mod tokens;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use shoal_core::discovery::{Operation, RequestError, Response};
use shoal_core::peering::{Import, Imports, Peer, Profile};
use shoal_core::store::State;
use shoal_core::task::BoxFuture;
use shoal_core::time_scale::TimeScale;
use shoal_net::Endpoint;
use shoal_net::limits::{LogLimit, RateLimiter};
use shoal_net::runtime::task_scope::Scope;
use shoal_raft::RaftHandle;
use shoal_wire::v1::PeerHeartbeat;
use tokio::sync::watch;

use self::link::Link;
pub use self::link::{Contact, PeerStatus};
use crate::clock::Clock;

/// Minimum interval between two inspections of the state, which may change thousands of times per
/// second.
const SYNC_INTERVAL: Duration = Duration::from_millis(50);
/// Window and limits, as (total, per host), for attempts to redeem a token. Each attempt costs a
/// request to the leader.
const REDEEM_WINDOW: Duration = Duration::from_secs(10);
const REDEEMS_MAX: (usize, usize) = (200, 20);

/// Evaluates an operation with the grants of the named peer.
pub(crate) type Evaluate =
    Arc<dyn Fn(String, Operation) -> BoxFuture<'static, Result<Response, RequestError>> + Send + Sync>;

/// A manager's connections with the peer datacenters. Cheap to clone.
#[derive(Clone)]
pub struct Peering(Arc<Shared>);

struct Shared {
    raft: RaftHandle,
    endpoint: Endpoint,
    clock: Clock,
    time_scale: TimeScale,
    /// This cluster's profile. Receivers are notified only when its roots or managers change.
    profile: watch::Sender<Option<Profile>>,
    links: watch::Sender<BTreeMap<String, Arc<Link>>>,
    imports: watch::Sender<Arc<Imports>>,
    redeems: Mutex<RateLimiter<IpAddr>>,
    rejected: AtomicU64,
    rejection_log: LogLimit,
}

impl Peering {
    /// Starts following the peers in the state. All tasks end with `scope`.
    pub(crate) fn start(
        raft: RaftHandle,
        endpoint: Endpoint,
        clock: Clock,
        time_scale: TimeScale,
        scope: &Scope,
    ) -> Self {
        let peering = Self(Arc::new(Shared {
            raft,
            endpoint,
            clock,
            time_scale,
            profile: watch::Sender::default(),
            links: watch::Sender::default(),
            imports: watch::Sender::default(),
            redeems: Mutex::new(RateLimiter::new(REDEEM_WINDOW, REDEEMS_MAX)),
            rejected: AtomicU64::new(0),
            rejection_log: LogLimit::default(),
        }));
        scope.spawn(peering.clone().follow_state(scope.clone()));
        peering
    }

    /// Subscribes to the services that the peers export, and to the peers' liveness.
    #[must_use]
    pub fn imports(&self) -> watch::Receiver<Arc<Imports>> {
        self.0.imports.subscribe()
    }

    /// Returns this manager's view of each peer, ordered by name.
    #[must_use]
    pub fn statuses(&self) -> Vec<PeerStatus> {
        let imports = Arc::clone(&self.0.imports.borrow());
        self.0.links.borrow().iter().map(|(name, link)| link.status(imports.get(name))).collect()
    }

    /// Returns the number of callers that failed to authenticate or to redeem a token.
    #[must_use]
    pub fn rejected_callers(&self) -> u64 {
        self.0.rejected.load(Ordering::Relaxed)
    }

    async fn follow_state(self, scope: Scope) {
        let mut applied = self.0.raft.applied();
        loop {
            applied.borrow_and_update();
            let state = self.0.raft.state();
            if !state.peers().is_empty() || !self.0.links.borrow().is_empty() {
                self.update_profile(&state);
                self.update_links(&state, &scope);
            }
            drop(state);
            tokio::time::sleep(SYNC_INTERVAL).await;
            if applied.changed().await.is_err() {
                return;
            }
        }
    }

    fn update_profile(&self, state: &State) {
        let Some(profile) = Profile::of(state) else { return };
        self.0.profile.send_if_modified(|known| {
            let is_changed = known.as_ref().is_none_or(|known| known.differs_from(&profile));
            *known = Some(profile);
            is_changed
        });
    }

    fn update_links(&self, state: &State, scope: &Scope) {
        let mut links = self.0.links.borrow().clone();
        links.retain(|name, link| {
            let is_kept = link.update(state);
            if !is_kept {
                tracing::info!(peer = name, "peer removed");
                link.scope.abort();
                self.0.imports.send_modify(|imports| drop(Arc::make_mut(imports).remove(name)));
            }
            is_kept
        });
        for peer in state.peers().iter() {
            links.entry(peer.name.clone()).or_insert_with(|| self.start_link(peer, scope));
        }
        self.0.links.send_replace(links);
    }

    fn start_link(&self, peer: &Arc<Peer>, scope: &Scope) -> Arc<Link> {
        let link = Arc::new(Link::new(Arc::clone(peer), scope.child()));
        let add =
            |imports: &mut Arc<Imports>| Arc::make_mut(imports).insert(peer.name.clone(), Import::default());
        self.0.imports.send_modify(|imports| drop(add(imports)));
        link.scope.spawn(self.clone().stay_connected(Arc::clone(&link)));
        link.scope.spawn(self.clone().detect_silence(Arc::clone(&link)));
        link.scope.spawn(self.clone().commit_profiles(Arc::clone(&link)));
        link
    }

    /// Changes the import of a peer, unless the peer was removed.
    fn update_import(&self, link: &Link, change: impl FnOnce(&mut Import)) {
        self.0.imports.send_if_modified(|imports| {
            let Some(known) = imports.get(&link.name) else { return false };
            let mut import = known.clone();
            change(&mut import);
            if import.is_alive != known.is_alive {
                tracing::info!(peer = link.name, is_alive = import.is_alive, "peer liveness changed");
            }
            let is_changed = import != *known;
            if is_changed {
                Arc::make_mut(imports).insert(link.name.clone(), import);
            }
            is_changed
        });
    }

    fn heartbeat(&self) -> Option<PeerHeartbeat> {
        let has_leader = self.0.raft.leadership().borrow().leader.is_some();
        Some(PeerHeartbeat { profile: self.0.profile.borrow().clone()?, has_leader })
    }
}
