//! A cluster of many real daemons with the process runtime, for the scale scenario and benchmark.

use std::collections::{BTreeMap, BTreeSet};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use serde_json::{Value, json};

use crate::cluster::{Cluster, Peer, Role};
use crate::lab::Lab;
use crate::{measure, wait};

/// A time for [`Fleet::load`] that covers one renewal of each gossip entry.
pub const LOAD_WINDOW: Duration = Duration::from_secs(15);

const MANAGERS: usize = 3;
/// Number of workers that join at the same time.
const JOINS_AT_ONCE: usize = 32;
const SERVICE: &str = "web";
const TIMEOUT: Duration = Duration::from_secs(120);
/// Interval between listings of all tasks, which load the manager.
const POLL: Duration = Duration::from_millis(500);
/// Time after a replacement in which further, false failures would appear.
const AFTERMATH: Duration = Duration::from_secs(10);
/// The kernel's limit on ARP entries, which all network namespaces share.
const NEIGHBOR_LIMIT: &str = "/proc/sys/net/ipv4/neigh/default/gc_thresh3";
const NEIGHBORS_PER_HOST: usize = 64;

/// The use of resources in an idle cluster. Each node's values include its proxy.
#[derive(Debug, Clone, Copy)]
pub struct Load {
    /// Mean over the workers, in percent of a core.
    pub worker_cpu: f64,
    /// Mean over the workers, in kB/s.
    pub worker_traffic: f64,
    /// In percent of a core.
    pub leader_cpu: f64,
    /// Private memory of one worker, in MB.
    pub worker_memory: f64,
    /// Private memory in MB.
    pub leader_memory: f64,
}

/// Measurements of the recovery from a failure.
#[derive(Debug)]
pub struct Recovery {
    /// Time until a write was accepted.
    pub write: Duration,
    /// Time until all lost tasks ran elsewhere.
    pub replaced: Duration,
    /// One message for each healthy task that was replaced, and each healthy node that was excluded.
    pub damage: BTreeSet<String>,
}

/// A cluster whose service has two tasks per node and a published port.
pub struct Fleet<'lab> {
    lab: &'lab mut Lab,
    /// The hosts that have not failed.
    running: BTreeSet<usize>,
    /// Time from the first worker's join until all nodes were ready.
    pub join_time: Duration,
    /// Time until all tasks ran.
    pub deploy_time: Duration,
}

