//! A fake node with an in-memory cluster state. Commands apply immediately, and tasks run as soon
//! as they are created.

// Other packages include this file, so the path must not depend on its module.
#[path = "fake_uploads.rs"]
mod uploads;

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use shoal_actors::api::{
    ApiError, ApiSockets, BackupApi, ContainerApi, CreateError, CreatedContainer, EngineApi, EventStream,
    Freshness, InitOptions, JoinOptions, Local, LocalState, MonitoringApi, NodeApi, PeeringApi, UploadStore,
};
use shoal_actors::engine::{EngineConnection, ForwardRequest};
use shoal_agent::attach::{self, AttachError, AttachRequest};
use shoal_agent::doctor::{Finding, NodeReport};
use shoal_agent::metrics::{Plot, Point, Sample};
use shoal_agent::metrics_cache::{MetricsCache, NodeMetrics};
use shoal_agent::problems::ProblemReport;
use shoal_control::problems::problems;
use shoal_control::scheduler::Scheduler;
use shoal_model::problems::Problem;
use shoal_model::version::ShoalVersion;
use shoal_model::*;
use shoal_model::{EngineImage, ImageUser, Metric, ServiceId};
use shoal_net::mesh::{MeshStats, PortStats};
use shoal_net::pki::ca::{CertificateAuthority, ROOT_VALIDITY};
use shoal_state::root_rotation::next_step;
use shoal_state::storage::{DataReader, VolumeFuture};
use shoal_state::store::{Command, ContainerChange, Event, State, Write};
use tokio::sync::{Barrier, broadcast, watch};

use self::uploads::FakeUploads;

/// Faults that tests can inject.
#[derive(Debug, Clone, Default)]
pub(super) struct Faults {
    pub(super) is_disk_full: bool,
    /// The ports that this node reports as not served.
    pub(super) port_errors: Vec<shoal_agent::port_errors::PortError>,
    /// The problems that this node reports about itself.
    pub(super) reported: Vec<Problem>,
    /// Replaces the problems that the manager detects.
    pub(super) problems: Option<Vec<Problem>>,
    /// The results of this node's own checks.
    pub(super) findings: Vec<Finding>,
    /// Writes fail for lack of a leader.
    pub(super) no_leader: bool,
    /// Writes never return.
    pub(super) hang: bool,
    /// Reads are marked as stale.
    pub(super) stale: bool,
    /// Managers that are reported as unreachable.
    pub(super) unreachable: Vec<NodeId>,
    /// The oldest version that a member runs, unless that is the current one.
    pub(super) oldest_version: Option<ShoalVersion>,
    /// Nodes that fail to create containers.
    pub(super) broken_engines: Vec<NodeId>,
    /// A write of another client, which commits just before the next proposal.
    pub(super) concurrent_write: Option<Write>,
    /// The next change waits at this barrier twice before it commits.
    pub(super) pause: Option<Arc<Barrier>>,
}

struct Inner {
    state: State,
    index: u64,
    next_id: u128,
    reads: usize,
    local: Local,
    faults: Faults,
    reconciles: bool,
    engines: BTreeMap<NodeId, PathBuf>,
    images: BTreeMap<(NodeId, String), EngineImage>,
    /// While locked, the unlock key and the local state to restore.
    locked: Option<(UnlockKey, Local)>,
    is_unlock_key_unread: bool,
    /// Replaced when the node leaves, which ends the event streams.
    role: watch::Sender<()>,
}

pub(super) struct Fake {
    inner: Mutex<Inner>,
    pub(super) uploads: Arc<FakeUploads>,
    events: broadcast::Sender<Arc<[Event]>>,
}

pub(super) const OWN: NodeId = NodeId::from_u128(1);

fn description(hostname: &str) -> NodeDescription {
    NodeDescription {
        hostname: hostname.to_owned(),
        platform: Platform { os: "linux".into(), architecture: "x86_64".into() },
        resources: Resources { nano_cpus: 2_000_000_000, memory_bytes: 8 << 30, ..Resources::default() },
        engine: EngineInfo { version: "20.10.24".into(), ..EngineInfo::default() },
        addr: "10.1.1.1:2377".into(),
    }
}

impl Fake {
    pub(super) fn is_unlock_key_unread(&self) -> bool {
        self.inner.lock().is_unlock_key_unread
    }

