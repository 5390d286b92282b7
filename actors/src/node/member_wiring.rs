//! Constructs the components of a member, and gives each the handles that it uses.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use shoal_agent::task::Controller;
use shoal_model::{FoundCopy, NodeDescription, NodeId, Platform, TaskState};
use shoal_net::gossip::{GossipConfig, Membership};
use shoal_net::pki::identity::Credentials;
use shoal_net::runtime::task_scope::Scope;
use shoal_raft::RaftHandle;
use tokio::sync::{Notify, mpsc, watch};

use super::NodeParts;
use super::config::MetricsSource;
use super::manager::ManagerRole;
use super::state::{Components, DataPlane, Runtime};
use crate::attachments::Attachments;
use crate::backup::checkpoint::CheckpointStore;
use crate::backup::report::LocalRecovery;
use crate::containers::{Copies, LocalContainers, Monitor, Reporter};
use crate::discovery::agent::{Checks, Follower};
use crate::discovery::{DiscoveryClient, Forwarder};
use crate::dispatcher::{Agent, AgentHandle, ClusterUpdate};
use crate::doctor::MemberDoctor;
use crate::engine::Engines;
use crate::engine::watch::{describe, watch_description, watch_health};
use crate::error::{ApiError, internal};
use crate::files::{EPOCH, Saved};
use crate::identity::{Renewal, StoredMember};
use crate::images::{ClusterImages, Images, TransferStats, remove_unused_images};
use crate::ingress::LocalIngress;
use crate::inputs::{Expander, Inputs};
use crate::logs::ClusterLogs;
use crate::manager_client::ManagerClient;
use crate::mesh::{ClusterController, MeshParts};
use crate::metrics::{HistoryReader, HostReader, Metrics, MetricsReader, Recorder, starts_on_full_disk};
use crate::peer_addresses::PeerAddresses;
use crate::problem_reporter::ProblemReporter;
use crate::role::{RoleSlot, WhileManager};
use crate::routing::{Prober, Routing};
use crate::task_runner::{TaskRunnerHandle, TaskStore};
use crate::traffic::{TrafficReader, Turns};
use crate::volumes::{NodeDrills, VolumeTransfers, watch_volumes};

const FIRST_DESCRIBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The handles from which a member's components are constructed. Their tasks run in `scope`.
pub(super) struct Wiring<'a> {
    parts: &'a NodeParts,
    node: NodeId,
    addr: SocketAddr,
    pub(super) stored: Arc<StoredMember>,
    pub(super) addresses: PeerAddresses,
    pub(super) membership: Arc<dyn Membership>,
    pub(super) role: RoleSlot<ManagerRole>,
    pub(super) scope: Scope,
}

impl<'a> Wiring<'a> {
    /// Installs the credentials in the endpoint and starts gossip.
    pub(super) async fn connect(
        parts: &'a NodeParts,
        credentials: Arc<Credentials>,
        saved: Saved,
        addr: SocketAddr,
    ) -> Result<Self, ApiError> {
        let (node, scope) = (credentials.identity().node_id, parts.scope.child());
        parts.endpoint.set_epoch(parts.data.epoch(EPOCH).await.unwrap_or_default());
        parts.endpoint.set_credentials(Some(credentials.clone()));
        let addresses = PeerAddresses::new(&saved.managers, parts.endpoint.clone());
        let seeds = saved.managers.iter().filter(|m| m.node_id != node).filter_map(|m| m.addr.parse().ok());
        let gossip = GossipConfig {
            every: shoal_net::gossip::GOSSIP_INTERVAL,
            time_scale: parts.time_scale,
            credentials: credentials.clone(),
            incarnation: saved.incarnation,
            addr,
            seeds: seeds.collect(),
        };
        let membership = match &parts.membership {
            Some(make) => make(gossip),
            None => shoal_net::gossip::start(&parts.endpoint, gossip, &scope).await.map_err(internal)?,
        };
        addresses.set_membership(membership.clone());
        let stored = Arc::new(StoredMember::new(parts.data.clone(), credentials, saved));
        Ok(Self { parts, node, addr, stored, addresses, membership, role: RoleSlot::default(), scope })
    }

    fn raft(&self) -> WhileManager<RaftHandle> {
        self.role.component(|role| role.manager.raft.clone())
    }

