//! A node: everything that one host runs, from the endpoint to the actors, with or without a cluster.

mod actor_thread;
mod address;
mod attached;
mod collect;
mod duplicate;
mod engine_watch;
mod files;
mod folder_lock;
mod lifecycle_loop;
mod locked_start;
mod manager;
mod member;
mod relocation;
mod resume;
mod router;
mod volume_watch;

pub use address::{PORT_DEFAULT, choose as choose_address, resolve as resolve_address};

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use actix::{Actor as _, Addr};
use async_trait::async_trait;
use rand::{RngCore, SeedableRng};
use rand_chacha::ChaCha12Rng;
use shoal_core::attach::AttachRequest;
use shoal_core::figures::{Board, Plot, Point};
use shoal_core::model::{
    Attachment, Cluster, ClusterId, JoinTokens, ManagerStatus, Node as NodeObject, NodeId, NodeSpec,
    NodeState, NodeStatus, Role, ServiceId, UnlockKey,
};
use shoal_core::release::{FOUNDED_LABEL, Release};
use shoal_core::store::{Command, Expect, ObjectId, State, Write};
use shoal_core::task::Controller;
use shoal_core::time_scale::TimeScale;
use shoal_net::ca::{CertificateAuthority, JoinToken, ROOT_LIFE};
use shoal_net::dns::NameStats;
use shoal_net::gossip::{GossipConfig, Membership, View};
use shoal_net::identity::{Credentials, NodeKey};
use shoal_net::limit::Rate;
use shoal_net::mesh::MeshStats;
use shoal_net::overlay::OverlayStats;
use shoal_net::task_scope::Scope;
use shoal_net::{Endpoint, Identity};

use crate::api::{ApiError, EventStream, Freshness, InitOptions, JoinOptions, Local, LocalState, NodeApi};
use crate::autoscaler::{self, AskNumber, Waker};
use crate::clock::Clock;
use crate::disk::{Disk, with_room};
use crate::engine::{EngineConnection, EngineDoor};
use crate::figures::GivenFigures;
use crate::healer::{self, Tell};
use crate::identity::{JoinError, Joining};
use crate::mesh::MeshFactory;
use crate::metric_definitions::Metrics;
use crate::raft::{ProposeError, RaftActor, RaftConfig, RaftHandle, Start, StartError, Timing};
use crate::task_runner::{Limits, RedbTaskStore, TaskStore};
use tokio::sync::watch;

use actor_thread::ActorThread;
use files::{Files, Saved};
use lifecycle_loop::SETTLE;
use locked_start::{Found, LockedStart};
use manager::{Manager, ManagerParts};
use member::Member;
use relocation::Location;
use resume::Resumption;
use router::Router;

/// Time within which a joining manager must get its vote.
const VOTER_TIMEOUT: Duration = Duration::from_secs(20);
/// Time within which a joining node should have its first session.
const FIRST_SESSION_TIMEOUT: Duration = Duration::from_secs(10);
const READ_FRESH_TIMEOUT: Duration = Duration::from_secs(2);

const OUTDATED: &str = "the managers have certificates of an authority that this node does not know: the swarm's was replaced after this \
                        node had been removed. Leave, then join again with a token";

/// Makes the container runtime of a node, once its id is known.
pub type ControllerFactory = Arc<dyn Fn(NodeId) -> Arc<dyn Controller> + Send + Sync>;

/// Makes a node's membership once it is in a cluster.
pub type MembershipFactory = Arc<dyn Fn(GossipConfig) -> Arc<dyn Membership> + Send + Sync>;

/// How a node is set up.
pub struct NodeConfig {
    /// Its data folder: private, locked by the caller.
    pub data_dir: PathBuf,
    pub listen: SocketAddr,
    /// Address for the others, if the user gave one.
    pub advertise: Option<String>,
    pub hostname: String,
    /// Labels of the engine.
    pub labels: BTreeMap<String, String>,
    pub controller: ControllerFactory,
    pub clock: Clock,
    /// Seed of everything random in the actors.
    pub seed: u64,
    /// Begin anew from this node's own state after a lost majority.
    pub force_new_cluster: bool,
    /// Its endpoint. All of the node's tasks that are not its actors' run in this one's scope.
    pub socket: shoal_net::EndpointConfig,
    /// Where it keeps what must survive a restart, if not in the data folder.
    pub storage: Storage,
    /// How much its task runner does at once.
    pub limits: Limits,
    /// Another membership than gossip over the endpoint, for large simulations.
    pub membership: Option<MembershipFactory>,
    /// What carries the traffic of published ports; without it this node carries none.
    pub mesh: Option<MeshFactory>,
    /// The way to its container engine, for managers.
    pub engine: Option<Arc<dyn EngineDoor>>,
    /// Path of the unix socket at which it answers Docker's API, if it has one.
    pub api_socket: Option<String>,
    /// What it measures of itself and its tasks; without it nothing.
    pub measures: Option<Measures>,
    /// How quickly it beats, looks and loses patience: as all nodes of its cluster do.
    pub time_scale: TimeScale,
}

