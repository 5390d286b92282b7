//! Keeps a host with a copy of another node's data directory out of the cluster.
//!
//! A clone looks like a node whose address has changed. Such a node first checks whether its own
//! identity still responds at the old address. It then stays out of gossip until the move is
//! confirmed, so that no peer sends it Raft messages or traffic meant for the original.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use shoal_model::node_address::MoveEvidence;
use shoal_model::{Backoff, NodeId};
use shoal_net::pki::identity::Credentials;
use shoal_net::{Endpoint, Peer};
use shoal_wire::Kind;
use shoal_wire::v1::Instance;
use tokio::time::sleep;

use super::address::is_local;
use super::relocation::Location;
use super::{Member, Node, internal};
use crate::api::{ApiError, LocalState};
use crate::files::Saved;
use crate::task_runner::TaskStore;

const CALL_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(4));
/// Maximum number of peers contacted per round.
const PEERS_MAX: usize = 16;

pub(super) async fn instance_at(endpoint: &Endpoint, node: NodeId, addr: SocketAddr) -> Option<Instance> {
    let peer = Peer { node_id: Some(node), addr };
    endpoint.call(&peer, Kind::Instance, &(), CALL_TIMEOUT).await.ok()?.decode().ok()
}

/// Selects the peers for a round, rotating through all of them.
fn batch(peers: &BTreeMap<NodeId, SocketAddr>, round: usize) -> Vec<(NodeId, SocketAddr)> {
    let first = round.wrapping_mul(PEERS_MAX) % peers.len().max(1);
    peers.iter().cycle().skip(first).take(peers.len().min(PEERS_MAX)).map(|(id, addr)| (*id, *addr)).collect()
}

impl Node {
    /// Returns whether another daemon with this identity responds at `addr`. Must be called before
    /// this daemon accepts connections.
    pub(super) async fn is_running_at(&self, credentials: &Arc<Credentials>, addr: SocketAddr) -> bool {
        self.0.endpoint.set_client_credentials(credentials.clone());
        let found = instance_at(&self.0.endpoint, credentials.identity().node_id, addr).await;
        self.0.endpoint.set_credentials(None);
        found.is_some()
    }

    /// Disables this node, which is a clone, until it leaves the cluster. The error is stored on
    /// disk, so that the clone cannot take over the identity later while the original node is
    /// restarting.
    pub(super) async fn disable_duplicate(
        &self,
        id: NodeId,
        original: SocketAddr,
        saved: Saved,
        tasks: Arc<dyn TaskStore>,
    ) -> Result<(), ApiError> {
        let error = format!(
            "duplicate node ID: node {id} is already running at {original}, and this host has a copy \
             of its data directory. Run \"docker swarm leave --force\" on this host, then join again"
        );
        tracing::error!("{error}");
        self.set_status(LocalState::Error, &error);
        // Remove the tasks only if the original node runs on another host. If both run on the same
        // host, the containers with this node ID belong to the original.
        if !is_local(original.ip()) {
            self.set_expelled(true).await;

            let node = self.clone();
            self.spawn_on_actor_thread(async move {
                let _guard = node.0.lifecycle.lock().await;
                node.expel(id, tasks).await;
            });
        }
        self.0.data.save(&Saved { error: Some(error), ..saved }).await.map_err(internal)
    }
}

impl Member {
    pub(super) fn instance(&self) -> Instance {
        Instance { id: self.instance, has_session: self.agent.status.borrow().leader.is_some() }
    }

    /// Stops this member because the same node is running at `original`.
    pub(super) fn reject_as_duplicate(self: Arc<Self>, original: SocketAddr) {
        self.node.clone().spawn_on_actor_thread(async move {
            let node = &self.node;
            let _guard = node.0.lifecycle.lock().await;
            if self.is_stopped() {
                return;
            }
            node.take_member();
            node.0.endpoint.set_credentials(None);
            self.stop().await;
            let saved = self.stored.saved.lock().clone();
            if let Err(error) =
                node.disable_duplicate(self.node_id(), original, saved, self.runtime.store.clone()).await
            {
                tracing::error!(%error, "failed to record the duplicate node ID");
            }
        });
    }

