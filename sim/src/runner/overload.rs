//! Simulates a burst of joins, the loss of the leader and the loss of a tenth of the workers, on
//! hosts with little CPU time.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use futures_util::future::join_all;
use shoal_actors::api::NodeApi as _;
use shoal_actors::node::Node;
use shoal_model::{NodeState, ServiceMode};
use shoal_state::store::{Command, State, Write};
use shoal_state::testkit::catalog::port;
use shoal_state::testkit::service;
use tokio::time::{Instant, sleep};

use crate::address::{address, host_number};
use crate::checkers::{Storms, healed};
use crate::engine::containers::FailureRates;
use crate::hooks::clock;
use crate::options::{Options, Profile};
use crate::report::trace::Trace;
use crate::transport::cpu::Cpu;
use crate::transport::fabric::{Depth, Fabric};
use crate::world::{World, joining};

const MANAGERS: usize = 3;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time for all nodes to join and all tasks to start.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const JOIN_RETRY: Duration = Duration::from_secs(1);
/// Time after a change within which the cluster must be idle again.
const RECOVERY_TIME: Duration = Duration::from_secs(20);
/// Time over which the load is measured.
const LOAD_WINDOW: Duration = Duration::from_secs(6);

/// The size and the speed of the cluster.
#[derive(Debug, Clone, Copy)]
pub struct Size {
    /// Number of hosts, including three managers.
    pub hosts: usize,
    /// Each host's share of one core.
    pub cpu: f64,
}

/// Results of an overload simulation.
#[derive(Debug, Default)]
pub struct Measurements {
    /// Invariant violations.
    pub found: BTreeSet<String>,
    /// Mean CPU use of an idle host, in cores.
    pub idle_load: f64,
    /// Time until the lost leader, and then all lost workers, were marked down.
    pub detection: Vec<Duration>,
}

struct Cluster {
    world: World,
    cpus: Vec<Arc<Cpu>>,
}

impl Cluster {
    /// Forms a cluster of the managers, and starts the other nodes without joining them.
    async fn start(seed: u64, size: Size) -> anyhow::Result<Self> {
        let calm = Options::generated(seed, Profile::Calm, Depth::Full, START_TIMEOUT);
        let options = Options {
            hosts: MANAGERS,
            managers: MANAGERS,
            cert_life: Duration::from_hours(90 * 24),
            failure_rates: FailureRates::default(),
            ..calm
        };
        let mut world = World::new(options, Trace::new(false));
        world.form().await?;
        for number in MANAGERS + 1..=size.hosts {
            let mut host = world.host(number);
            host.start().await?;
            world.hosts.push(host);
        }
        let Fabric::Full(network, _) = &world.fabric else { bail!("a CPU budget needs the full depth") };
        let mut cpus = Vec::new();
        for host in &world.hosts {
            let cpu = Cpu::start(size.cpu, host.scope().context("the node has stopped")?.clone());
            network.set_cpu(address(host.number), Arc::clone(&cpu));
            cpus.push(cpu);
        }
        Ok(Self { world, cpus })
    }

    /// Returns the leader's host number, node and term.
    fn leader(&self) -> anyhow::Result<(usize, &Node, u64)> {
        let leader = self.world.hosts.iter().find_map(|host| {
            let leadership = host.node()?.raft()?.leadership().borrow().clone();
            leadership.is_me.then_some((host.number, host.node()?, leadership.term))
        });
        leader.context("the cluster has no leader")
    }

    fn state(&self) -> State {
        let states = self.world.hosts.iter().filter_map(|host| Some(host.node()?.raft()?.state()));
        states.max_by_key(State::applied).unwrap_or_default()
    }