    /// Creates a node that is not part of a cluster.
    pub(super) fn inactive() -> Arc<Self> {
        let local = Local { description: Some(description("host1")), ..Local::default() };
        let inner = Inner {
            state: State::default(),
            index: 0,
            next_id: 1000,
            reads: 0,
            local,
            faults: Faults::default(),
            reconciles: true,
            engines: BTreeMap::new(),
            images: BTreeMap::new(),
            locked: None,
            is_unlock_key_unread: false,
            role: watch::Sender::default(),
        };
        Arc::new(Self { inner: Mutex::new(inner), uploads: Arc::default(), events: broadcast::channel(64).0 })
    }

    /// Creates the manager of a single-node cluster.
    pub(super) fn manager() -> Arc<Self> {
        let fake = Self::inactive();
        fake.begin(&InitOptions {
            listen: None,
            advertise: None,
            spec: ClusterSpec::default(),
            availability: Availability::Active,
            force_new_cluster: false,
            unlock_key: None,
        });
        fake
    }

    fn begin(&self, options: &InitOptions) {
        {
            let mut inner = self.inner.lock();
            inner.local.state = LocalState::Active;
            inner.local.is_manager = true;
            inner.local.node_id = Some(OWN);
            inner.local.cluster_id = Some(ClusterId::from_u128(99));
            inner.local.addr = Some(SocketAddr::from(([10, 1, 1, 1], 2377)));
            inner.local.managers = vec![(OWN, "10.1.1.1:2377".to_owned())];
        }
        let (id, now) = (ClusterId::from_u128(99), Timestamp(1_800_000_000_000));
        let ca = CertificateAuthority::create(id, now, now.plus(ROOT_VALIDITY)).unwrap();
        let cluster = Cluster {
            meta: Meta::default(),
            id: ClusterId::from_u128(99),
            spec: options.spec.clone(),
            root_ca: ca.to_root_ca(),
            tokens: JoinTokens {
                worker: "SWMTKN-1-digest-workersecret".into(),
                manager: "SWMTKN-1-digest-managersecret".into(),
            },
        };
        let unlock_key = options.unlock_key.clone().map(|key| Write::UnlockKey(Some(key)));
        self.apply([Write::Cluster(Box::new(cluster))].into_iter().chain(unlock_key).collect());
        self.add_node(OWN, "host1", Role::Manager, NodeState::Ready);
    }

    /// Simulates a restart with autolock enabled.
    pub(super) fn restart_locked(&self) {
        let mut inner = self.inner.lock();
        let key = inner.state.unlock_key().cloned().unwrap();
        let error = ApiError::Locked.to_string();
        let locked = Local { state: LocalState::Locked, error, ..Local::default() };
        let before = std::mem::replace(&mut inner.local, locked);
        inner.locked = Some((key, before));
    }

    pub(super) fn add_node(&self, id: NodeId, hostname: &str, role: Role, state: NodeState) {
        let manager = (role == Role::Manager).then(|| ManagerStatus { addr: "10.1.1.1:2377".to_owned() });
        let node = Node {
            id,
            spec: NodeSpec { role, ..NodeSpec::default() },
            description: Some(description(hostname)),
            status: NodeStatus { state, ..NodeStatus::default() },
            role,
            manager,
            ..Node::default()
        };
        self.apply(vec![Write::NodeCreate(Box::new(node))]);
    }

    pub(super) fn add_image(&self, name: &str, image: EngineImage) {
        self.inner.lock().images.insert((image.node, name.to_owned()), image);
    }

    /// Disables automatic reconciliation.
    pub(super) fn disable_reconciling(&self) {
        self.inner.lock().reconciles = false;
    }

    /// Sets the engine socket of `node`.
    pub(super) fn set_engine(&self, node: NodeId, socket: &std::path::Path) {
        self.inner.lock().engines.insert(node, socket.to_owned());
    }

    /// Modifies the injected faults.
    pub(super) fn faults(&self, change: impl FnOnce(&mut Faults)) {
        change(&mut self.inner.lock().faults);
    }

    /// Modifies the node's local state.
    pub(super) fn local(&self, change: impl FnOnce(&mut Local)) {
        change(&mut self.inner.lock().local);
    }

    /// Returns the number of reads that would have contacted the leader.
    pub(super) fn reads(&self) -> usize {
        self.inner.lock().reads
    }

