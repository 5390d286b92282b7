//! A cluster as a value, with the real handlers, state machine and decisions of the leader.
//!
//! Each step of a trace has its own range of versions, its own time and its own random numbers, so
//! skipping a step changes none of these for the others. A single node makes the placement equal,
//! and lets nobody avoid a tenant.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use serde_json::{Value, json};
use shoal_actors::api::{
    ApiError, BackupApi, ContainerApi, EngineApi, EventStream, Freshness, InitOptions, JoinOptions, Local,
    MonitoringApi, NodeApi, PeeringApi,
};
use shoal_actors::engine::EngineConnection;
use shoal_agent::attach::AttachRequest;
use shoal_agent::metrics::{Plot, Point};
use shoal_agent::metrics_cache::MetricsCache;
use shoal_control::orchestrator::Orchestrator;
use shoal_control::releases;
use shoal_control::scheduler::Scheduler;
use shoal_model::labels::{ALLOW, CONSUL_API, STATE_BUDGET};
use shoal_model::{
    Attachment, BoxFuture, ContainerStatus, ContentKind, EngineImage, ImageUser, MountKind, NodeId, ObjectId,
    ServiceId, Task, TaskState, TaskStatus, Timestamp, UnlockKey, UpdateStatus, VolumeCopy, VolumeScope,
};
use shoal_net::mesh::MeshStats;
use shoal_state::plan::Step;
use shoal_state::store::{Command, State, Write};
use tokio::sync::watch;
use tower::ServiceExt as _;

use super::observe::Response;
use super::operations::{self, Action, BROKEN_IMAGE, Call, NODE_CPUS, Operation, Owner};
use crate::context::{Caller, Context, Routers, ServerState};
use crate::http::client::{Engine, EngineProxy};
use crate::http::listen::Access;
use crate::tests::fake::{Fake, OWN};

const START: Timestamp = Timestamp(1_700_000_000_000);
const STEP_TIME: Duration = Duration::from_secs(30);
/// No later timer fires, so a task with this grace period can stay for the whole trace.
const TRACE_TIME: Duration = Duration::from_secs(3600);
const STEP_VERSIONS: u64 = 100_000;
const ROUNDS_MAX: usize = 5_000;

/// The parts of the API server that are too slow to build for each request.
pub(super) struct Api {
    routers: Routers,
    stop: watch::Sender<bool>,
    local: Local,
    founded: State,
}

impl Api {
    pub(super) fn new() -> Self {
        let (fake, routers) = (Fake::manager(), crate::route::routers(axum::Router::new()));
        Self { routers, stop: watch::Sender::default(), local: NodeApi::local(&*fake), founded: fake.now() }
    }

