//! Starts and stops a node's cluster membership: its gossip, session, tasks and routing.

use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use shoal_core::injected_bugs::{Bug, is_injected};
use shoal_core::model::{NodeDescription, TaskState};
use shoal_core::node_lifecycle::DesiredMembership;
use shoal_core::task::Controller;
use shoal_net::Peer;
use shoal_net::gossip::GossipConfig;
use shoal_net::pki::identity::Credentials;
use shoal_wire::Kind;
use tokio::sync::{mpsc, watch};

use super::config::{MetricsConfig, MetricsSource};
use super::engine_watch::{describe, watch_description, watch_health};
use super::files::{EPOCH, Saved};
use super::image_cleanup::remove_unused_images;
use super::relocation::Location;
use super::state::{
    Attached, DataDirLock, ImagePermits, Installed, LocalContainers, LocalRecovery, VolumeTransfers,
};
use super::volume_watch::watch_volumes;
use super::{Member, Node, internal};
use crate::api::{ApiError, LocalState};
use crate::cache_file;
use crate::discovery::agent::Checks;
use crate::discovery::{AgentInfo, Forwarder};
use crate::dispatcher::{Agent, ClusterUpdate};
use crate::images::{ClusterImages, TransferStats};
use crate::inputs::{Expander, Inputs};
use crate::mesh::{ClusterController, MeshParts, SourcePorts};
use crate::metrics::{HostReader, Metrics, MetricsReader, Recorder};
use crate::peer_addresses::PeerAddresses;
use crate::routing::{Prober, Routing};
use crate::task_runner::{RedbTaskStore, TaskRunnerHandle, TaskStore};

