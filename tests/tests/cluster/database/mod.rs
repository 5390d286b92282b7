//! PostgreSQL without placement constraints, under continuous writes and random faults.
//!
//! `SHOAL_LAB_FAULTS` sets the number of faults and `SHOAL_LAB_SEED` their sequence.

mod faults;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::str::FromStr;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::instances::InstanceWatcher;
use shoal_tests::lab::{self, DOCKER_TIMEOUT, Lab};
use shoal_tests::postgres::{self, Writers};
use shoal_tests::runner::Scenario;
use shoal_tests::{sh, wait};

use self::faults::{Fault, KINDS, Kind, Target};
use super::volumes::{hosts_with_volume, make_busiest};
use super::{START_MAX, eventually, ours};

pub(crate) const SCENARIOS: &[Scenario] =
    &[ours("postgres_loses_no_row_under_random_faults", random_faults).core()];

const STACK: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/database/stack.yml");
const SERVICE: &str = "app_db";
const VOLUME: &str = "app_data";
/// Host numbers of the cluster's nodes: three managers and a worker.
const NODES: [usize; 4] = [1, 2, 3, 4];
/// The clients' host, which is outside the cluster.
const CLIENT: usize = 5;
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(200);

fn random_faults(lab: &mut Lab, peer: Peer) -> Result<()> {
    let count = setting("SHOAL_LAB_FAULTS")?.unwrap_or(KINDS.len());
    let seed: u64 = setting("SHOAL_LAB_SEED")?.unwrap_or(1);
    let home = NODES[seed as usize % NODES.len()];
    println!("{count} faults with seed {seed}, database on h{home}");
    let mut database = Database::deploy(lab, peer, home)?;
    let mut container = database.verify()?;
    for (number, fault) in (1..).zip(faults::sequence(seed, count)) {
        let context = || format!("fault {number} of seed {seed}: {fault:?}");
        let started = Instant::now();
        database.inject(fault).with_context(context)?;
        let injected = started.elapsed();
        let previous = std::mem::replace(&mut container, database.verify().with_context(context)?);
        ensure!(
            container == previous || !fault.keeps_container(),
            "expected the database container to keep running: {}",
            context()
        );
        println!("{}: took {injected:.1?}, recovered in {:.1?}", context(), started.elapsed() - injected);
    }
    println!("{} acknowledged rows, none missing", database.writers.acknowledged().len());
    Ok(())
}

fn setting<T: FromStr>(name: &str) -> Result<Option<T>> {
    let parse = |text: String| {
        text.parse().ok().with_context(|| format!("invalid {name} {text:?}: expected a number"))
    };
    std::env::var(name).ok().map(parse).transpose()
}

fn server(host: usize) -> Result<SocketAddr> {
    Ok(SocketAddr::new(lab::address(host).parse()?, 5432))
}

struct Database<'lab> {
    cluster: Cluster<'lab>,
    /// Number of the host that stores the database's volume.
    home: usize,
    /// The value of `REVISION` that the running task must have.
    revision: u32,
    writers: Writers,
    watcher: InstanceWatcher,
}

impl<'lab> Database<'lab> {
    fn deploy(lab: &'lab mut Lab, peer: Peer, home: usize) -> Result<Self> {
        postgres::import_image(lab, &NODES)?;
        let watcher = InstanceWatcher::start(lab, "postgres");
        let cluster = Cluster::form(lab, peer, 3, 1)?;
        // One client per node, so that a wrongly started second database would receive writes on
        // either side of a partition.
        let servers = NODES.into_iter().map(server).collect::<Result<Vec<_>>>()?;
        let writers = Writers::start(cluster.lab.host(CLIENT).inside(), &servers)?;
        let database = Self { cluster, home, revision: 1, writers, watcher };
        database.cluster.place_on(home, &[SERVICE], || database.deploy_stack(database.revision))?;
        make_busiest(&database.cluster, home)?;
        Ok(database)
    }

    fn deploy_stack(&self, revision: u32) -> Result<()> {
        eventually("`docker stack deploy` to succeed", || {
            let mut docker = lab::docker(&self.cluster.socket(1));
            docker.args(["stack", "deploy", "--resolve-image", "never", "--compose-file", STACK, "app"]);
            sh::run_checked(docker.env("REVISION", revision.to_string()), DOCKER_TIMEOUT)
        })
        .map(drop)
    }

    fn update(&mut self) -> Result<()> {
        self.revision += 1;
        self.deploy_stack(self.revision)
    }