    async fn send(&self, node: &Arc<Node>, token: Option<&String>, call: &Call) -> Response {
        let Routers { api, node: routes, dry_run } = &self.routers;
        let server = ServerState {
            logged_tasks: Default::default(),
            forwards: Default::default(),
            log_searches: Default::default(),
            upload_turns: Default::default(),
            user_threads: None,
            node: node.clone(),
            engine: Engine::new(EngineProxy::default()),
            routers: Routers { api: api.clone(), node: routes.clone(), dry_run: dry_run.clone() },
            rejections: Default::default(),
            checks_swarm: false,
            remote_ip: None,
            cluster_sockets: Vec::new(),
            authenticator: Arc::default(),
            journal: Arc::default(),
            execs: Default::default(),
            exec_streams: Default::default(),
            lookups: Default::default(),
            engine_facts: Default::default(),
            unread: Default::default(),
            plan_queue: Default::default(),
            rng: Mutex::new(StdRng::seed_from_u64(node.now.0)),
        };
        let context = Context::new(server, self.stop.subscribe());
        let context = context.for_client(Caller::Certificate("ada".to_owned()), None, Access::Full);
        let mut request = hyper::Request::builder().method(call.method).uri(&call.path);
        if let Some(token) = token {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        let request = request.extension(Arc::new(context)).body(Body::from(call.body.clone())).unwrap();
        let Ok(response) = api.clone().oneshot(request).await;
        let status = response.status();
        let body = response.into_body().collect().await.unwrap().to_bytes();
        // The clock is paused, so this returns once the audit records have been committed.
        tokio::time::sleep(Duration::from_millis(1)).await;
        Response { status, body: String::from_utf8(body.to_vec()).unwrap() }
    }
}

#[derive(Clone)]
pub(super) struct Cluster {
    pub(super) state: State,
    /// Whether the last step has changed more than the audit log.
    pub(super) has_changed: bool,
    /// The state before the last step.
    previous: State,
    steps: u32,
    /// The tokens by user.
    tokens: Arc<BTreeMap<String, String>>,
    /// The last plan file for the objects of each owner.
    plans: BTreeMap<Owner, Arc<str>>,
}

impl Cluster {
    /// Creates a cluster that an unlimited tenant could exhaust, and that allows all host access.
    pub(super) async fn new(api: &Api) -> Self {
        let mut state = api.founded.clone();
        let mut settings = shoal_model::Cluster::clone(state.cluster().unwrap());
        let labels = [(ALLOW.key, "all"), (CONSUL_API.key, "true"), (STATE_BUDGET.key, "1m")];
        settings.spec.labels.extend(labels.map(|(key, value)| (key.to_owned(), value.to_owned())));
        let mut description = state.node(OWN).unwrap().description.clone().unwrap();
        description.resources.nano_cpus = NODE_CPUS * 1_000_000_000;
        let writes = vec![
            Write::Cluster(settings.into()),
            Write::NodeDescription(OWN, description),
            Write::NodeVolumes { node: OWN, added: Vec::new(), removed: Vec::new() },
        ];
        state.apply(state.applied() + 1, 1, Command { writes, at: START, ..Command::default() }).unwrap();
        let (previous, tokens, plans) = (state.clone(), Arc::default(), BTreeMap::new());
        let mut cluster = Self { state, has_changed: true, previous, steps: 0, tokens, plans };
        for operation in operations::setup() {
            let response = cluster.run(api, &cluster.resolve(&operation)).await;
            assert!(response.status.is_success(), "{operation}: {}", response.body);
            let json = response.json();
            if let (Some(user), Some(token)) = (json["User"]["Name"].as_str(), json["Token"].as_str()) {
                Arc::make_mut(&mut cluster.tokens).insert(user.to_owned(), token.to_owned());
            }
        }
        let running = cluster.state.tasks().filter(|task| task.is_running_healthy()).count();
        assert_eq!(running, cluster.state.services().len());
        cluster
    }

    /// Returns the state that `operation` reads if it is the next step.
    pub(super) fn read_by(&self, operation: &Operation) -> &State {
        if operation.is_overlapping { &self.previous } else { &self.state }
    }

    /// Replaces each `<id KIND NAME>` and `<version KIND NAME>`. Even an attacker knows them all.
    pub(super) fn resolve(&self, operation: &Operation) -> Operation {
        let state = self.read_by(operation);
        let value = |placeholder: &str| {
            let [field, kind, name] = placeholder.split(' ').collect::<Vec<_>>()[..] else { unreachable!() };
            let content = |kind| state.contents(kind).find(|it| it.spec.name == name);
            let found = match kind {
                "services" => state.service_named(name).map(|it| (it.id.to_string(), it.meta)),
                "networks" => state.network_named(name).map(|it| (it.id.to_string(), it.meta)),
                "secrets" => content(ContentKind::Secret).map(|it| (it.id.to_string(), it.meta)),
                _ => content(ContentKind::Config).map(|it| (it.id.to_string(), it.meta)),
            };
            let (id, meta) = found.unwrap_or_else(|| ("1".repeat(25), Default::default()));
            if field == "id" { id } else { meta.spec_version.to_string() }
        };
        let fill = |text: &mut String| {
            while let Some((start, end)) = text.find('<').zip(text.find('>')) {
                text.replace_range(start..=end, &value(&text[start + 1..end]));
            }
        };
        let mut operation = operation.clone();
        if let Action::Send(call) | Action::Plan(_, call) = &mut operation.action {
            fill(&mut call.path);
            fill(&mut call.body);
        }
        operation
    }

    pub(super) fn skip(&mut self) {
        (self.previous, self.has_changed) = (self.state.clone(), false);
        self.steps += 1;
    }