const FIRST_DESCRIBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for notifying the managers that this node is stopping.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_millis(300);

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
        let inner = &node.0;
        let scope = inner.scope.child();
        let identity = *credentials.identity();
        let incarnation = saved.incarnation;
        inner.endpoint.set_epoch(cache_file::load(&*inner.data.disk(), EPOCH).await.unwrap_or_default());
        inner.endpoint.set_credentials(Some(credentials.clone()));
        let addresses = PeerAddresses::new(&saved.managers, inner.endpoint.clone());
        let seeds = saved
            .managers
            .iter()
            .filter(|m| m.node_id != identity.node_id)
            .filter_map(|m| m.addr.parse().ok());
        let gossip = GossipConfig {
            every: shoal_net::gossip::GOSSIP_INTERVAL,
            time_scale: inner.time_scale,
            credentials: credentials.clone(),
            incarnation,
            addr,
            seeds: seeds.collect(),
        };
        let membership = match &inner.membership {
            Some(make) => make(gossip),
            None => shoal_net::gossip::start(&inner.endpoint, gossip, &scope).await.map_err(internal)?,
        };
        addresses.set_membership(membership.clone());
        let controller = (inner.controller)(identity.node_id);
        let image_transfers = Arc::new(TransferStats::default());
        controller.use_images(Arc::new(ClusterImages {
            endpoint: inner.endpoint.clone(),
            addresses: addresses.clone(),
            stats: Arc::clone(&image_transfers),
        }));
        scope.spawn(remove_unused_images(controller.clone(), Arc::clone(&image_transfers)));
        let mesh = match &inner.mesh {
            Some(make) => {
                let endpoint = inner.endpoint.clone();
                let parts = MeshParts {
                    node_id: identity.node_id,
                    addr,
                    endpoint,
                    addresses: addresses.clone(),
                    controller: controller.clone(),
                };
                Some(make(parts).map_err(internal)?)
            }
            None => None,
        };
        // Inherited sockets already have clients, which must not see routes without the catalog.
        if let Some(mesh) = mesh.as_ref().filter(|_| shoal_net::handover::is_resuming())
            && let Some((view, _)) = inner.data.catalog_cache(identity.node_id).load().await
        {
            mesh.set_catalog(&view);
        }
        let routing = match &mesh {
            Some(mesh) => Some(Routing::start(mesh.clone(), inner.data.route_cache(identity.node_id)).await),
            None => None,
        };
        // Containers keep running across a daemon restart, so restore their networks without
        // waiting for a manager.
        if let Some(mesh) = &mesh {
            for stored in store.load().await.map_err(internal)? {
                let runs = stored.status.state == TaskState::Running;
                if runs && !stored.task.networks.is_empty() {
                    let mesh = Arc::clone(mesh);
                    mesh.resolve(&stored.task);
                    scope.spawn(async move {
                        let ports = SourcePorts::of(&stored.task);
                        if let Err(why) = mesh.attach(stored.task.id, &stored.task.networks, ports).await {
                            tracing::warn!(task = %stored.task.id, why, "failed to set up task networks");
                        }
                    });
                }
            }
        }
        let base = NodeDescription {
            hostname: inner.hostname.clone(),
            addr: addr.to_string(),
            platform: shoal_core::model::Platform {
                os: std::env::consts::OS.into(),
                architecture: std::env::consts::ARCH.into(),
            },
            ..NodeDescription::default()
        };
        let (publish, description) = watch::channel(base.clone());
        let controller: Arc<dyn Controller> = match &mesh {
            Some(mesh) => Arc::new(ClusterController {
                runtime: controller,
                mesh: mesh.clone(),
                inputs: Inputs {
                    node: identity.node_id,
                    endpoint: inner.endpoint.clone(),
                    addresses: addresses.clone(),
                    api_sockets: inner.api_sockets.clone(),
                    description: description.clone(),
                    expander: Expander::new(inner.limits.template_thread),
                },
            }),
            None => controller,
        };
        let runner =
            TaskRunnerHandle::start(controller.clone(), store.clone(), inner.clock.clone(), inner.limits);
        let (publish_health, engine) = watch::channel(None);
        scope.spawn(watch_health(controller.clone(), runner.clone(), publish_health, inner.time_scale));
        let (publish_volumes, volumes) = watch::channel(None);
        scope.spawn(watch_volumes(controller.clone(), publish_volumes));
        let labels = inner.labels.clone();
        let described = describe(controller.clone(), &base, &labels);
        if let Ok(Some(first)) = tokio::time::timeout(FIRST_DESCRIBE_TIMEOUT, described).await {
            publish.send_replace(first);
        }
        let (stop, stopped) = watch::channel(false);
        let (trust, trust_rx) = watch::channel(credentials.trust());
        let (updates_tx, updates) = mpsc::channel(16);
        let (agent, run) = Agent {
            node_id: identity.node_id,
            endpoint: inner.endpoint.clone(),
            addresses: addresses.clone(),
            runner: runner.clone(),
            description: description.clone(),
            trust: trust_rx,
            reports_trust: false,
            engine: engine.clone(),
            volumes,
            incarnation,
            updates: updates_tx,
            routing: routing.clone(),
            time_scale: inner.time_scale,
            controller: controller.clone(),
        }
        .start(stopped);
        let member = Arc::new(Self {
            node: node.clone(),
            credentials: Mutex::new(credentials),
            renewing: tokio::sync::Mutex::default(),
            renewal_requested: Arc::default(),
            installed: Mutex::new(Installed { is_written: true, is_shown: false }),
            trust,
            saved: Mutex::new(saved),
            forwarder: Forwarder::new(
                inner.endpoint.clone(),
                addresses.clone(),
                inner.time_scale,
                scope.clone(),
            ),
            checks: Checks::new(inner.probe.clone(), mesh.clone()),
            addr,
            addresses,
            membership,
            runner,
            mesh,
            routing,
            attached: Attached::new(controller.clone()),
            containers: LocalContainers::default(),
            recovery: LocalRecovery::default(),
            image_permits: ImagePermits::default(),
            image_transfers,
            volume_transfers: VolumeTransfers::default(),
            node_metrics: inner.measures.as_ref().map(open_metrics),
            controller: controller.clone(),
            agent,
            engine,
            store,
            instance: node.random(|rng| rng.next_u64()),
            description,
            manager: Mutex::default(),
            lifecycle_inputs: Arc::default(),
            lock: DataDirLock::default(),
            writing: tokio::sync::Mutex::default(),
            unwritten: Arc::default(),
            stop,
            scope,
        });
        member.scope.spawn(run);
        member.start_consul_agent();
        if let Some(routing) = &member.routing {
            let prober = Prober {
                node: identity.node_id,
                routing: routing.clone(),
                endpoint: inner.endpoint.clone(),
                membership: member.membership.clone(),
                runner: member.runner.clone(),
                session: member.agent.status.clone(),
                time_scale: inner.time_scale,
            };
            member.scope.spawn(prober.run());
            member.scope.spawn(routing.clone().run_cache_writer(inner.time_scale));
        }
        if controller.standalone().is_some() {
            member
                .scope
                .spawn(Arc::clone(&member.attached.resolvers).run(controller.clone(), member.mesh.clone()));
            member.scope.spawn(Self::watch_attached(Arc::downgrade(&member), controller.clone()));
            member.scope.spawn(Self::run_attachment_loop(Arc::downgrade(&member)));
            member.scope.spawn(Self::run_report_loop(Arc::downgrade(&member)));
        }
        if let (Some(node_metrics), Some(measures)) = (&member.node_metrics, &inner.measures) {
            let manager = Arc::downgrade(&member);
            let meter = match &measures.source {
                MetricsSource::Host { dir } => MetricsReader::Host(Box::new(HostReader::new(
                    dir.clone(),
                    inner.engine.clone(),
                    member.mesh.clone(),
                ))),
                MetricsSource::Callback(node_metrics) => MetricsReader::Callback(Arc::clone(node_metrics)),
            };
            let recorder = Recorder {
                node_metrics: Arc::clone(node_metrics),
                node: identity.node_id,
                name: inner.hostname.clone(),
                runner: member.runner.clone(),
                meter,
                endpoint: inner.endpoint.clone(),
                addresses: member.addresses.clone(),
                clock: inner.clock.clone(),
                state: Box::new(move || Some(manager.upgrade()?.manager()?.raft.state())),
            };
            member.scope.spawn(recorder.run());
        }
        member.scope.spawn(watch_description(controller, base, labels, publish));
        member.scope.spawn(member.recovery.write_checkpoints(inner.data.disk()));
        member.scope.spawn(Self::watch_updates(Arc::downgrade(&member), updates));
        member.scope.spawn(Self::run_renewal_loop(Arc::downgrade(&member), inner.clock.clone()));
        member.scope.spawn(Self::retry_writes(Arc::downgrade(&member), Arc::clone(&member.unwritten)));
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
                ClusterUpdate::Checkpoint(checkpoint) => member.recovery.keep(checkpoint),
                ClusterUpdate::Renew => member.renewal_requested.notify_one(),
                ClusterUpdate::Member { role, removed } => {
                    member.node.0.endpoint.set_banned(removed.into_iter().collect());
                    member.save_managers().await;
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
            if let Err(error) = endpoint.call(&peer, Kind::Stopping, Vec::new(), within).await {
                tracing::debug!(%error, manager = ?peer.node_id, "failed to notify manager of shutdown");
            }
        };
        futures_util::future::join_all(peers.map(announce)).await;
    }

    /// Stops everything except the containers.
    pub(super) async fn stop(&self) {
        // Close the mesh first, because in-flight requests need the tasks and routes that the
        // session provides.
        if let Some(mesh) = &self.mesh {
            mesh.close().await;
        }
        let _ = self.stop.send(true);
        let manager = self.take_manager();
        // Give the session time to notify the leader while the endpoint is still open.
        tokio::time::sleep(Duration::from_millis(20)).await;
        if let Some(manager) = manager {
            manager.stop().await;
        }
        self.membership.shutdown().await;
        if let Some(mesh) = &self.mesh {
            mesh.stop();
        }
        self.runner.shutdown().await;
        if let Some(routing) = &self.routing {
            routing.flush().await;
        }
        if !is_injected(Bug::AsyncTasksLeaked) {
            self.scope.abort();
        }
        self.node.0.agent_info.send_replace(AgentInfo::default());
    }
}

fn open_metrics(measures: &MetricsConfig) -> Arc<Metrics> {
    Metrics::open(&measures.file, matches!(measures.source, MetricsSource::Callback(_)))
}
