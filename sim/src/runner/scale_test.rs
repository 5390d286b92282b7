//! Scale test with three real managers and thousands of stub nodes. It creates services, kills a
//! tenth of the nodes and waits until all tasks run again.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use shoal_actors::api::{Freshness, InitOptions, NodeApi as _};
use shoal_actors::node::Node;
use shoal_model::time_scale::TimeScale;
use shoal_model::{
    Availability, ClusterSpec, ContainerSpec, EndpointSpec, Node as NodeObject, NodeId, NodeSpec, NodeState,
    NodeStatus, Role, Service, ServiceId, ServiceMode, ServiceSpec, TaskSpec, TaskState,
};
use shoal_net::pki::ca::CertificateAuthority;
use shoal_state::store::{Command, State, Write};
use tokio::time::{sleep, timeout};

use crate::hooks::{clock, real_elapsed};
use crate::report::trace::Trace;
use crate::transport::fabric::{Depth, Fabric};
use crate::world::host::Host;
use crate::world::joining;
use crate::world::stub_nodes::{StubConfig, StubNode, description};

const MANAGERS: usize = 3;
/// Session heartbeat interval. Matches Docker Swarm's default.
const HEARTBEAT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const WRITE_BATCH_SIZE: usize = 500;
/// Timeout for each phase, in virtual time.
const PHASE_TIMEOUT: Duration = Duration::from_secs(3_600);
/// Number of reads in the latency measurement.
const READS: usize = 200;

#[derive(Debug, Clone, Copy)]
pub struct Size {
    /// Number of stub nodes, excluding the managers.
    pub nodes: usize,
    pub tasks: usize,
    /// Tasks per service.
    pub each: usize,
    /// Size in bytes of the environment variable that pads each task spec.
    pub environment: usize,
}

impl Size {
    /// Returns the default test size for `nodes` and `tasks`: about 100 services of at most 1,000
    /// tasks each, with no padding in the task specs.
    #[must_use]
    pub fn usual(nodes: usize, tasks: usize) -> Self {
        Self { nodes, tasks, each: (tasks / 100).clamp(1, 1_000), environment: 0 }
    }
}

#[derive(Debug, Clone, Default)]
pub struct Measurements {
    pub nodes: usize,
    pub tasks: usize,
    /// Virtual and real time until all tasks ran.
    pub created: (Duration, Duration),
    /// Virtual and real time from the loss of nodes until all tasks ran again.
    pub converged: (Duration, Duration),
    /// Number of tasks on the killed nodes.
    pub moved: usize,
    /// Number of committed Raft log entries.
    pub entries: u64,
    /// p50 and p99 of the real time needed to read all tasks of one service.
    pub reads: (Duration, Duration),
}

/// Runs the scale test.
///
/// # Errors
/// Returns an error if a phase exceeds one hour of virtual time.
pub async fn run(size: Size) -> anyhow::Result<Measurements> {
    let Size { nodes, tasks, .. } = size;
    let trace = Trace::new(false);
    let fabric = Fabric::new(Depth::Fast, 1, TimeScale::DEFAULT, trace.clone());
    let (mut hosts, leader) = managers(&fabric, &trace).await?;
    let Fabric::Fast(links, _) = &fabric else { anyhow::bail!("the scale test requires fast depth") };
    let all_joined = |state: &State| state.nodes().filter(|node| node.manager.is_some()).count() == MANAGERS;
    until("all managers are voters", &leader, all_joined).await?;
    let state = leader.state()?;
    let cluster = state.cluster().context("the cluster is not initialized")?;
    let ca = CertificateAuthority::load(&cluster.root_ca)?;
    let managers: Vec<(NodeId, SocketAddr)> =
        state.nodes().filter_map(|node| Some((node.id, node.manager.as_ref()?.addr.parse().ok()?))).collect();
    ensure!(managers.len() == MANAGERS, "failed to read the managers' addresses");
    let config = StubConfig { links, cluster: cluster.id, ca: &ca, managers: &managers };
    let mut rng = ChaCha8Rng::seed_from_u64(2);
    let numbered: Vec<(usize, NodeId)> =
        (MANAGERS + 1..=MANAGERS + nodes).map(|number| (number, NodeId::random(&mut rng))).collect();
    enrol(&leader, &numbered).await?;
    let mut stubs = Vec::with_capacity(nodes);
    for (number, id) in numbered {
        stubs.push(StubNode::start(&config, number, id)?);
    }
    until("all nodes are ready", &leader, |state| ready(state) == nodes + MANAGERS).await?;
    let mut metrics = Measurements { nodes, tasks, ..Measurements::default() };

    let before = leader.state()?.applied();
    let (virtual_start, real_start) = (tokio::time::Instant::now(), real_elapsed());
    create(&leader, size, &mut rng).await?;
    until("all tasks are running", &leader, |state| running(state) == tasks).await?;
    metrics.created = (virtual_start.elapsed(), real_elapsed() - real_start);

    let lost: Vec<StubNode> = stubs.drain(..nodes / 10).collect();
    let lost_ids: Vec<NodeId> = lost.iter().map(|stub| stub.id).collect();
    metrics.moved =
        lost_ids.iter().map(|id| leader.state().map_or(0, |s| s.tasks_of_node(*id).count())).sum();
    let (virtual_start, real_start) = (tokio::time::Instant::now(), real_elapsed());
    lost.into_iter().for_each(|stub| stub.kill(links));
    let elsewhere = |state: &State| {
        let left = lost_ids.iter().all(|id| state.tasks_of_node(*id).all(|t| t.desired > TaskState::Running));
        left && running(state) >= tasks
    };
    until("all tasks are rescheduled", &leader, elsewhere).await?;
    metrics.converged = (virtual_start.elapsed(), real_elapsed() - real_start);
    metrics.entries = leader.state()?.applied() - before;
    metrics.reads = reads(&leader).await?;
    for host in &mut hosts {
        host.kill().await;
    }
    Ok(metrics)
}