    pub(super) fn now(&self) -> State {
        self.inner.lock().state.clone()
    }

    /// Applies `writes`, panicking if they are rejected.
    pub(super) fn apply(&self, writes: Vec<Write>) {
        self.commit(Command { writes, ..Command::default() }).unwrap();
    }

    /// Acts as the leader until all releases have ended. Their jobs succeed.
    pub(super) fn run_releases(&self) {
        // Tasks start at time 0, so their monitor periods are over.
        let now = Timestamp(3_600_000);

        for _ in 0..100 {
            let state = self.now();
            if state.releases().unfinished().next().is_none() {
                return;
            }

            let jobs = state.services().filter(|service| service.spec.mode.is_job());
            for task in jobs.flat_map(|job| state.tasks_of_service(job.id)) {
                let status = TaskStatus { state: TaskState::Complete, ..task.status.clone() };
                self.apply(vec![Write::TaskStatus(task.id, status)]);
            }

            for step in shoal_control::releases::decide(&self.now(), None, Timestamp(0), now).steps {
                self.apply(step.writes);
            }
        }
        panic!("a release has not ended: {:?}", self.now().releases().unfinished().next());
    }

    fn commit(&self, command: Command) -> Result<u64, ApiError> {
        let mut inner = self.inner.lock();
        inner.index += 1;
        let index = inner.index;
        let mut events = inner.state.apply(index, 1, command)?.events;
        let mut writes = Vec::new();
        for service in inner.state.services().cloned().collect::<Vec<_>>() {
            writes.extend(reconcile(&mut inner, &service));
        }
        for gone in inner.state.services_with_tasks().collect::<Vec<_>>() {
            if inner.state.service(gone).is_none() {
                writes.extend(inner.state.tasks_of_service(gone).map(|t| Write::TaskRemove(t.id)));
            }
        }
        if inner.reconciles && !writes.is_empty() {
            inner.index += 1;
            let index = inner.index;
            events.extend(inner.state.apply(index, 1, Command { writes, ..Command::default() })?.events);
        }
        while inner.reconciles {
            let writes = of_root(&inner.state);
            if writes.is_empty() {
                break;
            }
            inner.index += 1;
            let index = inner.index;
            events.extend(inner.state.apply(index, 1, Command { writes, ..Command::default() })?.events);
        }
        // Sending only fails if there are no subscribers.
        let _ = self.events.send(events.into());
        Ok(index)
    }
}

/// Returns the writes that advance a CA rotation by one step, for all nodes and the leader.
pub(super) fn of_root(state: &State) -> Vec<Write> {
    let Some(rotation) = state.root_rotation() else { return Vec::new() };
    let nodes = state.nodes_behind().map(|node| Write::NodeTrust(node, rotation.wanted()));
    nodes.chain(next_step(state)).collect()
}

/// Returns the writes that bring a service's tasks to their desired state in one step.
fn reconcile(inner: &mut Inner, service: &Service) -> Vec<Write> {
    let slots: Vec<Slot> = match service.spec.mode {
        ServiceMode::Replicated { replicas } => (1..=replicas).map(Slot::Replica).collect(),
        ServiceMode::ReplicatedJob { completions, .. } => (1..=completions).map(Slot::Replica).collect(),
        ServiceMode::Global | ServiceMode::GlobalJob => {
            inner.state.nodes().map(|n| Slot::Node(n.id)).collect()
        }
    };
    let mut writes = Vec::new();
    let tasks: Vec<_> = inner.state.tasks_of_service(service.id).cloned().collect();
    for task in &tasks {
        let outdated = task.spec_version < service.task_spec_version;
        if outdated || !slots.contains(&task.slot) {
            writes.push(Write::TaskRemove(task.id));
        }
    }
    for slot in slots {
        if tasks.iter().any(|t| t.slot == slot && t.spec_version >= service.task_spec_version) {
            continue;
        }
        inner.next_id += 1;
        let node = if let Slot::Node(node) = slot { node } else { OWN };
        let id = TaskId::from_u128(inner.next_id);
        writes.push(Write::TaskCreate(
            Task {
                spec_version: service.meta.spec_version,
                ..Task::new(id, service.id, service.spec.name.as_str(), slot, Arc::clone(&service.spec.task))
            }
            .into(),
        ));
        let ports = service.spec.endpoint.ports.clone();
        writes.push(Write::TaskAssign { id, node, ports, message: String::new(), at: Timestamp(0) });
        let container = ContainerStatus { container_id: "c0ffee".into(), ..Default::default() };
        let status = TaskStatus {
            state: TaskState::Running,
            message: "started".into(),
            container: Some(container),
            ..TaskStatus::default()
        };
        writes.push(Write::TaskStatus(id, status));
    }
    writes
}

