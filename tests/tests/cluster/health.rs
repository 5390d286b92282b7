//! Checks that tasks with a health check receive traffic only while they are healthy, whether
//! through a published port, a virtual IP or DNS.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use shoal_tests::cluster::{Cluster, Peer, bare};
use shoal_tests::lab::Lab;
use shoal_tests::runner::Scenario;
use shoal_tests::wait;
use shoal_tests::web::{self, lost};

use super::{START_MAX, ensure_contains, eventually, networks, ours};
use shoal_tests::load_generator::LoadGenerator;

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("task_gets_no_traffic_until_healthy", initially_unhealthy),
    ours("unhealthy_task_is_replaced_without_lost_requests", becomes_unhealthy),
];

const POLL: Duration = Duration::from_millis(100);

/// Checks which tasks respond through each way of reaching the `web` service.
struct AccessPaths<'a> {
    cluster: &'a Cluster<'a>,
    /// ID of a client container on h1 that is attached to the network.
    requester: String,
    virtual_address: String,
}

/// A set of hostnames.
type Names = BTreeSet<String>;

fn names(hosts: &[usize]) -> Names {
    hosts.iter().map(|host| format!("h{host}")).collect()
}

/// Deploys tasks on h2 and h3 that respond with their hostname. A task is healthy while it responds
/// and has the file `/tmp/well`, but not `/tmp/ill`.
fn form<'a>(lab: &'a mut Lab, peer: Peer, health_flags: &[&str]) -> Result<Cluster<'a>> {
    let cluster = networks::form(lab, peer, 1, 2)?;
    cluster.docker(1, &["network", "create", "--driver", "overlay", "back"])?;
    networks::create(&cluster, "asks", 1, &["--network", "back", "--constraint", "node.hostname==h1"])?;
    let placed = ["--constraint", "node.role==worker", "--replicas-max-per-node", "1"];
    let reached = ["--network", "back", "--publish", "8080:80", "--hostname", "{{.Node.Hostname}}"];
    let command = "test -e /tmp/well && test ! -e /tmp/ill && /traffic ask http://127.0.0.1:80/";
    let check = ["--health-cmd", command, "--health-interval", "300ms", "--restart-delay", "1s"];
    web::create(&cluster, "web", 2, &[&placed[..], &reached, &check, health_flags].concat())?;
    cluster.await_running("web", 2, &[], START_MAX)?;
    Ok(cluster)
}

impl<'a> AccessPaths<'a> {
    fn new(cluster: &'a Cluster<'a>) -> Result<Self> {
        let requester = networks::container(cluster, 1, "asks")?;
        Ok(Self { cluster, requester, virtual_address: cluster.virtual_address("web")? })
    }

    /// Returns the responding hosts for each route: every host's published port, the virtual IP
    /// and the service name. Also returns the hosts whose tasks `tasks.web` lists.
    fn answering(&self) -> Result<Vec<(String, Names)>> {
        let mut all = Vec::new();
        for host in 1..=3 {
            let url = web::at(host, 8080);
            let stats = web::load(self.cluster, 4, &url, &["requests=12", "clients=2", "each"])?;
            all.push((url, responding_hosts(&stats)));
        }
        for name in [self.virtual_address.as_str(), "web"] {
            let url = format!("http://{name}:80/");
            let flags = ["requests=12", "clients=2", "each"];
            all.push((
                url.clone(),
                responding_hosts(&networks::load(self.cluster, (1, &self.requester), &url, &flags)?),
            ));
        }
        let listed = networks::lookup(self.cluster, (1, &self.requester), "tasks.web")?;
        let hosts = listed.into_iter().map(|address| self.host_of(address));
        all.push(("tasks.web".to_owned(), hosts.collect::<Result<_>>()?));
        Ok(all)
    }

    /// Returns the host of the task that has `address` and should run, or else the address.
    fn host_of(&self, address: String) -> Result<String> {
        let has_address = |task: &&Value| {
            let mut attachments = task["NetworksAttachments"].as_array().into_iter().flatten();
            attachments.any(|it| bare(&it["Addresses"][0]).is_ok_and(|own| own == address))
        };
        let (tasks, nodes) = (self.cluster.tasks(1, "web")?, self.cluster.nodes(1)?);
        let task = tasks.iter().filter(|task| task["DesiredState"] == "running").find(has_address);
        let node = task.and_then(|task| nodes.iter().find(|node| task["NodeID"] == node.id));
        Ok(node.map_or(address, |node| format!("h{}", node.host)))
    }