/// What a node measures, and where it keeps that.
#[derive(Clone)]
pub struct Measures {
    pub source: FigureSource,
    /// Where their history is kept.
    pub file: PathBuf,
    /// For numbers that are not measured here.
    pub ask: AskNumber,
    /// For what services are to tell others.
    pub tell: Tell,
}

/// Where a node's figures come from.
#[derive(Clone)]
pub enum FigureSource {
    /// The host.
    Host {
        /// Its disk counts, and that of the engine.
        folder: PathBuf,
    },
    /// The simulator.
    Given(GivenFigures),
}

/// Storage in place of the data folder's, for the simulator: it decides what a crash leaves of it.
#[derive(Clone, Default)]
pub struct Storage {
    /// For its certificate, and what it remembers of itself and the managers.
    pub files: Option<Arc<dyn Disk>>,
    pub raft: Option<Arc<dyn Disk>>,
    pub tasks: Option<Arc<dyn TaskStore>>,
}

struct NodeParts {
    data: Files,
    /// As it was started.
    listen_at_start: SocketAddr,
    /// Another address may have been given at init or join.
    listen: Mutex<SocketAddr>,
    advertise: Option<String>,
    hostname: String,
    labels: BTreeMap<String, String>,
    controller: ControllerFactory,
    clock: Clock,
    storage: Storage,
    limits: Limits,
    membership: Option<MembershipFactory>,
    mesh: Option<MeshFactory>,
    engine: Option<Arc<dyn EngineDoor>>,
    api_socket: Option<String>,
    measures: Option<Measures>,
    time_scale: TimeScale,
    actor_thread: ActorThread,
    consensus: Addr<RaftActor>,
    scope: Scope,
    endpoint: Endpoint,
    router: Arc<Router>,
    metrics: Arc<Metrics>,
    rng: Mutex<ChaCha12Rng>,
    /// Whether the node is to stop: nothing waits long any more.
    stopping: watch::Sender<bool>,
    /// Held while the node's membership changes.
    lifecycle: Arc<tokio::sync::Mutex<()>>,
    status: Mutex<(LocalState, String)>,
    resumption: Resumption,
    /// Whether this process has followed a leader or has been one.
    has_known_leader: Arc<AtomicBool>,
    /// Set while the node waits for the unlock key.
    locked_start: Mutex<Option<LockedStart>>,
    unlock_tries: Mutex<Rate<()>>,
    member: Mutex<Option<Arc<Member>>>,
}

/// A node. Cheap to clone.
#[derive(Clone)]
pub struct Node(Arc<NodeParts>);

fn internal(error: impl std::fmt::Display) -> ApiError {
    ApiError::Internal(error.to_string())
}