    /// Injects a fault and ends it, without waiting for the cluster to recover.
    fn inject(&mut self, fault: Fault) -> Result<()> {
        let host = match fault.target {
            Target::Database => self.home,
            Target::Leader => self.cluster.leader(1)?,
            Target::Host(host) => host,
        };
        if let Some(delay) = fault.after_update {
            self.update()?;
            thread::sleep(delay);
        }
        let wait = || thread::sleep(fault.duration);
        let cluster = &mut self.cluster;
        match fault.kind {
            Kind::Interruption => {
                cluster.lab.cut(host)?;
                wait();
                cluster.lab.heal(host)
            }
            Kind::Partition => {
                let others: Vec<_> = NODES.into_iter().filter(|other| *other != host).collect();
                cluster.lab.split(&[&[host], &others])?;
                wait();
                cluster.lab.heal_all()
            }
            Kind::Pause => cluster.lab.host(host).pause(fault.duration),
            Kind::DaemonCrash => {
                cluster.kill(host)?;
                wait();
                cluster.restart(host)
            }
            Kind::EngineCrash => {
                cluster.lab.kill_engine(host)?;
                wait();
                cluster.lab.start_engine(host)
            }
            Kind::Reboot => self.power_cycle(&[host], fault.duration),
            Kind::PowerLoss => {
                // The database's host returns last, so that the other nodes get a chance to start
                // the database elsewhere.
                let mut hosts = NODES;
                hosts.sort_by_key(|host| *host == self.home);
                self.power_cycle(&hosts, fault.duration)
            }
            Kind::Update => self.update(),
            Kind::Rollback => {
                self.deploy_stack(self.revision + 1)?;
                wait();
                self.cluster.docker(1, &["service", "rollback", "--detach", SERVICE]).map(drop)
            }
            Kind::Redeploy => {
                eventually("`docker stack rm` to succeed", || cluster.docker(1, &["stack", "rm", "app"]))?;
                wait();
                self.deploy_stack(self.revision)
            }
            Kind::Drain => {
                cluster.set_availability(host, "drain")?;
                cluster.await_none_on("ballast", host, START_MAX)?;
                wait();
                cluster.set_availability(host, "active")
            }
        }
    }

    fn power_cycle(&mut self, hosts: &[usize], downtime: Duration) -> Result<()> {
        self.cluster.lab.power_off(hosts);
        thread::sleep(downtime);
        self.cluster.lab.power_on(hosts)?;
        hosts.iter().try_for_each(|&host| self.cluster.restart(host))
    }

    /// Waits for writes to resume and checks the data. Returns the ID of the database container.
    fn verify(&self) -> Result<String> {
        let recovered = self.await_recovery();
        // Check safety first, because a violation is more informative than the timeout that it may
        // have caused.
        let (ran_on, stored_on) =
            (self.watcher.ensure_no_overlap()?, hosts_with_volume(self.cluster.lab, VOLUME));
        let home = BTreeSet::from([self.home]);
        ensure!(ran_on.is_subset(&home), "PostgreSQL ran on hosts {ran_on:?}, expected {home:?}");
        ensure!(stored_on == home, "the volume is on hosts {stored_on:?}, expected {home:?}");
        let container = recovered?;
        ensure!(ran_on == home, "the process watcher never saw PostgreSQL running");

        let acknowledged = self.writers.acknowledged();
        let (client, server) = (self.cluster.lab.host(CLIENT).inside(), server(self.home)?);
        let stored =
            eventually("the query for the stored rows to succeed", || postgres::rows(client, server))?;
        let missing: Vec<_> = acknowledged.difference(&stored).collect();
        ensure!(missing.is_empty(), "acknowledged rows are missing: {missing:?}");
        Ok(container)
    }

    fn await_recovery(&self) -> Result<String> {
        let first_id = self.writers.next_id();
        let recovered = wait::until("writes to resume", RECOVERY_TIMEOUT, POLL, || {
            self.writers.ensure_reached(first_id)?;
            let nodes = self.cluster.nodes(1)?;
            ensure!(nodes.iter().all(|node| node.state == "ready"), "not all nodes are ready: {nodes:?}");
            self.container()
        });
        Ok(recovered.with_context(|| self.cluster.why(SERVICE))?.0)
    }

    /// Returns the container ID of the database task. Fails unless there is exactly one such task,
    /// and it is running the current revision.
    fn container(&self) -> Result<String> {
        let mut tasks = self.cluster.tasks(1, SERVICE)?;
        tasks.retain(|task| task["DesiredState"] == "running" || task["DesiredState"] == "ready");
        let [task] = &tasks[..] else { anyhow::bail!("expected one task: {tasks:?}") };
        let (status, env) = (&task["Status"], &task["Spec"]["ContainerSpec"]["Env"][0]);
        let expected = format!("REVISION={}", self.revision);
        ensure!(
            status["State"] == "running" && *env == expected,
            "expected a running task with {expected}, got {env} and {status}"
        );
        let id = status["ContainerStatus"]["ContainerID"].as_str().context("the task has no container")?;
        // Check with the engine too, because the task's status may predate the fault.
        let state =
            &self.cluster.lab.host(self.home).engine().get(&format!("/containers/{id}/json"))?["State"];
        ensure!(state["Running"] == true, "the container is not running: {state}");
        Ok(id.to_owned())
    }
}