    /// Starts the container runtime, the data plane and the task runner.
    pub(super) async fn start_runtime(
        &self,
        store: Arc<dyn TaskStore>,
    ) -> Result<(DataPlane, Runtime), ApiError> {
        let Self { parts, scope, .. } = self;
        let controller = (parts.controller)(self.node);
        let image_transfers = Arc::new(TransferStats::default());
        controller.use_images(Arc::new(ClusterImages {
            endpoint: parts.endpoint.clone(),
            addresses: self.addresses.clone(),
            stats: Arc::clone(&image_transfers),
        }));
        scope.spawn(remove_unused_images(controller.clone(), Arc::clone(&image_transfers)));
        let data_plane = self.start_data_plane(&controller, &*store).await?;
        let base = NodeDescription {
            hostname: parts.hostname.clone(),
            addr: self.addr.to_string(),
            platform: Platform {
                os: std::env::consts::OS.into(),
                architecture: std::env::consts::ARCH.into(),
            },
            ..NodeDescription::default()
        };
        let (publish, description) = watch::channel(base.clone());
        let controller: Arc<dyn Controller> = match &data_plane.mesh {
            Some(mesh) => Arc::new(ClusterController {
                runtime: controller,
                mesh: mesh.clone(),
                inputs: Inputs {
                    node: self.node,
                    endpoint: parts.endpoint.clone(),
                    addresses: self.addresses.clone(),
                    api_sockets: parts.api_sockets.clone(),
                    description: description.clone(),
                    expander: Expander::new(parts.limits.template_thread),
                },
            }),
            None => controller,
        };
        let runner =
            TaskRunnerHandle::start(controller.clone(), store.clone(), parts.clock.clone(), parts.limits);
        let (publish_health, health) = watch::channel(None);
        let is_disk_full = match parts.measures.as_ref().map(|measures| &measures.source) {
            Some(MetricsSource::Host { dir }) => starts_on_full_disk(dir.clone()).await,
            _ => false,
        };
        let is_disk_full = Arc::new(is_disk_full.into());
        scope.spawn(watch_health(
            controller.clone(),
            runner.clone(),
            publish_health,
            Arc::clone(&is_disk_full),
            parts.time_scale,
        ));
        let (publish_volumes, volumes) = watch::channel(None);
        scope.spawn(watch_volumes(controller.clone(), publish_volumes));
        let described = describe(controller.clone(), &base, &parts.labels);
        if let Ok(Some(first)) = tokio::time::timeout(FIRST_DESCRIBE_TIMEOUT, described).await {
            publish.send_replace(first);
        }
        scope.spawn(watch_description(controller.clone(), base, parts.labels.clone(), publish));
        Ok((
            data_plane,
            Runtime {
                controller,
                runner,
                store,
                health,
                is_disk_full,
                description,
                volumes,
                image_transfers,
            },
        ))
    }

    async fn start_data_plane(
        &self,
        controller: &Arc<dyn Controller>,
        store: &dyn TaskStore,
    ) -> Result<DataPlane, ApiError> {
        let Some(make) = &self.parts.mesh else { return Ok(DataPlane::default()) };
        let mesh = make(MeshParts {
            node_id: self.node,
            addr: self.addr,
            endpoint: self.parts.endpoint.clone(),
            addresses: self.addresses.clone(),
            controller: controller.clone(),
            membership: self.membership.clone(),
            scope: self.scope.clone(),
        })
        .map_err(internal)?;
        // A new proxy already has clients, which must not see routes without the catalog.
        if let Some((view, _)) = self.parts.data.catalog_cache(self.node).load().await {
            mesh.set_catalog(&view);
        }
        let ingress =
            LocalIngress::start(mesh.clone(), self.parts.data.disk(), Arc::clone(&self.stored)).await;
        self.scope.spawn(Arc::clone(&ingress).run_cache_writer());
        let routing = Routing::start(mesh.clone(), self.parts.data.route_cache(self.node)).await;
        // Containers keep running across a daemon restart, so restore their networks without
        // waiting for a manager.
        for stored in store.load().await.map_err(internal)? {
            let runs = stored.status.state == TaskState::Running;
            if runs && !stored.task.networks.is_empty() {
                let mesh = Arc::clone(&mesh);

                self.scope.spawn(async move {
                    if let Err(why) = mesh.attach(stored.task.id, &stored.task.networks).await {
                        tracing::warn!(task = %stored.task.id, why, "failed to set up task networks");
                    }
                });
            }
        }
        Ok(DataPlane { mesh: Some(mesh), routing: Some(routing), ingress: Some(ingress) })
    }