impl Node {
    /// Open the data folder and the endpoint. If the node is a member of a cluster it takes up its work. While its disk has no
    /// space for that it answers its API, and goes on by itself once there is some.
    ///
    /// # Errors
    /// If the port is taken or the data cannot be read; never because other nodes are not there.
    pub async fn start(mut config: NodeConfig) -> Result<Self, ApiError> {
        let router = Router::new();
        let scope = config.socket.scope.clone();
        let (dir, ignore) = (config.data_dir.clone(), |_: &std::io::Error| {});
        let files = || std::future::ready(Files::new(&dir, config.storage.files.clone()));
        let data = with_room(&dir, ignore, files).await.map_err(internal)?;
        config.socket.reset_key = Some(with_room(&dir, ignore, || data.reset_key()).await.map_err(internal)?);
        let endpoint = Endpoint::bind(config.socket, router.clone()).map_err(internal)?;
        let saved = data.load().await.map_err(internal)?;
        let listen = data.listen(config.listen).await.map_err(internal)?;
        if listen != config.listen {
            endpoint.listen_at(listen).map_err(internal)?;
        }
        let node = Self(Arc::new(NodeParts {
            data,
            listen_at_start: config.listen,
            listen: Mutex::new(listen),
            advertise: config.advertise,
            hostname: config.hostname,
            labels: config.labels,
            controller: config.controller,
            clock: config.clock,
            storage: config.storage,
            limits: config.limits,
            membership: config.membership,
            mesh: config.mesh,
            engine: config.engine,
            api_socket: config.api_socket,
            measures: config.measures,
            time_scale: config.time_scale,
            actor_thread: ActorThread::here(),
            has_known_leader: Arc::default(),
            consensus: RaftActor::default().start(),
            scope,
            endpoint,
            router,
            metrics: Arc::new(Metrics::default()),
            rng: Mutex::new(ChaCha12Rng::seed_from_u64(config.seed)),
            stopping: watch::channel(false).0,
            lifecycle: Arc::default(),
            status: Mutex::default(),
            resumption: Resumption::default(),
            locked_start: Mutex::default(),
            unlock_tries: Mutex::new(Rate::new(locked_start::TRIES.0, (locked_start::TRIES.1, usize::MAX))),
            member: Mutex::default(),
        }));
        let collector = collect::NodeCollector(Arc::downgrade(&node.0));
        node.0.metrics.with_registry(|registry| registry.register_collector(Box::new(collector)));
        let found = node.find_identity(None).await?;
        if matches!(found, Found::Nothing) {
            return Ok(node);
        }
        if let Some(error) = saved.error.clone() {
            node.set_status(LocalState::Error, &error);
            return Ok(node);
        }
        let force_new_cluster = config.force_new_cluster;
        let Found::Opened(opened) = found else {
            if let Some(id) = node.certified_id().await {
                tokio::spawn(crate::task_runner::stop_leased((node.0.controller)(id), Default::default()));
            }
            node.wait_for_key(LockedStart { saved, force_new_cluster });
            return Ok(node);
        };
        node.set_status(LocalState::Pending, "");
        let guard = Arc::clone(&node.0.lifecycle).lock_owned().await;
        node.clone().resume_or_wait(guard, *opened, saved, force_new_cluster).await?;
        Ok(node)
    }

    /// Stop everything but the containers. The others are told, and replace its tasks only if it is not back soon.
    pub async fn stop(&self) {
        if let Some(member) = self.member() {
            member.announce_stop().await;
        }
        self.stop_with_host().await;
    }

    /// Stop because the host goes down, and its containers with it: their tasks are missed at once.
    pub async fn stop_with_host(&self) {
        self.0.stopping.send_replace(true);
        let _guard = self.0.lifecycle.lock().await;
        if let Some(member) = self.take_member() {
            member.stop().await;
        }
        self.0.endpoint.shutdown().await;
    }

    /// Drop all that the node holds without a message to anybody: for a caller that has aborted all of its tasks.
    pub fn abandon(&self) {
        drop(self.take_member());
    }

    #[must_use]
    pub fn metrics(&self) -> Arc<Metrics> {
        self.0.metrics.clone()
    }

    #[must_use]
    pub fn endpoint(&self) -> &Endpoint {
        &self.0.endpoint
    }

    /// Its raft, while it is a manager.
    #[must_use]
    pub fn raft(&self) -> Option<RaftHandle> {
        self.manager().map(|m| m.raft.clone())
    }

    /// Its task runner, while it is a member.
    #[must_use]
    pub fn task_runner(&self) -> Option<crate::task_runner::TaskRunnerHandle> {
        self.member().map(|m| m.runner.clone())
    }

    /// What its part of the mesh did, while it is a member and has one.
    #[must_use]
    pub fn mesh_stats(&self) -> Option<MeshStats> {
        self.member()?.mesh.as_ref().map(|mesh| mesh.stats())
    }

    /// What its part of the networks did, while it is a member and has one.
    #[must_use]
    pub fn overlay_stats(&self) -> Option<OverlayStats> {
        self.member()?.mesh.as_ref().map(|mesh| mesh.overlay())
    }

    /// What its name server did, while it is a member and has one.
    #[must_use]
    pub fn name_stats(&self) -> Option<NameStats> {
        self.member()?.mesh.as_ref().map(|mesh| mesh.names())
    }

    /// All that gossip knows, while it is a member.
    #[must_use]
    pub fn gossip(&self) -> View {
        self.member().map_or_else(|| View::from([]), |m| m.membership.view())
    }

