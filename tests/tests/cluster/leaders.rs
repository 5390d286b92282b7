//! Kills the leader during a rollout or a network change. The next leader must complete it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use serde_json::{Value, json};
use shoal_tests::cluster::{Cluster, Peer, bare};
use shoal_tests::http::Api;
use shoal_tests::lab::Lab;
use shoal_tests::observer::Observer;
use shoal_tests::runner::Scenario;
use shoal_tests::wait;
use shoal_tests::web::{self, at, lost};

use super::networks::{container, form, load, request, servers};
use super::{START_MAX, STOP_MAX, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("next_leader_completes_rollout", failover_during_rollout).long(),
    ours("next_leader_completes_network_change", failover_during_network_change).long(),
    ours("network_creation_is_exactly_once_across_failover", failover_during_network_creation).long(),
];

const POLL: Duration = Duration::from_millis(20);
/// Timeout for a rollout of four tasks, including its delays and an election on a busy machine.
const ROLLOUT_TIMEOUT: Duration = Duration::from_secs(90);
/// Flags that keep tasks on workers and slow the rollout enough to kill the leader during it.
const SLOW_ROLLOUT_FLAGS: [&str; 6] =
    ["--constraint", "node.role==worker", "--update-delay", "1s", "--update-monitor", "500ms"];

/// Returns the host numbers of the leader and the two other managers.
fn managers(cluster: &Cluster<'_>) -> Result<(usize, usize, usize)> {
    let leader = cluster.leader(1)?;
    Ok((leader, leader % 3 + 1, (leader + 1) % 3 + 1))
}

/// Returns whether a task's observed and desired states are both running.
fn is_running(task: &Value) -> bool {
    task["Status"]["State"] == "running" && task["DesiredState"] == "running"
}

/// Waits until manager `at` lists at least `count` running tasks of a service that satisfy
/// `wanted`.
fn await_tasks(
    cluster: &Cluster<'_>,
    (at, service, count): (usize, &str, usize),
    wanted: impl Fn(&Value) -> bool,
) -> Result<Vec<Value>> {
    let what = format!("{count} up-to-date tasks of {service}");
    let (found, _) = wait::until(&what, ROLLOUT_TIMEOUT, POLL, || {
        let mut tasks = cluster.tasks(at, service)?;
        tasks.retain(|task| is_running(task) && wanted(task));
        wait::seen(tasks.len() >= count, || format!("{} such tasks", tasks.len()))?;
        Ok(tasks)
    })?;
    Ok(found)
}

/// Waits for a service's update to end and checks that it completed.
fn await_update(cluster: &Cluster<'_>, at: usize, service: &str) -> Result<()> {
    let (state, took) = wait::until("the update to finish", ROLLOUT_TIMEOUT, POLL, || {
        let found = cluster.api(at).get(&format!("/services/{service}"))?;
        let state = found["UpdateStatus"]["State"].as_str().unwrap_or_default().to_owned();
        wait::seen(!state.is_empty() && state != "updating", || found["UpdateStatus"].to_string())?;
        Ok(state)
    })?;
    println!("the update finished {took:?} after the leader was lost");
    ensure!(state == "completed", "the update ended as {state}, expected completed");
    Ok(())
}

/// Kills the leader at two points: in the middle of a rollout, and right after a rollout is
/// accepted. Tests both `stop-first` and `start-first`.
fn failover_during_rollout(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = Cluster::form(lab, peer, 3, 2)?;
    web::create(&cluster, "web", 4, &[&["--publish", "8080:80"][..], &SLOW_ROLLOUT_FLAGS].concat())?;
    cluster.await_running("web", 4, &[], START_MAX)?;
    let observer = Observer::start(cluster.lab);
    // A start-first update runs one extra task.
    observer.expect("web", 5);
    for (order, started) in [("stop-first", 1), ("start-first", 1), ("stop-first", 0), ("start-first", 0)] {
        let (leader, survivor, requester) = managers(&cluster)?;
        let mut asking = Vec::new();
        for host in [4, survivor] {
            web::await_response(&cluster, requester, host, 8080)?;
            let slow = format!("{}slow/300", at(host, 8080));
            asking.push(("slow", host, web::request(&cluster, requester, &slow, &["clients=6"])?));
            let flags = ["clients=4", "keep", "pause=20"];
            asking.push(("keep-alive", host, web::request(&cluster, requester, &at(host, 8080), &flags)?));
        }
        let mark = format!("RELEASE={order}-{started}-{leader}");
        let is_new = |task: &Value| {
            let env = task["Spec"]["ContainerSpec"]["Env"].as_array();
            env.is_some_and(|env| env.iter().any(|entry| *entry == *mark))
        };
        let args = ["service", "update", "--detach", "--no-resolve-image", "--update-order", order];
        cluster.docker(survivor, &[&args[..], &["--env-add", &mark, "web"]].concat())?;
        await_tasks(&cluster, (survivor, "web", started), is_new)?;
        cluster.kill(leader)?;
        await_update(&cluster, survivor, "web")?;
        ensure!(cluster.leader(survivor)? != leader, "h{leader} is still the leader");
        let tasks = await_tasks(&cluster, (survivor, "web", 4), is_new)?;
        ensure!(tasks.len() == 4, "expected four updated tasks, found {}", tasks.len());
        cluster.await_running("web", 4, &[], STOP_MAX)?;
        for (how, host, asking) in asking {
            let stats = asking.end()?;
            println!("{mark}, {how} at h{host}: {stats}");
            ensure!(lost(&stats) == 0, "{mark} lost requests ({how} at h{host}): {stats}");
        }
        cluster.restart(leader)?;
        cluster.await_ready(survivor, 5)?;
    }
    println!("maximum excess over the replica count: {:?}", observer.finish(STOP_MAX)?);
    Ok(())
}

