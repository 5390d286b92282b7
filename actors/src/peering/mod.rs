//! Peering with other datacenters. Every manager dials one manager of each peer, and serves the
//! connections that the peers' managers dial.

mod client;
mod link;
mod server;
mod tokens;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use shoal_model::BoxFuture;
use shoal_model::time_scale::TimeScale;
use shoal_net::Endpoint;
use shoal_net::limits::{LogLimit, RateLimiter};
use shoal_net::runtime::task_scope::Scope;
use shoal_raft::RaftHandle;
use shoal_state::catalog::CatalogWrite;
use shoal_state::discovery::{self, Operation, RequestError, Response};
use shoal_state::peering::{Import, Imports, Peer, Profile};
use shoal_state::store::{Command, State, Write};
use shoal_wire::v1::PeerHeartbeat;
use tokio::sync::watch;

use self::link::Link;
pub use self::link::{Contact, PeerStatus};
use crate::clock::Clock;

/// Minimum interval between two inspections of the state, which may change thousands of times per
/// second.
const SYNC_INTERVAL: Duration = Duration::from_millis(50);
/// Minimum interval between two writes that raise the indexes of failed-over services, and the
/// maximum number of services in one. They limit the Raft writes that peers can cause.
const RAISE_INTERVAL: Duration = Duration::from_secs(1);
const RAISED_SERVICES_MAX: usize = 1024;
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
    /// The failed-over services whose imports have changed since their indexes were last raised.
    changed_services: watch::Sender<BTreeSet<String>>,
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
            changed_services: watch::Sender::default(),
            redeems: Mutex::new(RateLimiter::new(REDEEM_WINDOW, REDEEMS_MAX)),
            rejected: AtomicU64::new(0),
            rejection_log: LogLimit::default(),
        }));
        scope.spawn(peering.clone().follow_state(scope.clone()));
        scope.spawn(peering.clone().raise_indexes());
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
                self.update_import(link, |import| *import = Import::default());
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
        let mut changed = None;
        self.0.imports.send_if_modified(|imports| {
            let Some(known) = imports.get(&link.name) else { return false };
            let mut import = known.clone();
            change(&mut import);
            if import.is_alive != known.is_alive {
                tracing::info!(peer = link.name, is_alive = import.is_alive, "peer liveness changed");
            }
            let is_changed = import != *known;
            if is_changed {
                changed = Arc::make_mut(imports).insert(link.name.clone(), import.clone()).zip(Some(import));
            }
            is_changed
        });
        let Some((old, new)) = changed else { return };
        let services = discovery::affected_failovers(&self.0.raft.state(), &link.name, &old, &new);
        if !services.is_empty() {
            self.0.changed_services.send_modify(|all| all.extend(services));
        }
    }

    /// Raises the indexes of the failed-over services whose imports have changed, which wakes their
    /// blocking queries. Every manager does so, because each receives the imports at a different
    /// time. If only the leader did, a follower could return old instances with the last index.
    async fn raise_indexes(self) {
        let mut changed = self.0.changed_services.subscribe();
        while changed.wait_for(|all| !all.is_empty()).await.is_ok() {
            let mut services = Vec::new();
            self.0.changed_services.send_modify(|all| {
                services.extend(std::iter::from_fn(|| all.pop_first()).take(RAISED_SERVICES_MAX));
            });
            let writes = vec![Write::Catalog(CatalogWrite::RaiseIndexes(services.clone()))];
            let command = Command { at: (self.0.clock)(), writes, ..Command::default() };
            if let Err(error) = self.0.raft.propose(command).await {
                tracing::debug!(%error, "failed to raise the indexes of failed-over services; retrying");
                self.0.changed_services.send_modify(|all| all.extend(services));
            }
            tokio::time::sleep(RAISE_INTERVAL).await;
        }
    }

    fn heartbeat(&self) -> Option<PeerHeartbeat> {
        let has_leader = self.0.raft.leadership().borrow().leader.is_some();
        Some(PeerHeartbeat { profile: self.0.profile.borrow().clone()?, has_leader })
    }
}