async fn managers(fabric: &Fabric, trace: &Trace) -> anyhow::Result<(Vec<Host>, Node)> {
    let sync = (Duration::from_micros(50), Duration::from_micros(200));
    let mut hosts: Vec<Host> = (1..=MANAGERS)
        .map(|number| Host::new(number, number as u64, sync, fabric.clone(), trace.clone()))
        .collect();
    for host in &mut hosts {
        host.start().await?;
    }
    let node = |host: &Host| host.node().cloned().context("a manager is not running");
    let leader = node(&hosts[0])?;
    let mut spec = ClusterSpec::default();
    spec.dispatcher.heartbeat_period = HEARTBEAT;
    spec.task_history_limit = 0;
    spec.raft.snapshot_interval = 1_000_000;
    let init = InitOptions {
        listen: None,
        advertise: None,
        spec,
        // Drain the manager, so that tasks are assigned only to stub nodes.
        availability: Availability::Drain,
        force_new_cluster: false,
        unlock_key: None,
    };
    leader.init(init).await?;
    let token = leader.state()?.cluster().context("the cluster is not initialized")?.tokens.manager.clone();
    for host in &hosts[1..] {
        let join = shoal_actors::api::JoinOptions { availability: Availability::Drain, ..joining(1, &token) };
        node(host)?.join(join).await?;
    }
    Ok((hosts, leader))
}

/// Adds the nodes directly to the cluster state, bypassing the join protocol.
async fn enrol(leader: &Node, nodes: &[(usize, NodeId)]) -> anyhow::Result<()> {
    for some in nodes.chunks(WRITE_BATCH_SIZE) {
        let at = clock()();
        let writes = some
            .iter()
            .map(|(number, id)| {
                Write::NodeCreate(Box::new(NodeObject {
                    id: *id,
                    spec: NodeSpec { role: Role::Worker, ..NodeSpec::default() },
                    status: NodeStatus::new(NodeState::Unknown, "joined", at),
                    role: Role::Worker,
                    description: Some(description(*number)),
                    ..NodeObject::default()
                }))
            })
            .collect();
        leader.propose(Command { at, writes, ..Command::default() }).await?;
    }
    Ok(())
}

async fn create(leader: &Node, size: Size, rng: &mut ChaCha8Rng) -> anyhow::Result<()> {
    let Size { tasks, each, environment, .. } = size;
    let env = (environment > 0).then(|| format!("TEXT={}", "x".repeat(environment)));
    for number in 0..tasks.div_ceil(each) {
        let replicas = each.min(tasks - number * each) as u64;
        let env = env.iter().cloned().collect();
        let container = ContainerSpec { image: "image:1".into(), env, ..ContainerSpec::default() };
        let service = Service::new(
            ServiceId::random(rng),
            ServiceSpec {
                name: format!("s{number}"),
                labels: Default::default(),
                mode: ServiceMode::Replicated { replicas },
                task: Arc::new(TaskSpec { container, ..TaskSpec::default() }),
                update: None,
                rollback: None,
                endpoint: EndpointSpec::default(),
            },
        );
        let writes = vec![Write::ServiceCreate(Box::new(service))];
        leader.propose(Command { at: clock()(), writes, ..Command::default() }).await?;
    }
    Ok(())
}

fn ready(state: &State) -> usize {
    state.nodes().filter(|node| node.status.state == NodeState::Ready).count()
}

fn running(state: &State) -> usize {
    let runs = |task: &Arc<shoal_model::Task>| {
        task.desired == TaskState::Running && task.status.state == TaskState::Running
    };
    state.tasks().filter(|task| runs(task)).count()
}

async fn until(what: &str, leader: &Node, holds: impl Fn(&State) -> bool) -> anyhow::Result<()> {
    let wait = async {
        loop {
            if leader.state().is_ok_and(|state| holds(&state)) {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(PHASE_TIMEOUT, wait)
        .await
        .with_context(|| format!("timed out after {PHASE_TIMEOUT:?} waiting until {what}"))
}

/// Returns the p50 and p99 latency of a quorum-confirmed read of all tasks of one service.
async fn reads(leader: &Node) -> anyhow::Result<(Duration, Duration)> {
    let mut took = Vec::with_capacity(READS);
    for number in 0..READS {
        let started_at = real_elapsed();
        let (state, freshness) = leader.read().await?;
        ensure!(matches!(freshness, Freshness::Fresh), "read {number} was not confirmed by a quorum");
        let services = state.services().count().max(1);
        let service = state.services().nth(number % services).context("the cluster has no services")?;
        let tasks: Vec<_> = state.tasks_of_service(service.id).cloned().collect();
        ensure!(!tasks.is_empty(), "service {:?} has no tasks", service.spec.name);
        took.push(real_elapsed() - started_at);
    }
    took.sort();
    Ok((took[READS / 2], took[READS * 99 / 100]))
}
