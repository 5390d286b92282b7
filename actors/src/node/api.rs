//! Implements `NodeApi`, the interface between the HTTP API and the node.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use shoal_agent::attach::AttachRequest;
use shoal_agent::doctor::NodeReport;
use shoal_agent::logs::LogQuery;
use shoal_agent::metrics::{Plot, Point};
use shoal_agent::metrics_cache::MetricsCache;
use shoal_agent::traffic::TrafficQuery;
use shoal_control::volume_protection::{BackupRun, PreflightPlan, Swap};
use shoal_model::grants::Grants;
use shoal_model::labels::Labels;
use shoal_model::version::ShoalVersion;
use shoal_model::{
    Attachment, AttachmentId, BoxFuture, ClusterContainer, ClusterVolume, CreateRequest, EngineImage,
    FoundCopy, ImageUser, Network, NetworkId, NodeId, ServiceId, UnlockKey,
};
use shoal_net::mesh::MeshStats;
use shoal_net::pki::peer::PeerToken;
use shoal_net::transport::Window;
use shoal_state::backup::{BackupKey, BackupName};
use shoal_state::notifications::Target;
use shoal_state::protection::{Destination, Restore};
use shoal_state::storage::{DataReader, DataWriter, PathOutcome, VolumeError, VolumeRemoval, VolumeStore};
use shoal_state::store::{Command, State};

use super::relocation::resolve_all;
use super::{Node, propose_error};
use crate::api::{
    ApiError, BackupApi, ContainerApi, CreateError, CreatedContainer, EngineApi, EventStream, Freshness,
    InitOptions, JoinOptions, Local, MonitoringApi, NodeApi, PeeringApi, UploadStore,
};
use crate::backup::{Backup, BackupFile, BackupStatus, FileStream};
use crate::doctor::Doctor;
use crate::engine::{EngineConnection, ForwardRequest};
use crate::leader::autoscaler::{self, Destinations};
use crate::logs::LogResults;
use crate::peering::PeerStatus;
use crate::repository::{PathRestore, Repository};
use crate::traffic::NodeTraffic;

const READ_FRESH_TIMEOUT: Duration = Duration::from_secs(2);

const OUTDATED: &str = "the managers' certificates are signed by an unknown CA: the swarm's CA was rotated after this \
     node was removed; run \"docker swarm leave\", then join again with a token";

fn no_restic() -> ApiError {
    ApiError::Conflict("this node cannot run restic".into())
}

impl NodeApi for Node {
    fn local(&self) -> Local {
        let (state, error) = self.0.status.lock().clone();
        let error = self.0.resumption.waits_for().unwrap_or(error);
        let Some(member) = self.member() else { return Local { state, error, ..Local::default() } };
        let identity = member.identity();
        let error = if error.is_empty() && member.is_outdated() { OUTDATED.to_owned() } else { error };
        Local {
            state,
            error,
            node_id: Some(identity.node_id),
            cluster_id: Some(identity.cluster_id),
            is_manager: member.manager().is_some(),
            addr: Some(member.addr()),
            managers: member.addresses.managers().into_iter().map(|m| (m.node_id, m.addr)).collect(),
            description: Some(member.description()),
        }
    }