/// Returns a task's address in each network, by network name.
fn memberships(task: &Value) -> Result<BTreeMap<String, String>> {
    let memberships = task["NetworksAttachments"].as_array().context("a task has no networks")?;
    let membership = |membership: &Value| {
        let name = membership["Network"]["Spec"]["Name"].as_str().context("a network has no name")?;
        Ok((name.to_owned(), bare(&membership["Addresses"][0])?.to_owned()))
    };
    let found: BTreeMap<_, _> = memberships.iter().map(membership).collect::<Result<_>>()?;
    ensure!(found.len() == memberships.len(), "a task is attached to a network twice: {task}");
    Ok(found)
}

/// Returns the virtual IPs of a service.
fn virtual_addresses(cluster: &Cluster<'_>, at: usize, service: &str) -> Result<Vec<String>> {
    let found = cluster.api(at).get(&format!("/services/{service}"))?;
    let all = found["Endpoint"]["VirtualIPs"].as_array().context("the service has no list of virtual IPs")?;
    all.iter().map(|of| Ok(bare(&of["Addr"])?.to_owned())).collect()
}

/// Adds one network to a service and removes another, killing the leader during each update.
fn failover_during_network_change(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = form(lab, peer, 3, 2)?;
    for network in ["one", "two"] {
        cluster.docker(1, &["network", "create", "--driver", "overlay", network])?;
    }
    web::create(
        &cluster,
        "asks",
        2,
        &["--network", "one", "--network", "two", SLOW_ROLLOUT_FLAGS[0], SLOW_ROLLOUT_FLAGS[1]],
    )?;
    web::create(&cluster, "web", 4, &[&["--network", "one"][..], &SLOW_ROLLOUT_FLAGS].concat())?;
    cluster.await_running("asks", 2, &[], START_MAX)?;
    cluster.await_running("web", 4, &[], START_MAX)?;
    let requester = container(&cluster, 5, "asks")?;
    let first = virtual_addresses(&cluster, 1, "web")?;
    for (flag, network, name, expected_networks) in [
        ("--network-add", "two", "web.one", &["one", "two"][..]),
        ("--network-rm", "one", "web.two", &["two"][..]),
    ] {
        let (leader, survivor, _) = managers(&cluster)?;
        // Use the network that the service is attached to both before and after the update.
        let url = format!("http://{name}:80/slow/200");
        let asking = request(&cluster, (5, &requester), &url, &["clients=4"])?;
        let is_new = |task: &Value| {
            memberships(task).is_ok_and(|memberships| memberships.keys().eq(expected_networks))
        };
        let args = ["service", "update", "--detach", "--no-resolve-image", flag, network, "web"];
        cluster.docker(survivor, &args)?;
        await_tasks(&cluster, (survivor, "web", 1), is_new)?;
        cluster.kill(leader)?;
        await_update(&cluster, survivor, "web")?;
        let tasks = await_tasks(&cluster, (survivor, "web", 4), is_new)?;
        ensure!(tasks.len() == 4, "expected four updated tasks, found {}", tasks.len());
        cluster.await_running("web", 4, &[], STOP_MAX)?;
        let stats = asking.end()?;
        println!("{flag} {network}, by {name}: {stats}");
        ensure!(lost(&stats) == 0, "requests to {name} were lost during {flag}: {stats}");
        ensure_unique_addresses(&cluster, survivor, expected_networks.len())?;
        let url = format!("http://web.{}:80/", expected_networks[expected_networks.len() - 1]);
        let stats = load(&cluster, (5, &requester), &url, &["requests=60", "clients=2", "each"])?;
        ensure!(
            lost(&stats) == 0 && servers(&stats) == 4,
            "after {flag}, expected responses from four tasks and no lost requests: {stats}"
        );
        cluster.restart(leader)?;
        cluster.await_ready(survivor, 5)?;
    }
    let last = virtual_addresses(&cluster, 1, "web")?;
    ensure!(!last.contains(&first[0]), "the virtual IP in the removed network was not released: {last:?}");
    Ok(())
}