impl<'lab> Fleet<'lab> {
    /// Starts `nodes` daemons next to `lab`, joins the workers in a burst and deploys the service.
    ///
    /// # Errors
    /// Returns an error if a join fails or the leader changes.
    pub fn start(lab: &'lab mut Lab, nodes: usize) -> Result<Self> {
        let (limit, needed) = (std::fs::read_to_string(NEIGHBOR_LIMIT)?, nodes * NEIGHBORS_PER_HOST);
        ensure!(
            limit.trim().parse::<usize>()? >= needed,
            "{nodes} hosts need {NEIGHBOR_LIMIT} to be {needed}"
        );
        let lab = lab.without_engines(nodes)?;
        for host in 1..=nodes {
            lab.host_mut(host).start_node(&["--engine", "process"])?;
        }
        let cluster = Cluster::new(lab, Peer::Shoal);
        cluster.init(1)?;
        (2..=MANAGERS).try_for_each(|host| cluster.join(host, Role::Manager, 1).map(drop))?;
        let started = Instant::now();
        thread::scope(|scope| {
            let join = |first| {
                let (cluster, mut hosts) = (&cluster, (first..=nodes).step_by(JOINS_AT_ONCE));
                scope.spawn(move || hosts.try_for_each(|host| cluster.join(host, Role::Worker, 1).map(drop)))
            };
            let joins: Vec<_> = (MANAGERS + 1..=MANAGERS + JOINS_AT_ONCE).map(join).collect();
            joins.into_iter().try_for_each(|it| it.join().map_err(|_| anyhow!("a join panicked"))?)
        })?;
        cluster.await_ready(1, nodes)?;
        let (join_time, started) = (started.elapsed(), Instant::now());
        let spec = json!({
            "Name": SERVICE,
            "Mode": {"Replicated": {"Replicas": 2 * nodes}},
            "TaskTemplate": {"ContainerSpec": {"Image": "none", "Command": ["/bin/sleep", "1d"]}},
            "EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": 8080}]},
        });
        cluster.api(1).post("/services/create", &spec)?;
        let mut fleet = Self { lab, running: (1..=nodes).collect(), join_time, deploy_time: Duration::ZERO };
        fleet.await_tasks(&BTreeSet::new())?;
        fleet.deploy_time = started.elapsed();
        let has_elected = |host| fleet.log(host).map(|log| log.contains("starting election"));
        ensure!(!has_elected(2)? && !has_elected(3)?, "the leader changed without a failure");
        Ok(fleet)
    }

    fn cluster(&mut self) -> Cluster<'_> {
        Cluster::new(self.lab, Peer::Shoal)
    }

    fn managers(&self) -> Vec<usize> {
        self.running.range(..=MANAGERS).copied().collect()
    }

    fn log(&self, host: usize) -> Result<String> {
        Ok(std::fs::read_to_string(self.lab.host(host).node_log())?)
    }

    /// Returns the leader's host number.
    pub fn leader(&mut self) -> Result<usize> {
        let at = self.managers()[0];
        self.cluster().leader(at)
    }

    /// Returns the hosts of a tenth of the workers.
    pub fn tenth(&self) -> Vec<usize> {
        self.running.iter().rev().copied().take(self.lab.size() / 10).collect()
    }

    /// Returns the running tasks with their nodes' IDs.
    fn tasks(&mut self) -> Result<BTreeMap<String, String>> {
        let at = self.managers()[0];
        let mut tasks = self.cluster().tasks(at, SERVICE)?;
        tasks.retain(|task| task["Status"]["State"] == "running" && task["DesiredState"] == "running");
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        Ok(tasks.iter().map(|task| (text(&task["ID"]), text(&task["NodeID"]))).collect())
    }

    fn await_tasks(&mut self, lost: &BTreeSet<String>) -> Result<()> {
        let wanted = 2 * self.lab.size();
        let check = || {
            let running = self.tasks()?.values().filter(|node| !lost.contains(*node)).count();
            wait::seen(running == wanted, || format!("{running} of {wanted} tasks run"))
        };
        wait::until("all tasks", TIMEOUT, POLL, check).map(drop)
    }

    /// Measures the load for the time `watched`.
    pub fn load(&mut self, watched: Duration) -> Result<Load> {
        let leader = self.leader().map(|host| self.lab.host(host))?;
        let workers: Vec<_> = self.running.range(MANAGERS + 1..).map(|host| self.lab.host(*host)).collect();
        let read = || -> Result<[f64; 3]> {
            let (mut cpu, mut sent) = (Duration::ZERO, 0);
            for worker in &workers {
                (cpu, sent) = (cpu + worker.node_cpu_time()?, sent + worker.sent_bytes()?);
            }
            let mean = |total: f64| total / workers.len() as f64;
            Ok([mean(cpu.as_secs_f64()), mean(sent as f64), leader.node_cpu_time()?.as_secs_f64()])
        };
        let (started, before) = (Instant::now(), read()?);
        thread::sleep(watched);
        let (seconds, after) = (started.elapsed().as_secs_f64(), read()?);
        let rate = |at: usize| (after[at] - before[at]) / seconds;
        Ok(Load {
            worker_cpu: rate(0) * 100.0,
            worker_traffic: rate(1) / 1e3,
            leader_cpu: rate(2) * 100.0,
            worker_memory: workers.first().context("no worker runs")?.node_private_memory()? as f64 / 1e6,
            leader_memory: leader.node_private_memory()? as f64 / 1e6,
        })
    }

    /// Powers off `hosts`, and waits until their tasks have been replaced.
    pub fn lose(&mut self, hosts: &[usize]) -> Result<Recovery> {
        let (before, at) = (self.tasks()?, self.managers()[0]);
        let nodes = self.cluster().nodes(at)?;
        self.lab.power_off(hosts);
        self.running.retain(|host| !hosts.contains(host));
        let (healthy, lost): (Vec<_>, Vec<_>) = nodes.iter().partition(|it| self.running.contains(&it.host));
        let lost = lost.iter().map(|node| node.id.clone()).collect();
        let (started, managers) = (Instant::now(), self.managers());
        let write = measure::next_write(&self.cluster(), &managers, &format!("lost{}", hosts[0]), TIMEOUT)?;
        self.await_tasks(&lost)?;
        let replaced = started.elapsed();
        thread::sleep(AFTERMATH);
        let (after, mut damage) = (self.tasks()?, BTreeSet::new());
        for (task, _) in
            before.iter().filter(|(task, node)| !lost.contains(*node) && !after.contains_key(*task))
        {
            damage.insert(format!("the healthy task {task} was replaced"));
        }
        for &host in &self.running {
            let log = self.log(host)?;
            let is_verdict =
                |line: &&str| line.contains("avoiding its backends") || line.contains(r#""Down""#);
            for line in log.lines().filter(is_verdict) {
                let dropped = healthy.iter().filter(|node| line.contains(&node.id));
                damage.extend(dropped.map(|node| format!("h{host} dropped the backends on h{}", node.host)));
            }
        }
        Ok(Recovery { write, replaced, damage })
    }
}