    /// Run a change of this node's membership on its own thread and to its end, even if the caller goes away.
    async fn on_actor_thread<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T, ApiError>> + Send + 'static,
    ) -> Result<T, ApiError> {
        let (tx, rx) = tokio::sync::oneshot::channel();
        self.0.actor_thread.spawn(async move {
            let _ = tx.send(work.await);
        });
        rx.await.map_err(|_| ApiError::Internal("the node is stopping".into()))?
    }

    fn set_status(&self, state: LocalState, error: &str) {
        *self.0.status.lock() = (state, error.to_owned());
    }

    fn member(&self) -> Option<Arc<Member>> {
        self.0.member.lock().clone()
    }

    fn take_member(&self) -> Option<Arc<Member>> {
        self.0.router.set(None);
        self.0.member.lock().take()
    }

    fn manager(&self) -> Option<Arc<Manager>> {
        self.member().and_then(|m| m.manager())
    }

    fn need_member(&self) -> Result<Arc<Member>, ApiError> {
        let is_locked = self.0.status.lock().0 == LocalState::Locked;
        self.member().ok_or(if is_locked { ApiError::Locked } else { ApiError::NotInCluster })
    }

    fn need_manager(&self) -> Result<Arc<Manager>, ApiError> {
        let member = self.need_member()?;
        member.manager().ok_or(ApiError::NotManager)
    }

    fn random<T>(&self, make: impl FnOnce(&mut dyn RngCore) -> T) -> T {
        make(&mut *self.0.rng.lock())
    }

    fn advertise(&self, given: Option<&str>, towards: Option<SocketAddr>) -> Result<SocketAddr, ApiError> {
        choose_address(given.or(self.0.advertise.as_deref()), *self.0.listen.lock(), towards)
    }

    /// Listen where the user says who has this node enter a cluster.
    async fn listen(&self, given: Option<&str>) -> Result<(), ApiError> {
        let Some(given) = given else { return Ok(()) };
        let addr = address::of_host(given, PORT_DEFAULT)?;
        let before = *self.0.listen.lock();
        if addr != before {
            self.0.endpoint.listen_at(addr).map_err(|error| ApiError::Invalid(error.to_string()))?;
            *self.0.listen.lock() = addr;
            tracing::info!(%addr, %before, "the node listens elsewhere now");
        }
        self.0.data.keep_listen(self.0.listen_at_start, addr).await.map_err(internal)
    }

    fn open_tasks(&self) -> std::io::Result<Arc<dyn TaskStore>> {
        match &self.0.storage.tasks {
            Some(store) => Ok(store.clone()),
            None => Ok(Arc::new(RedbTaskStore::open(&self.0.data.tasks())?)),
        }
    }

    async fn start_new_member(
        &self,
        credentials: Credentials,
        saved: Saved,
    ) -> Result<Arc<Member>, ApiError> {
        let location = self.locate(&saved, None)?;
        self.start_member(location, Arc::new(credentials), saved, self.open_tasks().map_err(internal)?).await
    }

    async fn start_member(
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
        self.0.router.set(Some(&member));
        self.set_status(LocalState::Active, "");
        Ok(member)
    }

    async fn open_raft(
        &self,
        member: &Arc<Member>,
        force_new_cluster: bool,
    ) -> Result<RaftHandle, StartError> {
        let transport =
            Arc::new(router::RaftOverEndpoint::new(self.0.endpoint.clone(), member.addresses.clone()));
        let addr = member.addr().to_string();
        let mut config = RaftConfig::new(member.node_id(), addr, self.0.data.raft(), transport);
        config.timing = Timing::at(self.0.time_scale);
        if self.0.endpoint.keeps_alive() {
            config.timing = config.timing.with_packets();
        }
        config.force_new_cluster = force_new_cluster;
        config.unlock_key = member.lock.unlock_key();
        config.disk.clone_from(&self.0.storage.raft);
        config.tasks = self.0.scope.child();
        config.seed = Some(self.random(|rng| rng.next_u64()));
        let started = self.0.consensus.send(Start(config)).await;
        started.map_err(|error| StartError::Stopped(error.to_string()))?
    }

    fn start_manager(&self, member: &Arc<Member>, raft: RaftHandle) -> Arc<Manager> {
        member.lock.set_keys(raft.keys());
        let locking = Member::keep_locked(Arc::downgrade(member), raft.clone());
        let measures = member.figures.as_ref().zip(self.0.measures.as_ref());
        let (waker, waiting) = Waker::new();
        let loops = measures.map(|(figures, measures)| {
            let scaling = autoscaler::run(
                raft.clone(),
                Arc::clone(figures),
                self.0.clock.clone(),
                Arc::clone(&measures.ask),
                waiting,
            );
            let healing = healer::run(
                raft.clone(),
                member.node_id(),
                Arc::clone(figures),
                self.0.clock.clone(),
                Arc::clone(&measures.tell),
                self.random(|rng| rng.next_u64()),
            );
            (scaling, healing)
        });
        let manager = Manager::start(ManagerParts {
            node_id: member.node_id(),
            raft,
            consensus: self.0.consensus.clone(),
            endpoint: self.0.endpoint.clone(),
            addresses: member.addresses.clone(),
            clock: self.0.clock.clone(),
            metrics: self.0.metrics.clone(),
            seed: self.random(|rng| rng.next_u64()),
            scope: self.0.scope.child(),
            time_scale: self.0.time_scale,
            waker,
            has_known_leader: Arc::clone(&self.0.has_known_leader),
        });
        manager.spawn(locking);
        if let Some((scaling, healing)) = loops {
            manager.spawn(scaling);
            manager.spawn(healing);
        }
        member.set_manager(Some(manager.clone()));
        manager
    }

    /// Forget consensus, except for the retained vote: the node is no voter any more, and may become one again.
    async fn forget_log(&self, member: &Member) -> std::io::Result<()> {
        let (dir, disk, unlock_key) =
            (self.0.data.raft(), self.0.storage.raft.as_ref(), member.lock.unlock_key());
        crate::raft::retain_vote(&dir, disk, member.node_id(), unlock_key.as_ref()).await?;
        // Not before: a worker starts without the unlock key, and could not read any more what it had promised.
        member.unseal_identity().await?;
        crate::raft::forget(&dir, disk).await
    }

    /// Forget the cluster: its consensus, wherever that is kept, and then the rest.
    async fn wipe(&self) -> std::io::Result<()> {
        if let Some(disk) = &self.0.storage.raft {
            for name in disk.list().await? {
                disk.remove(&name).await?;
            }
        }
        if let Some(Measures { file, .. }) = &self.0.measures
            && let Err(error) = std::fs::remove_file(file)
            && error.kind() != std::io::ErrorKind::NotFound
        {
            return Err(error);
        }
        self.0.data.wipe().await
    }

    /// The cluster removed this node: it stops its tasks, and shows an error until it leaves.
    async fn removed(&self, why: &str) {
        let _guard = self.0.lifecycle.lock().await;
        tracing::error!(why, "this node is a member no longer");
        // At once: to stop its tasks may take their whole grace.
        self.set_status(LocalState::Error, why);
        if let Some(member) = self.take_member() {
            let _ = member.runner.leave().await;
            member.remember(|saved| saved.error = Some(why.to_owned())).await;
            member.tasks_gone().await;
            member.leave_host().await;
            member.stop().await;
        }
        self.0.endpoint.set_credentials(None);
    }

    async fn forget_other_managers(&self, member: &Arc<Member>) -> Result<(), ApiError> {
        let manager = self.need_manager()?;
        let id = member.node_id();
        wait_for_lead(&manager.raft).await?;
        let now = (self.0.clock)();
        let state = manager.raft.state();
        let mut writes =
            vec![Write::NodeManager(id, Some(ManagerStatus { addr: member.addr().to_string() }))];
        for other in state.nodes().filter(|n| n.id != id && n.spec.role == Role::Manager) {
            let spec = NodeSpec { role: Role::Worker, ..other.spec.clone() };
            writes.push(Write::NodeSpec(other.id, spec));
            writes.push(Write::NodeManager(other.id, None));
        }
        let command = Command { at: now, writes, ..Command::default() };
        manager.raft.propose(command).await.map(|_| ()).map_err(propose_error)
    }

    async fn found_cluster(&self, options: InitOptions) -> Result<NodeId, ApiError> {
        self.listen(options.listen.as_deref()).await?;
        let addr = self.advertise(options.advertise.as_deref(), None)?;
        let now = (self.0.clock)();
        let (node_id, cluster_id) = self.random(|rng| (NodeId::random(rng), ClusterId::random(rng)));
        let authority =
            CertificateAuthority::create(cluster_id, now, now.plus(ROOT_LIFE)).map_err(internal)?;
        let root_ca = authority.to_root_ca();
        let key = NodeKey::generate().map_err(internal)?;
        let identity = Identity { node_id, role: Role::Manager, cluster_id, as_of: 0 };
        let csr = key.csr().map_err(internal)?;
        let until = now.plus(options.spec.ca.node_cert_expiry);
        let cert = authority.sign(&csr, &identity, now, until).map_err(internal)?;
        let credentials = Credentials::new(key, cert, root_ca.cert_der.clone()).map_err(internal)?;
        let tokens = JoinTokens {
            worker: JoinToken::generate(&root_ca.cert_der).map_err(internal)?.to_string(),
            manager: JoinToken::generate(&root_ca.cert_der).map_err(internal)?.to_string(),
        };
        let mut spec = options.spec;
        // A cluster that was begun with this release has no older one to go back to.
        spec.labels.insert(FOUNDED_LABEL.into(), Release::THIS.numbers());
        let cluster = Cluster { meta: Default::default(), id: cluster_id, spec, root_ca, tokens };
        let node = NodeObject {
            id: node_id,
            spec: NodeSpec { role: Role::Manager, availability: options.availability, ..NodeSpec::default() },
            status: NodeStatus {
                state: NodeState::Unknown,
                message: "founded the cluster".into(),
                since: now,
            },
            role: Role::Manager,
            manager: Some(ManagerStatus { addr: addr.to_string() }),
            ..NodeObject::default()
        };
        let managers = vec![shoal_wire::v1::ManagerAddr { node_id, addr: addr.to_string() }];
        let saved = Saved { incarnation: 1, managers, advertise: options.advertise, error: None };
        self.0.data.enter(&saved, &credentials).await.map_err(internal)?;
        let member = self.start_new_member(credentials, saved).await?;
        let raft = self.open_raft(&member, false).await.map_err(internal)?;
        raft.bootstrap().await.map_err(internal)?;
        let manager = self.start_manager(&member, raft);
        wait_for_lead(&manager.raft).await?;
        let mut writes = vec![Write::Cluster(Box::new(cluster)), Write::NodeCreate(Box::new(node))];
        writes.extend(options.unlock_key.map(|key| Write::UnlockKey(Some(key))));
        let expects = vec![Expect::Absent(ObjectId::Cluster)];
        let command = Command { at: now, expects, writes, ..Command::default() };
        manager.raft.propose(command).await.map_err(propose_error)?;
        self.begin_life(&member, SETTLE);
        member.first_session(self.0.time_scale.of(FIRST_SESSION_TIMEOUT)).await;
        Ok(node_id)
    }

    /// Become a member, and a manager without a vote if that is the token's role.
    async fn enter(&self, options: JoinOptions) -> Result<(Arc<Member>, Option<RaftHandle>), ApiError> {
        self.listen(options.listen.as_deref()).await?;
        let mut remotes = Vec::new();
        for remote in &options.remotes {
            remotes.push(resolve_address(remote, PORT_DEFAULT)?);
        }
        let first = *remotes
            .first()
            .ok_or_else(|| ApiError::Invalid("RemoteAddrs: at least one manager is needed".into()))?;
        let addr = self.advertise(options.advertise.as_deref(), Some(first))?;
        let node_id = self.random(|rng| NodeId::random(rng));
        let addr_text = addr.to_string();
        let joining = Joining {
            node_id,
            addr: &addr_text,
            hostname: &self.0.hostname,
            availability: options.availability,
        };
        let (credentials, joined) =
            crate::identity::join(&self.0.endpoint, &remotes, &options.token, &joining, &self.0.clock)
                .await
                .map_err(join_error)?;
        let mut managers = joined.managers;
        if managers.is_empty() {
            return Err(ApiError::Internal("the manager named no managers".into()));
        }
        managers.sort();
        let saved = Saved { incarnation: 1, managers, advertise: options.advertise, error: None };
        self.0.data.enter(&saved, &credentials).await.map_err(internal)?;
        let member = self.start_new_member(credentials, saved).await?;
        if joined.role != Role::Manager {
            return Ok((member, None));
        }
        let raft = self.open_raft(&member, false).await.map_err(internal)?;
        self.start_manager(&member, raft.clone());
        Ok((member, Some(raft)))
    }

    /// Undo a failed init or join: the node is as it was before.
    async fn undo(&self) {
        if let Some(member) = self.take_member() {
            member.stop().await;
        }
        self.0.endpoint.set_credentials(None);
        if let Err(error) = self.wipe().await {
            tracing::error!(%error, "cannot clean the data folder");
        }
        self.set_status(LocalState::Inactive, "");
    }

    fn may_enter(&self) -> Result<(), ApiError> {
        let state = self.0.status.lock().0;
        if state == LocalState::Inactive { Ok(()) } else { Err(ApiError::AlreadyMember) }
    }
}