    /// Confirms a new address, stores it, and announces it to nodes that have lost contact.
    pub(super) async fn publish_address(member: Weak<Self>, location: Location) {
        let mut unconfirmed = location.moved_from();
        let (mut is_saved, mut backoff) = (false, RETRY);
        for round in 0..usize::MAX {
            let Some(member) = member.upgrade() else { return };
            let endpoint = member.node.endpoint();
            if let Some(old) = unconfirmed {
                // Contact peers before checking the old address. Their responses show that the
                // network works, so silence at the old address is not caused by a local outage.
                let evidence = member.move_evidence(round).await;
                let found = instance_at(endpoint, member.node_id(), old).await;
                if found.is_some_and(|found| found.id != member.instance) {
                    return member.reject_as_duplicate(old);
                }
                if evidence.confirms_move() {
                    tracing::info!(from = %old, to = %member.addr(), "new node address confirmed");
                    endpoint.set_gossip_muted(false);
                    unconfirmed = None;
                }
            }
            if unconfirmed.is_none() {
                is_saved = is_saved || member.node.0.data.save_address(&location.current).await.is_ok();
                if location.moved_from().is_some() {
                    member.contact_lost_peers(round);
                } else if is_saved {
                    return;
                }
            }
            drop(member);
            sleep(backoff.next_delay()).await;
        }
    }

    /// Returns the addresses of the other managers. If this node is a manager, the workers'
    /// addresses are included too.
    fn known_peers(&self) -> BTreeMap<NodeId, SocketAddr> {
        let state = self.manager().map(|manager| manager.raft.state());
        let nodes = state.iter().flat_map(|state| state.nodes());
        let nodes = nodes.filter_map(|node| Some((node.id, node.description.as_ref()?.addr.parse().ok()?)));
        nodes.chain(self.addresses.candidates()).filter(|(id, _)| *id != self.node_id()).collect()
    }

    async fn move_evidence(&self, round: usize) -> MoveEvidence {
        let leader = self.agent.status.borrow().leader;
        let is_leader = leader == Some(self.node_id());
        let peers = batch(&self.known_peers(), round);
        let calls = peers.iter().map(|(id, addr)| instance_at(self.node.endpoint(), *id, *addr));
        let results = peers.iter().zip(join_all(calls).await);
        let managers = self.addresses.managers();
        let (of_managers, of_workers): (Vec<_>, Vec<_>) = results
            .filter_map(|((id, _), instance)| Some((*id, instance?)))
            .partition(|(id, _)| managers.iter().any(|manager| manager.node_id == *id));
        // Prefer the managers' responses, so that a worker cannot keep managers from reconnecting.
        let responses = if of_managers.is_empty() { of_workers } else { of_managers };
        MoveEvidence {
            is_accepted: leader.is_some() && !is_leader,
            is_leader,
            peers: peers.len(),
            responses: responses.len(),
            responses_with_session: responses.iter().filter(|(_, peer)| peer.has_session).count(),
        }
    }

    /// Gossips with nodes that may only know this manager's old address.
    fn contact_lost_peers(&self, round: usize) {
        let Some(manager) = self.manager() else { return };
        let (state, mut peers) = (manager.raft.state(), self.known_peers());
        let view = self.membership.view();
        let has_gossiped = view.iter().any(|member| member.node_id != self.node_id());
        if has_gossiped && self.instance().has_session {
            peers.retain(|id, _| state.node(*id).is_some_and(|node| !node.status.is_connected()));
        }
        batch(&peers, round).into_iter().for_each(|(_, addr)| self.membership.contact(addr));
    }
}