    /// Waits until exactly the tasks on `hosts` respond on every route.
    fn await_exactly(&self, hosts: &[usize]) -> Result<()> {
        wait::until(&format!("responses only from {hosts:?}"), START_MAX, POLL, || {
            let all = self.answering()?;
            wait::seen(all.iter().all(|(_, found)| *found == names(hosts)), || format!("{all:?}"))
        })
        .map(drop)
    }

    /// Checks repeatedly that exactly the tasks on `hosts` respond on every route.
    fn stays(&self, hosts: &[usize]) -> Result<()> {
        for _ in 0..4 {
            let all = self.answering()?;
            ensure!(
                all.iter().all(|(_, found)| *found == names(hosts)),
                "expected responses only from hosts {hosts:?}: {all:?}"
            );
            std::thread::sleep(POLL * 5);
        }
        Ok(())
    }

    /// Starts clients that continuously send slow requests to each host's port and to the service
    /// name.
    fn start_slow_clients(&self) -> Result<Vec<LoadGenerator>> {
        let mut all = Vec::new();
        for host in 1..=3 {
            let url = format!("{}slow/400", web::at(host, 8080));
            all.push(web::request(self.cluster, 4, &url, &["clients=6"])?);
        }
        all.push(networks::request(
            self.cluster,
            (1, &self.requester),
            "http://web:80/slow/400",
            &["clients=6"],
        )?);
        Ok(all)
    }
}

/// Extracts the responding hostnames from client statistics. Each response starts with one.
fn responding_hosts(stats: &Value) -> Names {
    let servers = stats["servers"].as_object().into_iter().flat_map(|servers| servers.keys());
    servers.filter_map(|response| response.split(' ').next().map(str::to_owned)).collect()
}

/// Creates a file in the `web` container on `host`.
fn touch(cluster: &Cluster<'_>, host: usize, file: &str) -> Result<()> {
    let container = networks::container(cluster, host, "web")?;
    let output = cluster.lab.docker(host, &["exec", &container, "touch", file])?;
    ensure!(output.ok(), "failed to create {file} in the task on h{host}: {}", output.text());
    Ok(())
}

fn initially_unhealthy(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = form(lab, peer, &["--health-retries", "1000"])?;
    let ways = AccessPaths::new(&cluster)?;
    ways.stays(&[])?;
    let states: Vec<Value> =
        cluster.tasks(1, "web")?.iter().map(|task| task["Status"]["State"].clone()).collect();
    ensure!(states == ["starting", "starting"], "expected two starting tasks: {states:?}");
    ensure_contains(&cluster.docker(1, &["service", "ls"])?, "0/2")?;
    touch(&cluster, 2, "/tmp/well")?;
    ways.await_exactly(&[2])?;
    ways.stays(&[2])?;
    touch(&cluster, 3, "/tmp/well")?;
    ways.await_exactly(&[2, 3])
}

fn becomes_unhealthy(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = form(lab, peer, &["--health-retries", "3", "--health-start-period", "10m"])?;
    [2, 3].into_iter().try_for_each(|host| touch(&cluster, host, "/tmp/well"))?;
    let ways = AccessPaths::new(&cluster)?;
    ways.await_exactly(&[2, 3])?;
    let before = networks::container(&cluster, 2, "web")?;
    // The engine reports a paused container as unhealthy, but its task keeps running.
    cluster.docker(2, &["pause", &before])?;
    std::thread::sleep(Duration::from_millis(1500));
    cluster.docker(2, &["unpause", &before])?;
    ways.await_exactly(&[2, 3])?;
    ensure!(networks::container(&cluster, 2, "web")? == before, "the paused container was replaced");
    let asking = ways.start_slow_clients()?;
    std::thread::sleep(Duration::from_secs(2));
    touch(&cluster, 2, "/tmp/ill")?;
    ways.await_exactly(&[3])?;
    for client in asking {
        let stats = client.end()?;
        println!("while one task becomes unhealthy: {stats}");
        ensure!(
            lost(&stats) == 0 && stats["answered"].as_u64() > Some(0),
            "expected responses and no lost requests: {stats}"
        );
    }

    let failed = eventually("a failed task", || {
        let mut tasks = cluster.tasks(1, "web")?.into_iter();
        tasks.find(|task| task["Status"]["State"] == "failed").context("there is none")
    })?;
    ensure_contains(&failed["Status"]["Err"].to_string(), "unhealthy container")?;

    // The replacement becomes healthy only now, so the checks above cannot miss the gap.
    eventually("the replacement", || {
        ensure!(networks::container(&cluster, 2, "web")? != before, "the old container still runs");
        touch(&cluster, 2, "/tmp/well")
    })?;
    ways.await_exactly(&[2, 3])
}
