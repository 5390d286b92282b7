//! Keeps a node's copy of the feed up to date. The last copy stays in use while no manager is
//! reachable.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use shoal_agent::feed::View;
use shoal_model::time_scale::TimeScale;
use shoal_model::{Backoff, NodeId};
use shoal_net::{Endpoint, Peer};
use shoal_wire::Kind;
use shoal_wire::v1::{FeedRequest, FeedUpdate};
use tokio::sync::watch;

use super::cache::Received;
use super::{CatalogCache, Checks};
use crate::agent_status::AgentStatus;
use crate::discovery::{AgentInfo, ApiNetwork};
use crate::mesh::Mesh;
use crate::peer_addresses::PeerAddresses;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Initial and maximum delay between two attempts to open the feed.
const RETRY: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(4));

/// The receiving end of the feed.
pub(crate) struct Follower {
    pub(crate) node: NodeId,
    pub(crate) address: IpAddr,
    pub(crate) endpoint: Endpoint,
    pub(crate) addresses: PeerAddresses,
    pub(crate) session: watch::Receiver<AgentStatus>,
    pub(crate) time_scale: TimeScale,
    pub(crate) mesh: Option<Arc<dyn Mesh>>,
    pub(crate) checks: Arc<Checks>,
    pub(crate) info: watch::Sender<AgentInfo>,
}

/// The newest view that the node has.
type Newest = watch::Sender<Option<Received>>;

impl Follower {
    /// Serves the cached view, if there is one, and then follows the feed until it is cancelled.
    pub(crate) async fn run(self, cache: CatalogCache) {
        let cached = cache.load().await;
        let saved = cached.clone().unwrap_or_default().0;
        self.install(&saved);
        let (newest, received) = watch::channel(cached);
        tokio::join!(biased; self.follow_managers(&newest), cache.run_writer(received, saved), self.follow_namespace());
    }

    async fn follow_namespace(&self) {
        let Some(mut namespace) = self.mesh.as_ref().map(|mesh| mesh.namespace()) else { return };
        loop {
            let overlay = namespace.borrow_and_update().clone();
            self.info.send_if_modified(|info| std::mem::replace(&mut info.overlay, overlay) != info.overlay);
            if namespace.changed().await.is_err() {
                return;
            }
        }
    }

    /// Follows the leader of the node's session, or any manager while there is no session. The
    /// session detects a failed leader, so the feed needs no heartbeats.
    async fn follow_managers(&self, newest: &Newest) {
        let (mut session, mut backoff) = (self.session.clone(), RETRY.scaled(self.time_scale));
        // A session usually opens at once, which makes connections to other managers unnecessary.
        let _ =
            tokio::time::timeout(2 * backoff.min_delay(), session.wait_for(|it| it.leader.is_some())).await;
        for attempt in 0usize.. {
            let AgentStatus { leader, sessions, .. } = *session.borrow();
            let known = newest.borrow().as_ref().map(|(view, index)| (view.datacenter().is_some(), *index));
            // Only a leader can turn the API on.
            let is_needed = leader.is_some() || known.is_none_or(|(is_enabled, _)| is_enabled);
            // The leader's index can be lower after the cluster was restored from a backup.
            let min_index = known.filter(|_| leader.is_none()).map_or(0, |(_, index)| index);
            let delay = backoff.next_delay();
            let follow = async {
                if let Some(manager) = self.choose_manager(leader, attempt).filter(|_| is_needed)
                    && let Err(error) = self.follow(manager, min_index, newest).await
                {
                    tracing::debug!(error, manager = %manager.0, "failed to follow the catalog");
                }
                tokio::time::sleep(delay).await;
            };
            // A lost session also ends the stream, because its manager has probably failed.
            let has_changed = |it: &AgentStatus| (it.leader, it.sessions) != (leader, sessions);
            tokio::select! {
                biased;
                Ok(_) = async { session.wait_for(has_changed).await.map(drop) } => backoff.reset(),
                () = Box::pin(follow) => {}
            }
        }
    }

    fn choose_manager(&self, leader: Option<NodeId>, attempt: usize) -> Option<(NodeId, SocketAddr)> {
        let mut managers = self.addresses.candidates();
        managers.retain(|(id, _)| leader.is_none_or(|leader| leader == *id));
        let connected = leader.and_then(|id| Some((id, self.addresses.proven_addr(id)?)));
        let connected = connected.filter(|_| !managers.is_empty());
        connected.or_else(|| managers.get(attempt.checked_rem(managers.len())?).copied())
    }

    async fn follow(
        &self,
        (manager, addr): (NodeId, SocketAddr),
        min_index: u64,
        newest: &Newest,
    ) -> Result<(), String> {
        let request = FeedRequest { min_index };
        let (peer, timeout) = (Peer { node_id: Some(manager), addr }, self.time_scale.of(CONNECT_TIMEOUT));
        let opened = self.endpoint.open(&peer, Kind::Feed, &request, timeout).await;
        let (_tx, mut rx) = opened.map_err(|error| error.to_string())?;
        let mut view = View::default();
        while let Some(frame) = rx.recv().await.map_err(|error| error.to_string())? {
            let update: FeedUpdate = frame.decode().map_err(|error| error.to_string())?;
            let completes = update.completes;
            view.apply(update);
            if let Some(index) = completes {
                newest.send_replace(Some((view.clone(), index)));
                self.install(&view);
            }
        }
        Ok(())
    }

    fn install(&self, view: &View) {
        if let Some(mesh) = &self.mesh {
            mesh.set_catalog(view);
        }
        self.checks.set(view.checks(self.node), |check| view.workload_of(check));
        let networks = view.networks().flat_map(|(id, network)| {
            let at = move |&gateway| ApiNetwork { id, gateway, host_name: network.host_name.clone() };
            network.gateways.iter().map(at)
        });
        self.info.send_if_modified(|info| {
            let new = AgentInfo {
                is_enabled: view.datacenter().is_some(),
                datacenter: view.datacenter().unwrap_or_default().to_owned(),
                node_name: view.member_name(self.node).unwrap_or_default().to_owned(),
                node_id: self.node,
                address: Some(self.address),
                is_manager: info.is_manager,
                networks: networks.collect(),
                overlay: info.overlay.clone(),
            };
            std::mem::replace(info, new) != *info
        });
    }
}