    fn init(&self, options: InitOptions) -> BoxFuture<'_, Result<NodeId, ApiError>> {
        Box::pin(async move {
            let node = self.clone();
            self.on_actor_thread(async move { node.init_inner(options).await }).await
        })
    }

    fn join(&self, options: JoinOptions) -> BoxFuture<'_, Result<NodeId, ApiError>> {
        Box::pin(async move {
            let node = self.clone();
            self.on_actor_thread(async move { node.join_inner(options).await }).await
        })
    }

    fn leave(&self, force: bool) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move {
            let node = self.clone();
            self.on_actor_thread(async move { node.leave_inner(force).await }).await
        })
    }

    fn unlock(&self, key: UnlockKey) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move {
            let node = self.clone();
            self.on_actor_thread(async move { node.unlock_inner(key).await }).await
        })
    }

    fn set_unlock_key_unread(&self, is_unread: bool) {
        if let Some(member) = self.member() {
            member.stored.lock.set_key_unread(is_unread);
        }
    }

    fn set_managers(
        &self,
        remotes: Vec<String>,
    ) -> BoxFuture<'_, Result<Vec<(NodeId, SocketAddr)>, ApiError>> {
        Box::pin(async move {
            let (node, addrs) = (self.clone(), resolve_all(remotes).await?);
            self.0.resumption.check_disk_space()?;
            self.on_actor_thread(async move {
                let _guard = node.0.lifecycle.lock().await;
                node.require_member()?.set_manager_addresses(&addrs).await
            })
            .await
        })
    }

    fn state(&self) -> Result<State, ApiError> {
        Ok(self.require_manager()?.raft.state())
    }

    fn read(&self) -> BoxFuture<'_, Result<(State, Freshness), ApiError>> {
        Box::pin(async move {
            let raft = self.require_manager()?.raft.clone();
            let freshness =
                match tokio::time::timeout(self.0.time_scale.of(READ_FRESH_TIMEOUT), raft.read_index()).await
                {
                    Ok(Ok(_)) => Freshness::Fresh,
                    Ok(Err(error)) => Freshness::Stale(error.to_string()),
                    Err(_) => Freshness::Stale("timed out waiting for the leader to confirm the read".into()),
                };
            Ok((raft.state(), freshness))
        })
    }

    fn propose(&self, command: Command) -> BoxFuture<'_, Result<u64, ApiError>> {
        Box::pin(async move {
            let raft = self.require_manager()?.raft.clone();
            raft.propose(command).await.map_err(propose_error)
        })
    }

    fn until_manager(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            // The node owns the sender, so the channel stays open.
            let _ = self.0.agent_info.subscribe().wait_for(|info| info.is_manager).await;
        })
    }

    fn events(&self) -> Result<EventStream, ApiError> {
        Ok(self.require_manager()?.events())
    }

    fn leader(&self) -> Option<NodeId> {
        self.manager().and_then(|m| m.raft.leadership().borrow().leader)
    }

    fn members_run(&self, since: ShoalVersion) -> bool {
        self.member().and_then(|member| member.manager()).is_some_and(|it| it.raft.members_run(since))
    }

    fn reachable_managers(&self) -> Vec<NodeId> {
        let Some(member) = self.member() else { return Vec::new() };
        let Some(manager) = member.manager() else { return Vec::new() };
        let by_raft = manager.raft.reachable();
        if manager.raft.leadership().borrow().is_me {
            return by_raft.into_iter().collect();
        }
        let voters = manager.raft.voters();
        // Use the leader's view of which nodes are up. Without a leader, fall back to gossip.
        if manager.raft.leadership().borrow().leader.is_some() {
            let state = manager.raft.state();
            let is_up = |id: &NodeId| state.node(*id).is_some_and(|node| node.status.is_connected());
            return voters.into_keys().filter(is_up).collect();
        }
        let view = member.membership.view();
        let alive = view.iter().filter(|m| m.alive).map(|m| m.node_id);
        alive.chain([member.node_id()]).filter(|id| voters.contains_key(id)).collect()
    }
}

impl ContainerApi for Node {
    fn attach(&self, request: AttachRequest) -> BoxFuture<'_, Result<Vec<Arc<Attachment>>, ApiError>> {
        Box::pin(async move { self.require_member()?.components.attachments.attach(request).await })
    }

    fn network(&self, id: NetworkId) -> BoxFuture<'_, Result<Arc<Network>, ApiError>> {
        Box::pin(async move { self.require_member()?.components.attachments.network(id).await })
    }

    fn name_warnings(&self, id: AttachmentId) -> BoxFuture<'_, Result<Vec<String>, ApiError>> {
        Box::pin(async move { self.require_member()?.components.attachments.name_warnings(id).await })
    }

    fn attach_on(
        &self,
        node: NodeId,
        request: AttachRequest,
    ) -> BoxFuture<'_, Result<Vec<Arc<Attachment>>, ApiError>> {
        Box::pin(async move {
            if node == self.require_member()?.node_id() {
                return self.attach(request).await;
            }
            self.require_manager()?.containers.attach_on(node, request).await
        })
    }

    fn create_container(
        &self,
        container: ClusterContainer,
        volumes: Vec<ClusterVolume>,
        request: CreateRequest,
    ) -> BoxFuture<'_, Result<CreatedContainer, CreateError>> {
        Box::pin(async move {
            let containers = Arc::clone(&self.require_manager()?.containers);
            containers.create(container, volumes, request).await
        })
    }

    fn sync_containers(&self, node: NodeId) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move { self.require_manager()?.containers.sync(node).await })
    }
}

