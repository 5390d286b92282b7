//! Starts and stops a node's cluster membership: its gossip, session, tasks and routing.

use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use shoal_agent::node_lifecycle::DesiredMembership;
use shoal_faults::{Bug, is_injected};
use shoal_net::Peer;
use shoal_net::pki::identity::Credentials;
use shoal_wire::Kind;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::member_wiring::Wiring;
use super::relocation::Location;
use super::{Member, Node};
use crate::api::{ApiError, LocalState};
use crate::discovery::AgentInfo;
use crate::dispatcher::ClusterUpdate;
use crate::files::Saved;
use crate::task_runner::{RedbTaskStore, TaskStore};

/// Timeout for notifying the managers that this node is stopping.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_millis(300);
/// Maximum number of removed volumes that wait for a session.
const REMOVED_VOLUMES_MAX: usize = 1024;

impl Node {
    pub(super) fn open_tasks(&self) -> std::io::Result<Arc<dyn TaskStore>> {
        match &self.0.storage.tasks {
            Some(store) => Ok(store.clone()),
            None => Ok(Arc::new(RedbTaskStore::open(&self.0.data.tasks())?)),
        }
    }

    pub(super) async fn start_member(
        &self,
        location: Location,
        credentials: Arc<Credentials>,
        saved: Saved,
        tasks: Arc<dyn TaskStore>,
    ) -> Result<Arc<Member>, ApiError> {
        self.0.endpoint.set_gossip_muted(location.moved_from().is_some());
        let member = Member::start(self, credentials, saved, location.current.advertised, tasks).await?;
        self.track_address(&member, location);
        *self.0.member.lock() = Some(member.clone());
        self.0.routed_member.set(Some(&member));
        self.set_status(LocalState::Active, "");
        Ok(member)
    }
}

impl Member {
    async fn start(
        node: &Node,
        credentials: Arc<Credentials>,
        saved: Saved,
        addr: SocketAddr,
        store: Arc<dyn TaskStore>,
    ) -> Result<Arc<Self>, ApiError> {
        let wiring = Wiring::connect(&node.0, credentials, saved, addr).await?;
        let (data_plane, runtime) = wiring.start_runtime(store).await?;
        let ((stop, stopped), (updates_tx, updates)) = (watch::channel(false), mpsc::channel(16));
        let (removed_volumes, removals) = mpsc::channel(REMOVED_VOLUMES_MAX);
        let agent = wiring.start_agent(&data_plane, &runtime, updates_tx, removals, stopped);
        let components = wiring.start_components(&data_plane, &runtime, &agent);
        let renewal = wiring.start_renewal(&agent);
        let Wiring { stored, addresses, membership, role, scope, .. } = wiring;
        let member = Arc::new(Self {
            node: node.clone(),
            instance: node.random(|rng| rng.next_u64()),
            started_at: Instant::now(),
            addr,
            stored,
            renewal,
            addresses,
            membership,
            agent,
            data_plane,
            runtime,
            components,
            removed_volumes,
            fence: Mutex::default(),
            role,
            lifecycle_inputs: Arc::default(),
            stop,
            scope,
        });
        member.scope.spawn(Self::watch_updates(Arc::downgrade(&member), updates));
        Ok(member)
    }

    async fn watch_updates(member: Weak<Self>, mut updates: mpsc::Receiver<ClusterUpdate>) {
        while let Some(update) = updates.recv().await {
            let Some(member) = member.upgrade() else { return };
            match update {
                ClusterUpdate::Removed => {
                    member.lifecycle_inputs.set(DesiredMembership::Nothing);
                    return;
                }
                ClusterUpdate::Duplicate(original) => return member.reject_as_duplicate(original),
                ClusterUpdate::Checkpoint(checkpoint) => {
                    member.components.recovery.checkpoints.keep(checkpoint)
                }
                ClusterUpdate::Renew => member.renewal.requested.notify_one(),
                ClusterUpdate::Member { role, removed } => {
                    member.node.0.endpoint.set_banned(removed.into_iter().collect());
                    member.stored.save_managers(member.addresses.managers()).await;
                    member.lifecycle_inputs.set(DesiredMembership::Member(role));
                }
            }
        }
    }

    /// Notifies the managers that the daemon is stopping while its containers keep running. The
    /// node then gets a grace period before its tasks are replaced.
    pub(super) async fn announce_stop(&self) {
        let (endpoint, me) = (&self.node.0.endpoint, self.node_id());
        let within = self.node.0.time_scale.of(ANNOUNCE_TIMEOUT);
        let managers = self.addresses.managers().into_iter().map(|manager| manager.node_id);
        let peers = managers.filter(|manager| *manager != me).filter_map(|manager| {
            Some(Peer { node_id: Some(manager), addr: self.addresses.addr_of(manager)? })
        });
        let announce = |peer: Peer| async move {
            if let Err(error) = endpoint.call(&peer, Kind::Stopping, &(), within).await {
                tracing::debug!(%error, manager = ?peer.node_id, "failed to notify manager of shutdown");
            }
        };
        futures_util::future::join_all(peers.map(announce)).await;
    }

    /// Stops everything except the containers.
    pub(super) async fn stop(&self) {
        // Close the mesh first, because in-flight requests need the tasks and routes that the
        // session provides.
        if let Some(mesh) = &self.data_plane.mesh {
            mesh.close().await;
        }
        let _ = self.stop.send(true);
        let role = self.take_role();
        // Give the session time to notify the leader while the endpoint is still open.
        tokio::time::sleep(Duration::from_millis(20)).await;
        if let Some(role) = role {
            role.stop().await;
        }
        self.membership.shutdown().await;
        if let Some(mesh) = &self.data_plane.mesh {
            mesh.stop();
        }
        self.runtime.runner.shutdown().await;
        if let Some(routing) = &self.data_plane.routing {
            routing.flush().await;
        }
        if let Some(ingress) = &self.data_plane.ingress {
            ingress.flush().await;
        }
        if !is_injected(Bug::AsyncTasksLeaked) {
            self.scope.abort();
        }
        self.node.0.agent_info.send_replace(AgentInfo::default());
    }
}