async fn wait_for_lead(raft: &RaftHandle) -> Result<(), ApiError> {
    let mut leadership = raft.leadership();
    let led = async { while !leadership.borrow_and_update().is_me && leadership.changed().await.is_ok() {} };
    tokio::time::timeout(Duration::from_secs(10), led)
        .await
        .map_err(|_| ApiError::NoLeader("this manager did not become the leader in time".into()))
}

fn join_error(error: JoinError) -> ApiError {
    match error {
        JoinError::Token(_) | JoinError::Refused(_) | JoinError::OtherAuthority(_) => {
            ApiError::Invalid(error.to_string())
        }
        JoinError::Unreachable(_) => ApiError::NoLeader(error.to_string()),
        JoinError::Answer(_) => ApiError::Internal(error.to_string()),
    }
}

fn propose_error(error: ProposeError) -> ApiError {
    match error {
        ProposeError::Refused(refused) => ApiError::Refused(refused),
        ProposeError::NoLeader(why) => ApiError::NoLeader(why),
        ProposeError::TooLarge { .. } => ApiError::Invalid(error.to_string()),
        ProposeError::Overloaded(_) | ProposeError::Stopped(_) => ApiError::NotReady(error.to_string()),
        // It may have been committed.
        other => ApiError::NoLeader(other.to_string()),
    }
}