    /// Runs a resolved operation, and everything that the cluster does as a result.
    pub(super) async fn run(&mut self, api: &Api, operation: &Operation) -> Response {
        let stale = operation.is_overlapping.then(|| self.previous.clone());
        self.skip();
        self.state.skip(u64::from(self.steps) * STEP_VERSIONS);
        let now = START.plus(STEP_TIME * self.steps);
        let store = Mutex::new(Store { state: self.state.clone(), stale, has_changed: false });
        let node = Arc::new(Node { local: api.local.clone(), now, store });
        let token = operation.user.map(|user| &self.tokens[user]);
        let send = async |call: &Call| api.send(&node, token, call).await;
        let response = match &operation.action {
            Action::Send(call) => send(call).await,
            Action::Scale(name, replicas) => {
                let mut service = send(&Call::get(&format!("/services/{name}"))).await.json();
                service["Spec"]["Mode"] = json!({"Replicated": {"Replicas": replicas}});
                let version = service["Version"]["Index"].as_u64().unwrap_or_default();
                send(&Call::post(&format!("/services/{name}/update?version={version}"), &service["Spec"]))
                    .await
            }
            Action::Plan(owner, call) => {
                let response = send(call).await;
                let mut json = response.json();
                let plan = json.get_mut("Plan").map(Value::take).filter(Value::is_object);
                self.plans.extend(plan.map(|plan| (*owner, plan.to_string().into())));
                Response { body: json.to_string(), ..response }
            }
            Action::Apply(owner) => {
                let body = self.plans.get(owner).map_or("{}", |plan| plan).to_owned();
                send(&Call { method: "POST", path: "/shoal/v1/apply".to_owned(), body }).await
            }
            Action::Exit(owner) | Action::Crash(owner) => {
                let is_crash = matches!(operation.action, Action::Crash(_));
                let own = self.state.tasks().filter(|task| Owner::of(&task.service_name) == *owner);
                let running = own.filter(|task| task.status.state == TaskState::Running);
                let end = if is_crash { TaskState::Failed } else { TaskState::Shutdown };
                let ending = running.filter(|task| task.is_live() == is_crash);
                let writes = ending.map(|task| report(task, end, now)).collect();
                node.propose(Command { writes, ..Command::default() }).await.unwrap();
                Response::default()
            }
        };
        let store = node.store.lock();
        (self.state, self.has_changed) = (store.state.clone(), store.has_changed);
        if self.has_changed {
            settle(&mut self.state, now);
        }
        response
    }
}

/// Runs the leader and the node until nothing is left to do.
fn settle(state: &mut State, mut now: Timestamp) {
    let (end, mut rng) = (START.plus(TRACE_TIME), StdRng::seed_from_u64(!now.0));
    let (mut orchestrator, mut scheduler) = (Orchestrator::new(state, START), Scheduler::new(state));
    for _ in 0..ROUNDS_MAX {
        let (applied, mut wake_times) = (state.applied(), Vec::new());
        for actor in 0..4 {
            let plan = match actor {
                0 => orchestrator.decide(state, now, &mut rng),
                1 => scheduler.decide(state, now),
                2 => releases::decide(state, None, START, now),
                _ => node_reports(state, now),
            };
            wake_times.extend(plan.wake_at);
            for step in plan.steps {
                let Step { expects, writes } = step.clone();
                let command = Command { term: Some(1), at: now, expects, writes };
                let Ok(applied) = state.apply(state.applied() + 1, 1, command) else {
                    scheduler.rejected(state, &step);
                    continue;
                };
                for event in &applied.events {
                    orchestrator.observe(state, event);
                    scheduler.observe(state, event);
                }
            }
        }
        if state.applied() == applied {
            let Some(next) = wake_times.into_iter().min().filter(|at| *at < end) else { return };
            now = next.max(Timestamp(now.0 + 1));
        }
    }
    panic!("the cluster does not settle: {}", orchestrator.decide(state, now, &mut rng).explain());
}

/// Starts and stops tasks at once, except that one with a grace period awaits [`Action::Exit`].
fn node_reports(state: &State, now: Timestamp) -> shoal_state::plan::Plan {
    let (mut plan, mut writes) = (shoal_state::plan::Plan::default(), Vec::new());
    for task in state.tasks().filter(|task| task.occupies_node()) {
        let (container, current) = (&task.spec.container, task.status.state);
        let is_slow = container.stop_grace_period.is_some_and(|it| it >= TRACE_TIME);
        let next = match task.desired {
            TaskState::Running if container.image == BROKEN_IMAGE => TaskState::Failed,
            desired if desired <= TaskState::Running => desired,
            _ if is_slow && current == TaskState::Running => current,
            _ => TaskState::Shutdown,
        };
        if next > current {
            let volumes = container.mounts.iter().filter(|it| it.kind == MountKind::Volume);
            let copy = VolumeCopy { scope: VolumeScope::Local, stamp: None, created_by: None };
            let named = volumes.filter(|it| !it.source.contains("{{"));
            let added: Vec<_> = named.map(|it| (it.source.clone(), copy.clone())).collect();
            writes.extend((!added.is_empty()).then_some(Write::NodeVolumes {
                node: OWN,
                added,
                removed: vec![],
            }));
            writes.push(report(task, next, now));
        }
    }
    writes.extend(state.retired_on(OWN).map(|it| Write::NetworkCleared { network: it.id, node: OWN }));
    plan.steps.extend((!writes.is_empty()).then_some(Step { expects: Vec::new(), writes }));
    plan
}

fn report(task: &Task, state: TaskState, at: Timestamp) -> Write {
    let container_id = format!("{0:032x}{0:032x}", task.id.as_u128());
    let container = Some(ContainerStatus { container_id, ..ContainerStatus::default() });
    Write::TaskStatus(task.id, TaskStatus { state, at, container, ..TaskStatus::default() })
}

/// The manager that serves one operation.
struct Node {
    local: Local,
    now: Timestamp,
    store: Mutex<Store>,
}

struct Store {
    state: State,
    /// What an overlapping request reads until it commits.
    stale: Option<State>,
    has_changed: bool,
}

impl NodeApi for Node {
    fn state(&self) -> Result<State, ApiError> {
        let store = self.store.lock();
        Ok(store.stale.as_ref().unwrap_or(&store.state).clone())
    }