impl EngineApi for Node {
    fn engine_of(&self, node: NodeId) -> BoxFuture<'_, Result<EngineConnection, ApiError>> {
        Box::pin(async move { self.require_member()?.components.engines.open(node, Window::Large).await })
    }

    fn log_engine_of(&self, node: NodeId) -> BoxFuture<'_, Result<EngineConnection, ApiError>> {
        Box::pin(async move { self.require_member()?.components.engines.open(node, Window::Small).await })
    }

    fn connect_port(
        &self,
        node: NodeId,
        request: ForwardRequest,
    ) -> BoxFuture<'_, Result<EngineConnection, ApiError>> {
        Box::pin(async move {
            let connection = self.require_member()?.components.engines.connect_port(node, request).await;
            self.0.metrics.containers.forwarded(connection.is_ok());
            connection
        })
    }

    fn api_sockets(&self) -> Option<crate::api::ApiSockets> {
        self.0.api_sockets.clone()
    }

    fn find_image<'a>(
        &'a self,
        name: &'a str,
        node: Option<NodeId>,
        user: &'a ImageUser,
    ) -> BoxFuture<'a, Result<Option<EngineImage>, ApiError>> {
        Box::pin(async move {
            let member = self.require_member()?;
            match node {
                Some(node) => {
                    Ok(member.components.images.find_on(node, name, user).await?.map(|found| found.image))
                }
                None => Ok(member.components.images.find_on_managers(name, user).await),
            }
        })
    }

    fn upload_store(&self) -> Result<Arc<dyn UploadStore>, ApiError> {
        Ok(self.require_manager()?.uploads.clone())
    }

    fn volume_store(&self) -> Result<Arc<dyn VolumeStore>, ApiError> {
        let store = self.require_member()?.runtime.controller.volume_store();
        store.ok_or_else(|| ApiError::Conflict("this node's runtime has no volumes".into()))
    }

    fn export_volume<'a>(
        &'a self,
        node: NodeId,
        volume: String,
        is_live: bool,
        writer: &'a mut dyn DataWriter,
    ) -> BoxFuture<'a, Result<(), VolumeError>> {
        Box::pin(async move {
            let caller = Arc::clone(&self.require_manager().map_err(crate::volumes::unavailable)?.volumes);
            caller.export(node, volume, is_live, writer).await
        })
    }

    fn import_volume<'a>(
        &'a self,
        node: NodeId,
        volume: String,
        labels: Labels,
        reader: &'a mut dyn DataReader,
    ) -> BoxFuture<'a, Result<(), VolumeError>> {
        Box::pin(async move {
            let caller = Arc::clone(&self.require_manager().map_err(crate::volumes::unavailable)?.volumes);
            caller.import(node, volume, labels, reader).await
        })
    }

    fn measure_volume(&self, node: NodeId, volume: String) -> BoxFuture<'_, Option<u64>> {
        Box::pin(async move {
            let caller = Arc::clone(&self.require_manager().ok()?.volumes);
            caller.measure(node, volume).await
        })
    }

    fn remove_volume<'a>(&'a self, confirmed: &'a VolumeRemoval) -> BoxFuture<'a, Result<(), VolumeError>> {
        Box::pin(async move {
            let caller = Arc::clone(&self.require_manager().map_err(crate::volumes::unavailable)?.volumes);
            Box::pin(caller.remove(confirmed, &self.0.clock)).await
        })
    }

    fn volume_removed(&self, name: &str, copy: FoundCopy) {
        if self
            .member()
            .is_some_and(|member| member.removed_volumes.try_send((name.to_owned(), copy)).is_err())
        {
            tracing::warn!(
                volume = name,
                "failed to report the removal of a volume: run `shoal volume unpin`"
            );
        }
    }
}