    /// Starts the session with the leader, and the probes that replace it while there is none.
    pub(super) fn start_agent(
        &self,
        data_plane: &DataPlane,
        runtime: &Runtime,
        updates: mpsc::Sender<ClusterUpdate>,
        removed_volumes: mpsc::Receiver<(String, FoundCopy)>,
        stopped: watch::Receiver<bool>,
    ) -> AgentHandle {
        let Self { parts, scope, .. } = self;
        let incarnation = self.stored.saved.lock().incarnation;
        let (agent, run) = Agent {
            node_id: self.node,
            endpoint: parts.endpoint.clone(),
            addresses: self.addresses.clone(),
            suspects: self.membership.suspects(),
            runner: runtime.runner.clone(),
            description: runtime.description.clone(),
            trust: self.stored.trust.subscribe(),
            reports_trust: false,
            engine: runtime.health.clone(),
            volumes: runtime.volumes.clone(),
            removed_volumes,
            incarnation,
            updates,
            routing: data_plane.routing.clone(),
            ingress: data_plane.ingress.clone(),
            time_scale: parts.time_scale,
            controller: runtime.controller.clone(),
        }
        .start(stopped);
        scope.spawn(run);
        if let Some(routing) = &data_plane.routing {
            let prober = Prober {
                node: self.node,
                routing: routing.clone(),
                endpoint: parts.endpoint.clone(),
                membership: self.membership.clone(),
                runner: runtime.runner.clone(),
                session: agent.status.clone(),
                time_scale: parts.time_scale,
            };
            scope.spawn(prober.run());
            scope.spawn(routing.clone().run_cache_writer(parts.time_scale));
        }
        agent
    }

    pub(super) fn start_components(
        &self,
        data_plane: &DataPlane,
        runtime: &Runtime,
        agent: &AgentHandle,
    ) -> Components {
        let Self { parts, node, addresses, .. } = self;
        let (endpoint, controller) = (&parts.endpoint, &runtime.controller);
        let discovery = self.start_discovery(data_plane, agent, controller);
        let containers = self.start_containers(data_plane, runtime);
        let metrics = self.start_metrics(data_plane, runtime);
        let recovery = LocalRecovery {
            controller: controller.clone(),
            membership: self.membership.clone(),
            routing: data_plane.routing.clone(),
            checkpoints: CheckpointStore::new(parts.data.disk()),
        };
        self.scope.spawn(recovery.checkpoints.write_checkpoints());
        let engines = Arc::new(Engines {
            node: *node,
            connector: parts.engine.clone(),
            endpoint: endpoint.clone(),
            addresses: addresses.clone(),
            raft: self.raft(),
            scope: self.scope.clone(),
        });
        let doctor = Arc::new(MemberDoctor {
            node: *node,
            hostname: parts.hostname.clone(),
            has_host: parts.inspect_host.is_some(),
            clock: parts.clock.clone(),
            endpoint: endpoint.clone(),
            addresses: addresses.clone(),
            membership: self.membership.clone(),
            session: agent.status.clone(),
            stored: Arc::clone(&self.stored),
            mesh: data_plane.mesh.clone(),
            raft: self.raft(),
            backups: self.role.component(|role| Arc::clone(&role.manager.backups)),
            peering: self.role.component(|role| role.manager.peering.clone()),
            state_check: self.role.component(|role| Arc::clone(&role.manager.state_check)),
            elections: parking_lot::Mutex::default(),
        });
        if let Some(node_metrics) = metrics.node_metrics.clone() {
            let inspect_host = parts.inspect_host.clone();
            self.scope
                .spawn(ProblemReporter { doctor: Arc::clone(&doctor), inspect_host, node_metrics }.run());
        }
        let drills = Arc::new(NodeDrills::new(controller.clone()));
        self.scope.spawn(Arc::clone(&drills).remove_abandoned());
        Components {
            attachments: Arc::clone(&containers.attachments),
            volumes: Arc::new(VolumeTransfers::new(
                controller.clone(),
                endpoint.clone(),
                addresses.clone(),
                parts.open_repository.clone(),
                drills,
            )),
            images: Arc::new(Images::new(
                Arc::clone(&engines),
                controller.clone(),
                Arc::clone(&runtime.image_transfers),
                parts.open_repository.clone(),
            )),
            traffic: self.traffic_reader(data_plane, runtime),
            logs: Arc::new(ClusterLogs::new(
                *node,
                parts.logs.clone(),
                endpoint.clone(),
                addresses.clone(),
                self.scope.clone(),
            )),
            containers,
            engines,
            recovery,
            discovery,
            metrics,
            doctor,
        }
    }