impl NodeApi for Fake {
    fn local(&self) -> Local {
        self.inner.lock().local.clone()
    }

    fn problems(&self, state: &State, now: Timestamp) -> Vec<Problem> {
        let injected = self.inner.lock().faults.problems.clone();
        injected.unwrap_or_else(|| problems(state, self.leader(), &self.node_metrics(), Some(OWN), now))
    }

    fn init(&self, options: InitOptions) -> BoxFuture<'_, Result<NodeId, ApiError>> {
        Box::pin(async move {
            if NodeApi::local(self).state != LocalState::Inactive {
                return Err(ApiError::AlreadyMember);
            }
            self.begin(&options);
            Ok(OWN)
        })
    }

    fn join(&self, options: JoinOptions) -> BoxFuture<'_, Result<NodeId, ApiError>> {
        Box::pin(async move {
            if !options.token.starts_with("SWMTKN-1-") {
                return Err(ApiError::Invalid("invalid join token".into()));
            }
            self.local(|local| {
                local.state = LocalState::Active;
                local.node_id = Some(OWN);
            });
            Ok(OWN)
        })
    }

    fn leave(&self, _force: bool) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move {
            let mut inner = self.inner.lock();
            inner.local = Local { description: inner.local.description.clone(), ..Local::default() };
            inner.state = State::default();
            inner.role = watch::Sender::default();
            Ok(())
        })
    }

    fn set_managers(&self, _: Vec<String>) -> BoxFuture<'_, Result<Vec<(NodeId, SocketAddr)>, ApiError>> {
        Box::pin(async move { Err(ApiError::NotInCluster) })
    }

    fn set_unlock_key_unread(&self, is_unread: bool) {
        self.inner.lock().is_unlock_key_unread = is_unread;
    }

    fn unlock(&self, key: UnlockKey) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move {
            let mut inner = self.inner.lock();
            let (right, before) = inner.locked.clone().ok_or(ApiError::NotLocked)?;
            if key != right {
                return Err(ApiError::WrongUnlockKey);
            }
            (inner.locked, inner.local) = (None, before);
            Ok(())
        })
    }

    fn state(&self) -> Result<State, ApiError> {
        let inner = self.inner.lock();
        match (inner.local.state, inner.local.is_manager) {
            (LocalState::Active, true) => Ok(inner.state.clone()),
            (LocalState::Active, false) => Err(ApiError::NotManager),
            (LocalState::Locked, _) => Err(ApiError::Locked),
            _ => Err(ApiError::NotInCluster),
        }
    }

    fn read(&self) -> BoxFuture<'_, Result<(State, Freshness), ApiError>> {
        Box::pin(async move {
            self.inner.lock().reads += 1;
            let stale = self.inner.lock().faults.stale;
            let freshness =
                if stale { Freshness::Stale("no quorum for 3 s".into()) } else { Freshness::Fresh };
            Ok((self.state()?, freshness))
        })
    }

    fn propose(&self, command: Command) -> BoxFuture<'_, Result<u64, ApiError>> {
        Box::pin(async move {
            let faults = self.inner.lock().faults.clone();
            self.state()?;
            if faults.hang {
                std::future::pending::<()>().await;
            }
            if faults.no_leader {
                return Err(ApiError::NoLeader("2 of 3 managers are unreachable".into()));
            }
            // The record of an earlier denial is proposed in the background.
            let is_change = command.writes.iter().any(|write| !matches!(write, Write::Audit(..)));
            if let Some(barrier) = faults.pause.filter(|_| is_change) {
                self.faults(|faults| faults.pause = None);
                barrier.wait().await;
                barrier.wait().await;
            }
            if let Some(write) = faults.concurrent_write {
                self.faults(|faults| faults.concurrent_write = None);
                self.apply(vec![write]);
            }
            self.commit(command)
        })
    }

    fn events(&self) -> Result<EventStream, ApiError> {
        self.state()?;
        Ok(EventStream::new(self.events.subscribe(), self.inner.lock().role.subscribe()))
    }

    fn leader(&self) -> Option<NodeId> {
        Some(OWN)
    }

    fn reachable_managers(&self) -> Vec<NodeId> {
        let inner = self.inner.lock();
        let reached = |id: &NodeId| !inner.faults.unreachable.contains(id);
        inner.state.nodes().filter(|n| n.manager.is_some()).map(|n| n.id).filter(reached).collect()
    }

    fn members_run(&self, since: ShoalVersion) -> bool {
        self.inner.lock().faults.oldest_version.is_none_or(|oldest| oldest >= since)
    }
}