    fn read(&self) -> BoxFuture<'_, Result<(State, Freshness), ApiError>> {
        Box::pin(async move { Ok((self.state()?, Freshness::Fresh)) })
    }

    fn propose(&self, mut command: Command) -> BoxFuture<'_, Result<u64, ApiError>> {
        Box::pin(async move {
            // Handlers read the real clock.
            command.at = self.now;
            for write in &mut command.writes {
                if let Write::ServiceUpdate(_, Some(status)) = write {
                    *status = UpdateStatus::new(status.state.clone(), self.now);
                }
            }
            let mut store = self.store.lock();
            let (index, is_of_tenant) =
                (store.state.applied() + 1, command.writes.iter().any(|it| matches!(it, Write::Tenant(_))));
            store.stale = None;
            let events = store.state.apply(index, 1, command)?.events;
            store.has_changed |= is_of_tenant || events.iter().any(|it| it.object != ObjectId::Cluster);
            Ok(index)
        })
    }

    fn local(&self) -> Local {
        self.local.clone()
    }

    fn leader(&self) -> Option<NodeId> {
        Some(OWN)
    }

    fn reachable_managers(&self) -> Vec<NodeId> {
        vec![OWN]
    }

    fn events(&self) -> Result<EventStream, ApiError> {
        unreachable!()
    }

    fn init(&self, _: InitOptions) -> BoxFuture<'_, Result<NodeId, ApiError>> {
        Box::pin(async move { unreachable!() })
    }

    fn join(&self, _: JoinOptions) -> BoxFuture<'_, Result<NodeId, ApiError>> {
        Box::pin(async move { unreachable!() })
    }

    fn leave(&self, _: bool) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move { unreachable!() })
    }

    fn unlock(&self, _: UnlockKey) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move { unreachable!() })
    }

    fn set_managers(&self, _: Vec<String>) -> BoxFuture<'_, Result<Vec<(NodeId, SocketAddr)>, ApiError>> {
        Box::pin(async move { unreachable!() })
    }
}

impl ContainerApi for Node {
    fn attach(&self, _: AttachRequest) -> BoxFuture<'_, Result<Vec<Arc<Attachment>>, ApiError>> {
        Box::pin(async move { unreachable!() })
    }
}

impl EngineApi for Node {
    fn engine_of(&self, _: NodeId) -> BoxFuture<'_, Result<EngineConnection, ApiError>> {
        Box::pin(async move { Err(ApiError::NotReady("the node has no engine".to_owned())) })
    }

    fn find_image<'a>(
        &'a self,
        _: &'a str,
        _: Option<NodeId>,
        _: &'a ImageUser,
    ) -> BoxFuture<'a, Result<Option<EngineImage>, ApiError>> {
        Box::pin(async move { Ok(None) })
    }
}

impl PeeringApi for Node {}

impl BackupApi for Node {}

impl MonitoringApi for Node {
    fn mesh(&self) -> MeshStats {
        MeshStats::default()
    }

    fn node_metrics(&self) -> MetricsCache {
        MetricsCache::default()
    }

    fn external_metrics(&self, _: Vec<(ServiceId, String)>) -> BoxFuture<'_, BTreeMap<ServiceId, f64>> {
        Box::pin(async move { BTreeMap::new() })
    }

    fn history(&self, _: Plot) -> BoxFuture<'_, Result<Vec<Point>, ApiError>> {
        Box::pin(async move { Ok(Vec::new()) })
    }
}