    /// Starts following the feed and running this node's checks.
    fn start_discovery(
        &self,
        data_plane: &DataPlane,
        agent: &AgentHandle,
        controller: &Arc<dyn Controller>,
    ) -> Arc<DiscoveryClient> {
        let Self { parts, addresses, scope, .. } = self;
        let checks = Checks::new(parts.probe.clone(), data_plane.mesh.clone(), Some(Arc::clone(controller)));
        let follower = Follower {
            node: self.node,
            address: self.addr.ip(),
            endpoint: parts.endpoint.clone(),
            addresses: addresses.clone(),
            session: agent.status.clone(),
            time_scale: parts.time_scale,
            mesh: data_plane.mesh.clone(),
            checks: Arc::clone(&checks),
            info: parts.agent_info.clone(),
        };
        scope.spawn(follower.run(parts.data.catalog_cache(self.node)));
        let client = Arc::new(DiscoveryClient {
            node: self.node,
            server: self.role.component(|role| Arc::clone(&role.manager.discovery)),
            forwarder: Forwarder::new(
                parts.endpoint.clone(),
                addresses.clone(),
                parts.time_scale,
                scope.clone(),
            ),
            checks,
        });
        scope.spawn(Arc::clone(&client).run_checks());
        client
    }

    fn start_containers(&self, data_plane: &DataPlane, runtime: &Runtime) -> Arc<LocalContainers> {
        let (controller, wake) = (runtime.controller.clone(), Arc::new(Notify::new()));
        let managers =
            ManagerClient { endpoint: self.parts.endpoint.clone(), addresses: self.addresses.clone() };
        let attachments = Arc::new(Attachments::new(
            self.node,
            controller.clone(),
            data_plane.mesh.clone(),
            managers.clone(),
            self.role.component(|role| role.manager.attachments.clone()),
            Arc::clone(&wake),
        ));
        let records = self.role.component(|role| Arc::clone(&role.manager.records));
        let reporter = Arc::new(Reporter::new(self.node, managers, records));
        let monitor = Monitor {
            controller: controller.clone(),
            attachments: Arc::clone(&attachments),
            reporter: Arc::clone(&reporter),
            wake: Arc::clone(&wake),
        };
        monitor.start(&self.scope);
        Arc::new(LocalContainers {
            controller,
            addresses: self.addresses.clone(),
            api_sockets: self.parts.api_sockets.clone(),
            attachments,
            reporter,
            wake,
            copies: Copies::default(),
            scope: self.scope.clone(),
        })
    }

    fn traffic_reader(&self, data_plane: &DataPlane, runtime: &Runtime) -> TrafficReader {
        TrafficReader {
            node: self.node,
            mesh: data_plane.mesh.clone(),
            runner: runtime.runner.clone(),
            endpoint: self.parts.endpoint.clone(),
            addresses: self.addresses.clone(),
            turns: Turns::default(),
        }
    }

    fn start_metrics(&self, data_plane: &DataPlane, runtime: &Runtime) -> HistoryReader {
        let Self { parts, addresses, .. } = self;
        let node_metrics = parts.measures.as_ref().map(|measures| {
            let meter = match &measures.source {
                MetricsSource::Host { dir } => MetricsReader::Host(Box::new(HostReader::new(
                    dir.clone(),
                    Arc::clone(&runtime.is_disk_full),
                    parts.engine.clone(),
                    data_plane.mesh.clone(),
                ))),
                MetricsSource::Callback(node_metrics) => MetricsReader::Callback(Arc::clone(node_metrics)),
            };
            let node_metrics = Metrics::open(&measures.file, matches!(meter, MetricsReader::Callback(_)));
            let recorder = Recorder {
                node_metrics: Arc::clone(&node_metrics),
                node: self.node,
                name: parts.hostname.clone(),
                runner: runtime.runner.clone(),
                meter,
                logs: parts.logs.clone(),
                endpoint: parts.endpoint.clone(),
                addresses: addresses.clone(),
                clock: parts.clock.clone(),
                raft: self.raft(),
            };
            self.scope.spawn(recorder.run());
            node_metrics
        });
        HistoryReader {
            node: self.node,
            node_metrics,
            endpoint: parts.endpoint.clone(),
            addresses: addresses.clone(),
        }
    }

    /// Starts renewing the certificate and retrying its failed writes.
    pub(super) fn start_renewal(&self, agent: &AgentHandle) -> Arc<Renewal> {
        let renewal = Arc::new(Renewal {
            stored: Arc::clone(&self.stored),
            endpoint: self.parts.endpoint.clone(),
            addresses: self.addresses.clone(),
            membership: self.membership.clone(),
            session: agent.status.clone(),
            raft: self.raft(),
            clock: self.parts.clock.clone(),
            renewing: tokio::sync::Mutex::default(),
            expired_since: parking_lot::Mutex::default(),
            requested: Notify::new(),
        });
        self.scope.spawn(Arc::clone(&renewal).run());
        self.scope.spawn(Arc::clone(&self.stored).retry_writes());
        renewal
    }
}