impl ContainerApi for Fake {
    fn attach(&self, request: AttachRequest) -> BoxFuture<'_, Result<Vec<Arc<Attachment>>, ApiError>> {
        Box::pin(self.attach_on(OWN, request))
    }

    fn network(&self, id: NetworkId) -> BoxFuture<'_, Result<Arc<Network>, ApiError>> {
        Box::pin(async move { self.now().network(id).cloned().ok_or(ApiError::NotInCluster) })
    }

    /// Schedules and records the container without contacting an engine.
    fn create_container(
        &self,
        container: ClusterContainer,
        volumes: Vec<ClusterVolume>,
        request: CreateRequest,
    ) -> BoxFuture<'_, Result<CreatedContainer, CreateError>> {
        Box::pin(async move {
            let state = self.now();
            let node =
                Scheduler::new(&state).choose_node(&state, &container).map_err(CreateError::Unplaceable)?;
            if self.inner.lock().faults.broken_engines.contains(&node) {
                return Err(CreateError::NodeFailed { node, message: "no engine".into(), may_exist: false });
            }
            // Always store the request in the record, so that tests can inspect it.
            let spec =
                ClusterContainerSpec { reschedule_request: Some(request), ..(*container.spec).clone() };
            let container = ClusterContainer { spec: Arc::new(spec), ..container };
            let changes = [
                ContainerChange::Create(Box::new(container.clone())),
                ContainerChange::Assign(node),
                ContainerChange::Created(format!("{:064x}", container.id.as_u128()).chars().rev().collect()),
            ];
            let volumes = volumes.into_iter().map(|volume| Write::ClusterVolumeCreate(volume.into()));
            let writes = volumes.chain(changes.map(|change| change.to(&container))).collect();
            self.commit(Command { writes, at: Timestamp(state.applied()), ..Command::default() })?;
            let container = Arc::clone(self.now().container(container.id).unwrap());
            Ok(CreatedContainer { container, warnings: Vec::new() })
        })
    }

    fn attach_on(
        &self,
        node: NodeId,
        request: AttachRequest,
    ) -> BoxFuture<'_, Result<Vec<Arc<Attachment>>, ApiError>> {
        Box::pin(async move {
            if NodeApi::local(self).state != LocalState::Active {
                return Err(ApiError::NotInCluster);
            }
            if self.inner.lock().faults.no_leader {
                return Err(ApiError::NoLeader("2 of 3 managers are unreachable".into()));
            }
            let mut plan = attach::plan(&self.now(), node, &request).map_err(|error| match error {
                AttachError::Rejected(rejected) => ApiError::Rejected(rejected),
                error => ApiError::Conflict(error.to_string()),
            })?;
            if !plan.writes.is_empty() {
                self.commit(Command { writes: std::mem::take(&mut plan.writes), ..Command::default() })?;
            }
            Ok(plan.response(&self.now()))
        })
    }
}