/// Checks that all addresses are unique and that `web` has one virtual IP per network.
fn ensure_unique_addresses(cluster: &Cluster<'_>, at: usize, networks: usize) -> Result<()> {
    let own = virtual_addresses(cluster, at, "web")?;
    ensure!(own.len() == networks, "expected {networks} virtual IPs, found {own:?}");
    let mut all = own;
    all.extend(virtual_addresses(cluster, at, "asks")?);
    for service in ["web", "asks"] {
        for task in cluster.tasks(at, service)?.iter().filter(|task| is_running(task)) {
            all.extend(memberships(task)?.into_values());
        }
    }
    let unique: BTreeSet<_> = all.iter().collect();
    ensure!(unique.len() == all.len(), "an address was allocated twice: {all:?}");
    Ok(())
}

/// Returns the name and subnet of each cluster network that a manager lists.
fn cluster_networks(manager: &Api) -> Result<Vec<(String, String)>> {
    let list = manager.get("/networks")?;
    let of = |network: &Value| {
        let name = network["Name"].as_str()?;
        let subnet = network["IPAM"]["Config"][0]["Subnet"].as_str()?;
        (network["Scope"] == "swarm").then(|| (name.to_owned(), subnet.to_owned()))
    };
    let mut found: Vec<_> =
        list.as_array().context("expected a list of networks")?.iter().filter_map(of).collect();
    found.sort();
    Ok(found)
}

/// Creates networks until `stop` is set, retrying each until it exists. Returns their names.
fn create_until(api: &Api, tag: usize, stop: &AtomicBool) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for number in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let name = format!("net-{tag}-{number}");
        let body = json!({"Name": name, "Driver": "overlay"});
        wait::until(&format!("{name} to exist"), START_MAX, POLL, || {
            let response = api.call("POST", "/networks/create", Some(&body))?;
            // An earlier attempt may have succeeded even though its response was lost.
            let there = response.status == 201 || response.text().contains("already exists");
            wait::seen(there, || format!("{}: {}", response.status, response.text()))
        })?;
        names.push(name);
    }
    Ok(names)
}

/// Creates networks through two managers while the third, the leader, is killed.
fn failover_during_network_creation(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = Cluster::form(lab, peer, 3, 0)?;
    let mut made = BTreeSet::new();
    for round in 0..2 {
        let (leader, survivor, other) = managers(&cluster)?;
        let apis = [survivor, other].map(|host| cluster.api_with_timeout(host, Duration::from_secs(8)));
        let stop = AtomicBool::new(false);
        let names = thread::scope(|scope| -> Result<Vec<String>> {
            let users: Vec<_> = apis
                .iter()
                .enumerate()
                .map(|(user, api)| (round * 2 + user, api))
                .map(|(tag, api)| {
                    scope.spawn({
                        let stop = &stop;
                        move || create_until(api, tag, stop)
                    })
                })
                .collect();
            thread::sleep(Duration::from_millis(700));
            let killed = cluster.kill(leader);
            thread::sleep(Duration::from_secs(5));
            stop.store(true, Ordering::Relaxed);
            let mut all = Vec::new();
            for user in users {
                all.extend(user.join().map_err(|_| anyhow!("a client panicked"))??);
            }
            killed.map(|()| all)
        })?;
        println!("{} networks were created before and after h{leader} was killed", names.len());
        made.extend(names);
        cluster.restart(leader)?;
        cluster.await_ready(survivor, 3)?;
        let started = Instant::now();
        wait::until("all managers to list the same networks", START_MAX, POLL, || {
            let lists: Vec<_> =
                (1..=3).map(|host| cluster_networks(&cluster.api(host))).collect::<Result<_>>()?;
            wait::seen(lists.iter().all(|list| *list == lists[0]), || format!("{lists:?}"))
        })?;
        println!("h{leader} listed them {:?} after becoming ready", started.elapsed());
    }
    let found = cluster_networks(&cluster.api(1))?;
    let (names, subnets): (Vec<_>, Vec<_>) = found.iter().cloned().unzip();
    ensure!(
        names.iter().collect::<BTreeSet<_>>() == made.iter().collect(),
        "expected the created networks {made:?} to be listed, got {names:?}"
    );
    ensure!(names.len() == made.len(), "expected each network to be listed once: {names:?}");
    let unique: BTreeSet<_> = subnets.iter().collect();
    ensure!(unique.len() == subnets.len(), "a subnet was allocated twice: {found:?}");
    Ok(())
}