    async fn until_healed(&self) -> anyhow::Result<()> {
        let deadline = Instant::now() + START_TIMEOUT;
        while let Some(problem) = healed(&self.world.hosts) {
            anyhow::ensure!(Instant::now() < deadline, "the cluster did not start: {problem}");
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn join_workers(&self) -> anyhow::Result<()> {
        let token = self.state().cluster().context("the cluster is not initialized")?.tokens.worker.clone();
        let deadline = Instant::now() + START_TIMEOUT;
        let join = async |node: &Node| {
            while node.join(joining(1, &token)).await.is_err() && Instant::now() < deadline {
                sleep(JOIN_RETRY).await;
            }
        };
        join_all(self.world.hosts[MANAGERS..].iter().filter_map(|host| host.node()).map(join)).await;
        self.until_healed().await
    }

    /// Waits until the first worker is admitted, and returns the term at that time.
    ///
    /// Before that, the first handshakes of all workers arrive at once, which a manager cannot pace.
    /// They can stall a slow leader for longer than the election timeout, and so justify an election.
    async fn term_of_first_admission(&self) -> anyhow::Result<u64> {
        let deadline = Instant::now() + START_TIMEOUT;
        while self.state().nodes().len() <= MANAGERS {
            anyhow::ensure!(Instant::now() < deadline, "no worker was admitted");
            sleep(POLL_INTERVAL).await;
        }

        let rafts = self.world.hosts.iter().filter_map(|host| host.node()?.raft());
        rafts.map(|raft| raft.leadership().borrow().term).max().context("no manager is serving")
    }

    async fn deploy(&self) -> anyhow::Result<()> {
        let mut web = service(1, "web");
        web.spec.endpoint.ports = vec![port(8080, 80)];
        web.spec.mode = ServiceMode::Replicated { replicas: 2 * self.world.hosts.len() as u64 };
        let writes = vec![Write::ServiceCreate(Box::new(web))];
        self.leader()?.1.propose(Command { at: clock()(), writes, ..Command::default() }).await?;
        self.until_healed().await
    }

    /// Returns the mean CPU use of the running hosts, in cores.
    async fn load(&self) -> f64 {
        let used = || self.cpus.iter().map(|cpu| cpu.used()).sum::<Duration>();
        let (before, running) = (used(), self.world.hosts.iter().filter_map(|host| host.node()).count());
        sleep(LOAD_WINDOW).await;
        (used() - before).div_duration_f64(LOAD_WINDOW) / running as f64
    }

    /// Kills the nodes of `lost`, and checks the others for [`RECOVERY_TIME`].
    async fn lose(&mut self, lost: &[usize], results: &mut Measurements) {
        let (storms, started_at) = (Storms::new(&self.state()), Instant::now());
        for number in lost {
            self.world.kill(*number).await;
        }
        let mut detection = None;
        while started_at.elapsed() < RECOVERY_TIME {
            sleep(POLL_INTERVAL).await;
            let state = self.state();
            results.found.extend(storms.observe(&state, &self.world.hosts));
            let down = state.nodes().filter(|node| node.status.state == NodeState::Down);
            let down: Vec<_> = down.filter_map(|node| host_number(node.hostname())).collect();
            if lost.iter().all(|number| down.contains(number)) {
                detection.get_or_insert_with(|| started_at.elapsed());
            }
        }
        match detection {
            Some(time) => results.detection.push(time),
            None => drop(results.found.insert(format!("the loss of the hosts {lost:?} was not detected"))),
        }
        results.found.extend(Storms::check_load(results.idle_load, self.load().await));
    }
}

/// Runs the simulation.
///
/// # Errors
/// Returns an error if the cluster cannot be formed, or has no leader when it should be idle.
pub async fn run(seed: u64, size: Size) -> anyhow::Result<Measurements> {
    let (mut cluster, mut results) = (Cluster::start(seed, size).await?, Measurements::default());
    let (term, ()) = tokio::try_join!(cluster.term_of_first_admission(), cluster.join_workers())?;
    cluster.deploy().await?;
    sleep(RECOVERY_TIME).await;
    let (leader, _, later_term) = cluster.leader()?;
    if later_term != term {
        results.found.insert("the leader changed without a failure".into());
    }
    results.idle_load = cluster.load().await;
    cluster.lose(&[leader], &mut results).await;
    let workers: Vec<_> = (MANAGERS + 1..=size.hosts).rev().take(size.hosts / 10).collect();
    cluster.lose(&workers, &mut results).await;
    Ok(results)
}