impl PeeringApi for Node {
    fn add_peer(
        &self,
        token: PeerToken,
        exports: Option<Arc<Grants>>,
    ) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move {
            let peering = self.require_manager()?.peering.clone();
            self.on_actor_thread(async move { peering.add(token, exports).await }).await
        })
    }

    fn peer_statuses(&self) -> Vec<PeerStatus> {
        self.manager().map(|manager| manager.peering.statuses()).unwrap_or_default()
    }
}

impl BackupApi for Node {
    fn backups(&self) -> BoxFuture<'_, Result<BackupStatus, ApiError>> {
        Box::pin(async move { self.require_manager()?.backups.status().await })
    }

    fn create_backup(&self) -> BoxFuture<'_, Result<(BackupFile, Freshness), ApiError>> {
        Box::pin(async move {
            let (_, freshness) = self.read().await?;
            let backups = Arc::clone(&self.require_manager()?.backups);
            Ok((self.on_actor_thread(async move { backups.back_up(false).await }).await?, freshness))
        })
    }

    fn read_backup(&self, name: BackupName) -> BoxFuture<'_, Result<Option<(u64, FileStream)>, ApiError>> {
        Box::pin(async move { self.0.backups.read(&self.state()?, name).await })
    }

    fn open_backup(&self, file: FileStream, key: BackupKey) -> BoxFuture<'_, Result<Backup, ApiError>> {
        Box::pin(async move {
            let opened = Backup::read(file, &key, self.state().unwrap_or_default()).await;
            opened.map_err(|error| ApiError::Invalid(error.to_string()))
        })
    }

    fn restore(&self, backup: Backup, advertise: Option<String>) -> BoxFuture<'_, Result<NodeId, ApiError>> {
        Box::pin(async move {
            let node = self.clone();
            self.on_actor_thread(async move { Box::pin(node.restore_inner(backup, advertise)).await }).await
        })
    }

    fn follow_restore(&self) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move { self.require_member()?.approve_restore().await })
    }

    fn open_repository(
        &self,
        destination: &Destination,
        key: &BackupKey,
    ) -> Result<Box<dyn Repository>, ApiError> {
        Ok(self.0.open_repository.as_ref().ok_or_else(no_restic)?(destination, key))
    }

    fn check_destination(
        &self,
        destination: Destination,
        key: BackupKey,
    ) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move {
            let offsite = self.require_manager()?.offsite.clone().ok_or_else(no_restic)?;
            offsite.check(&destination, &key).await.map_err(|error| ApiError::Invalid(error.to_string()))
        })
    }

    fn restore_path<'a>(
        &'a self,
        restore: &'a PathRestore,
        bytes: &'a Arc<AtomicU64>,
    ) -> BoxFuture<'a, Result<PathOutcome, ApiError>> {
        Box::pin(async move {
            let offsite = self.require_manager()?.offsite.clone().ok_or_else(no_restic)?;
            let restored = Box::pin(offsite.restore_path(restore, bytes)).await;
            restored.map_err(|error| ApiError::Conflict(shoal_model::sanitize_text(&error.to_string())))
        })
    }

    fn download_restore<'a>(
        &'a self,
        restore: &'a Restore,
        bytes: &'a Arc<AtomicU64>,
    ) -> BoxFuture<'a, Result<Option<Swap>, ApiError>> {
        Box::pin(async move {
            let offsite = self.require_manager()?.offsite.clone().ok_or_else(no_restic)?;
            let swap = Box::pin(offsite.download_restore(restore, &self.0.clock, bytes)).await;
            swap.map_err(|error| ApiError::Conflict(shoal_model::sanitize_text(&error.to_string())))
        })
    }

    fn run_on_backup<'a>(
        &'a self,
        run: BackupRun,
        bytes: &'a Arc<AtomicU64>,
        output: &'a mut dyn DataWriter,
    ) -> BoxFuture<'a, Result<i64, ApiError>> {
        Box::pin(async move {
            let offsite = self.require_manager()?.offsite.clone().ok_or_else(no_restic)?;
            let code = Box::pin(offsite.run_on_backup(run, bytes, output)).await;
            code.map_err(|error| ApiError::Conflict(shoal_model::sanitize_text(&error.to_string())))
        })
    }

    fn preflight(&self, plan: PreflightPlan) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move {
            let caller = Arc::clone(&self.require_manager()?.volumes);
            let checked = caller.preflight(plan).await;
            checked.map_err(|error| ApiError::Conflict(shoal_model::sanitize_text(&error.to_string())))
        })
    }

    fn recovery_problems(&self) -> BTreeMap<NodeId, String> {
        self.manager().map(|manager| manager.recovery.problems.lock().clone()).unwrap_or_default()
    }
}