#[async_trait]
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

    async fn init(&self, options: InitOptions) -> Result<NodeId, ApiError> {
        let node = self.clone();
        self.on_actor_thread(async move { node.init_here(options).await }).await
    }

    async fn join(&self, options: JoinOptions) -> Result<NodeId, ApiError> {
        let node = self.clone();
        self.on_actor_thread(async move { node.join_here(options).await }).await
    }

    async fn leave(&self, force: bool) -> Result<(), ApiError> {
        let node = self.clone();
        self.on_actor_thread(async move { node.leave_here(force).await }).await
    }

    async fn unlock(&self, key: UnlockKey) -> Result<(), ApiError> {
        let node = self.clone();
        self.on_actor_thread(async move { node.unlock_here(key).await }).await
    }

    async fn set_managers(&self, remotes: Vec<String>) -> Result<Vec<(NodeId, SocketAddr)>, ApiError> {
        let (node, addrs) = (self.clone(), relocation::resolve_all(remotes).await?);
        self.0.resumption.has_room()?;
        self.on_actor_thread(async move {
            let _guard = node.0.lifecycle.lock().await;
            node.need_member()?.set_manager_addresses(&addrs).await
        })
        .await
    }

    fn state(&self) -> Result<State, ApiError> {
        Ok(self.need_manager()?.raft.state())
    }

    async fn read(&self) -> Result<(State, Freshness), ApiError> {
        let raft = self.need_manager()?.raft.clone();
        let freshness =
            match tokio::time::timeout(self.0.time_scale.of(READ_FRESH_TIMEOUT), raft.read_index()).await {
                Ok(Ok(_)) => Freshness::Fresh,
                Ok(Err(error)) => Freshness::Stale(error.to_string()),
                Err(_) => Freshness::Stale("the leader did not confirm in time".into()),
            };
        Ok((raft.state(), freshness))
    }

    async fn propose(&self, command: Command) -> Result<u64, ApiError> {
        let raft = self.need_manager()?.raft.clone();
        raft.propose(command).await.map_err(propose_error)
    }

    async fn attach(&self, ask: AttachRequest) -> Result<Vec<Arc<Attachment>>, ApiError> {
        self.need_member()?.attach(ask).await
    }

    fn events(&self) -> Result<EventStream, ApiError> {
        Ok(self.need_manager()?.raft.events())
    }

    async fn engine_of(&self, node: NodeId) -> Result<EngineConnection, ApiError> {
        let member = self.need_member()?;
        if member.node_id() == node {
            return member.own_engine().await;
        }
        let state = self.need_manager()?.raft.state();
        let known = state.node(node).ok_or_else(|| ApiError::Invalid(format!("node {node} not found")))?;
        member.engine_of(known).await
    }

    fn leader(&self) -> Option<NodeId> {
        self.manager().and_then(|m| m.raft.leadership().borrow().leader)
    }

    fn mesh(&self) -> MeshStats {
        self.mesh_stats().unwrap_or_default()
    }

    fn figures(&self) -> Board {
        let now = (self.0.clock)();
        self.member().and_then(|member| Some(member.figures.as_ref()?.board(now))).unwrap_or_default()
    }

    async fn outside_numbers(&self, urls: Vec<(ServiceId, String)>) -> BTreeMap<ServiceId, f64> {
        let Some(measures) = &self.0.measures else { return BTreeMap::new() };
        autoscaler::numbers(&measures.ask, urls.into_iter()).await
    }

    async fn history(&self, plot: Plot) -> Result<Vec<Point>, ApiError> {
        self.need_member()?.history(plot).await
    }

    fn reachable_managers(&self) -> Vec<NodeId> {
        let Some(member) = self.member() else { return Vec::new() };
        let Some(manager) = member.manager() else { return Vec::new() };
        let by_raft = manager.raft.reachable();
        if manager.raft.leadership().borrow().is_me {
            return by_raft.into_iter().collect();
        }
        let voters = manager.raft.voters();
        // The leader has found out who is up. Without one, gossip is the best that there is.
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

impl Node {
    async fn init_here(&self, options: InitOptions) -> Result<NodeId, ApiError> {
        self.0.resumption.has_room()?;
        let _guard = self.0.lifecycle.lock().await;
        if options.force_new_cluster {
            return self.begin_anew().await;
        }
        self.may_enter()?;
        self.set_status(LocalState::Pending, "");
        let result = self.found_cluster(options).await;
        if result.is_err() {
            self.undo().await;
        }
        result
    }

    async fn join_here(&self, options: JoinOptions) -> Result<NodeId, ApiError> {
        self.0.resumption.has_room()?;
        let _guard = self.0.lifecycle.lock().await;
        self.may_enter()?;
        self.set_status(LocalState::Pending, "");
        let (member, raft) = match self.enter(options).await {
            Ok(entered) => entered,
            Err(error) => {
                self.undo().await;
                return Err(error);
            }
        };
        self.begin_life(&member, Duration::ZERO);
        // From here on the managers may count on its vote: its log must stay, even if the rest fails.
        if let Some(raft) = raft {
            self.until_voter(&member, &raft).await?;
        }
        member.first_session(self.0.time_scale.of(FIRST_SESSION_TIMEOUT)).await;
        Ok(member.node_id())
    }

    async fn leave_here(&self, force: bool) -> Result<(), ApiError> {
        self.0.resumption.has_room()?;
        let _guard = self.0.lifecycle.lock().await;
        if self.0.status.lock().0 == LocalState::Inactive {
            return Err(ApiError::NotInCluster);
        }
        if !force && self.0.locked_start.lock().is_some() {
            return Err(ApiError::Locked);
        }
        if let (Some(member), Some(manager)) = (self.member(), self.manager()) {
            member.orders.set_leaving(true);
            let may = tokio::select! {
                biased;
                () = self.to_stop() => Err(ApiError::Internal("the node is stopping".into())),
                may = self.may_leave(&manager, force) => may,
            };
            may.inspect_err(|_| member.orders.set_leaving(false))?;
        }
        if let Some(member) = self.take_member() {
            let _ = member.runner.leave().await;
            tokio::select! {
                biased;
                () = self.to_stop() => {}
                () = member.tasks_gone() => {}
            }
            member.leave_host().await;
            member.stop().await;
        }
        if self.0.locked_start.lock().is_some()
            && let Some(id) = self.certified_id().await
        {
            self.end_tasks(id, self.open_tasks().map_err(internal)?).await;
        }
        self.0.endpoint.set_credentials(None);
        self.wipe().await.map_err(internal)?;
        *self.0.locked_start.lock() = None;
        self.set_status(LocalState::Inactive, "");
        Ok(())
    }

    /// Wait until the node is to stop.
    async fn to_stop(&self) {
        let _ = self.0.stopping.subscribe().wait_for(|stopping| *stopping).await;
    }

    /// Follow a new role, or the end of the membership, in a task of its own: that may abort the task which asks for it.
    fn spawn_on_actor_thread(&self, work: impl Future<Output = ()> + Send + 'static) {
        if !self.0.actor_thread.spawn(work) {
            tracing::error!("too many changes of this node's membership wait");
        }
    }

    /// `--force-new-cluster` through the API.
    async fn begin_anew(&self) -> Result<NodeId, ApiError> {
        let member = self.member().ok_or_else(|| {
            ApiError::Invalid("ForceNewCluster: this node is not a member of a cluster".into())
        })?;
        let manager = self.need_manager()?;
        member.set_manager(None);
        manager.stop().await;
        let raft = self.open_raft(&member, true).await.map_err(internal)?;
        self.start_manager(&member, raft);
        self.forget_other_managers(&member).await?;
        Ok(member.node_id())
    }

    async fn may_leave(&self, manager: &Arc<Manager>, force: bool) -> Result<(), ApiError> {
        let voters = manager.raft.voters();
        if !force {
            let reason = if voters.len() <= 1 {
                "Removing the last manager erases all current state of the swarm. Use `--force` to ignore this message."
            } else {
                "You are attempting to leave the swarm on a node that is participating as a manager. Demote it first, or use `--force` to suppress this message."
            };
            return Err(ApiError::Conflict(reason.into()));
        }
        if voters.len() > 1
            && let Some(id) = self.member().map(|m| m.node_id())
            && let Err(error) = manager.raft.remove_voter(id).await
        {
            tracing::warn!(%error, "leaves without giving its vote up");
        }
        Ok(())
    }
}