impl EngineApi for Fake {
    fn import_volume<'a>(
        &'a self,
        node: NodeId,
        volume: String,
        _labels: BTreeMap<String, String>,
        _reader: &'a mut dyn DataReader,
    ) -> VolumeFuture<'a> {
        Box::pin(async move {
            // Lets concurrent imports overlap.
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;

            let copy = VolumeCopy { scope: VolumeScope::Local, stamp: None, created_by: None };
            self.apply(vec![Write::NodeVolumes { node, added: vec![(volume, copy)], removed: Vec::new() }]);
            Ok(())
        })
    }

    fn engine_of(&self, node: NodeId) -> BoxFuture<'_, Result<EngineConnection, ApiError>> {
        Box::pin(async move {
            let socket = self.inner.lock().engines.get(&node).cloned();
            let socket =
                socket.ok_or_else(|| ApiError::NotReady(format!("node {node} cannot be reached")))?;
            let stream = tokio::net::UnixStream::connect(socket).await;
            let stream = stream.map_err(|error| ApiError::NotReady(error.to_string()))?;
            Ok(Box::new(stream) as EngineConnection)
        })
    }

    /// The node's engine plays the task, and first receives the request as a line.
    fn connect_port(
        &self,
        node: NodeId,
        request: ForwardRequest,
    ) -> BoxFuture<'_, Result<EngineConnection, ApiError>> {
        Box::pin(async move {
            let mut task = self.engine_of(node).await?;
            tokio::io::AsyncWriteExt::write_all(&mut task, format!("{request:?}\n").as_bytes())
                .await
                .unwrap();
            Ok(task)
        })
    }

    fn api_sockets(&self) -> Option<ApiSockets> {
        let (read_only, engine) = ("/s/api.sock.ro".into(), "/s/engine.sock".into());
        Some(ApiSockets { full: vec!["/s/api.sock".into()], cluster: Vec::new(), read_only, engine })
    }

    fn upload_store(&self) -> Result<Arc<dyn UploadStore>, ApiError> {
        Ok(self.uploads.clone())
    }

    fn find_image<'a>(
        &'a self,
        name: &'a str,
        node: Option<NodeId>,
        _: &'a ImageUser,
    ) -> BoxFuture<'a, Result<Option<EngineImage>, ApiError>> {
        Box::pin(
            async move { Ok(self.inner.lock().images.get(&(node.unwrap_or(OWN), name.to_owned())).copied()) },
        )
    }
}

impl PeeringApi for Fake {}

impl BackupApi for Fake {}

impl MonitoringApi for Fake {
    fn diagnose(&self, _: bool) -> BoxFuture<'_, Vec<NodeReport>> {
        Box::pin(async move {
            vec![NodeReport {
                id: Some(OWN),
                name: "host1".into(),
                findings: self.inner.lock().faults.findings.clone(),
            }]
        })
    }

    fn node_metrics(&self) -> MetricsCache {
        let mut cache = MetricsCache::default();
        let disk = if self.inner.lock().faults.is_disk_full { 0.99 } else { 0.4 };
        let sample =
            Sample::default().with(Metric::Cpu, 0.5).with(Metric::Memory, 1e9).with(Metric::Disk, disk);
        let tasks = self.now().tasks().map(|task| (task.id, sample)).collect();
        let port_errors = self.inner.lock().faults.port_errors.clone();
        cache.take(
            OWN,
            NodeMetrics { node: sample, tasks, port_errors, ..NodeMetrics::default() },
            Timestamp(0),
        );
        cache.take_problems(OWN, ProblemReport::new(self.inner.lock().faults.reported.clone()), Timestamp(0));
        cache
    }

    fn external_metrics(&self, urls: Vec<(ServiceId, String)>) -> BoxFuture<'_, BTreeMap<ServiceId, f64>> {
        Box::pin(async move {
            // Each URL returns the number in its last path segment.
            urls.into_iter()
                .filter_map(|(service, url)| Some((service, url.rsplit('/').next()?.parse().ok()?)))
                .collect()
        })
    }

    fn history(&self, plot: Plot) -> BoxFuture<'_, Result<Vec<Point>, ApiError>> {
        Box::pin(async move {
            let is_known = matches!(plot.metric, Metric::Cpu | Metric::Memory);
            let points = [0.5, 1.0, 0.25].into_iter().zip(1u64..).filter(|_| is_known);
            let point = |(mean, at): (f32, u64)| Point {
                at: Timestamp(plot.to.0.saturating_sub((4 - at) * 60_000)),
                low: 0.0,
                mean,
                high: mean * 2.0,
            };
            Ok(points.map(point).collect())
        })
    }

    fn mesh(&self) -> MeshStats {
        let inner = self.inner.lock();
        let ports = inner.state.services().flat_map(|service| {
            service.spec.endpoint.ports.iter().map(|port| PortStats {
                service: service.spec.name.clone(),
                published: port.published_port,
                ..PortStats::default()
            })
        });
        MeshStats { ports: ports.collect(), ..MeshStats::default() }
    }
}