impl MonitoringApi for Node {
    fn diagnose(&self, is_local: bool) -> BoxFuture<'_, Vec<NodeReport>> {
        let manager = self.member().and_then(|member| member.manager()).filter(|_| !is_local);
        let names = async move {
            if let Some(watch) = manager.and_then(|manager| manager.name_watch.clone()) {
                watch.check(usize::MAX).await;
            }
        };

        Box::pin(async move {
            let doctor = self.doctor();
            tokio::join!(biased; doctor.reports(is_local), names).0
        })
    }

    fn mesh(&self) -> MeshStats {
        self.mesh_stats().unwrap_or_default()
    }

    fn node_metrics(&self) -> MetricsCache {
        let now = (self.0.clock)();
        self.member()
            .and_then(|member| Some(member.components.metrics.node_metrics.as_ref()?.cache(now)))
            .unwrap_or_default()
    }

    fn external_metrics(&self, urls: Vec<(ServiceId, String)>) -> BoxFuture<'_, BTreeMap<ServiceId, f64>> {
        Box::pin(async move {
            let Some(measures) = &self.0.measures else { return BTreeMap::new() };
            // Take the allowed destinations from the committed cluster state. Permissions that a
            // dry run only proposes must not apply.
            let destinations = Destinations::of(&self.state().unwrap_or_default());
            autoscaler::numbers(&measures.query, urls.into_iter(), destinations).await
        })
    }

    fn history(&self, plot: Plot) -> BoxFuture<'_, Result<Vec<Point>, ApiError>> {
        Box::pin(async move {
            let state = self.state()?;
            self.require_member()?.components.metrics.history(&state, plot).await
        })
    }

    fn test_target(&self, target: Arc<Target>) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move {
            let notifications = self.member().and_then(|member| member.manager()?.notifications.clone());
            let sent = notifications.ok_or(ApiError::NotManager)?.test(target).await;
            sent.map_err(|error| {
                ApiError::Invalid(format!("failed to send the test message: {}", error.summary()))
            })
        })
    }

    fn traffic(&self, nodes: Vec<NodeId>, query: TrafficQuery) -> BoxFuture<'_, Vec<NodeTraffic>> {
        Box::pin(async move {
            let Some((member, state)) = self.member().zip(self.state().ok()) else { return Vec::new() };
            let nodes = nodes.into_iter().filter_map(|id| state.node(id).cloned()).collect();
            member.components.traffic.collect(nodes, &query).await
        })
    }

    fn search_logs(&self, query: LogQuery) -> LogResults {
        match self.member().zip(self.state().ok()) {
            Some((member, state)) => member.components.logs.search(state, query),
            None => Box::pin(futures_util::stream::empty()),
        }
    }
}

impl Node {
    /// Returns the doctor for this node's current status.
    pub(super) fn doctor(&self) -> Doctor {
        let listen = *self.0.listen.lock();
        Doctor {
            hostname: self.0.hostname.clone(),
            listen,
            clock: self.0.clock.clone(),
            inspect_host: self.0.inspect_host.clone(),
            local: self.local(),
            member: self.member().map(|member| Arc::clone(&member.components.doctor)),
        }
    }

    /// Runs a membership change on the actor thread. It runs to completion even if the caller is
    /// cancelled.
    pub(super) async fn on_actor_thread<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T, ApiError>> + Send + 'static,
    ) -> Result<T, ApiError> {
        let (tx, rx) = tokio::sync::oneshot::channel();
        self.0.actor_thread.spawn(async move {
            let _ = tx.send(work.await);
        });
        rx.await.map_err(|_| ApiError::Internal("the node is stopping".into()))?
    }
}
