//! Cleanup of engine networks and kernel state when they are no longer needed or the node leaves.

use std::time::Duration;

use anyhow::{Result, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::engine::GATEWAY_BRIDGE;
use shoal_tests::lab::{Host, Lab, address};
use shoal_tests::runner::Scenario;
use shoal_tests::wait;

use super::networks::{create, form};
use super::{PROXY_EXIT_MAX, START_MAX, STOP_MAX, ensure_contains, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("bridges_are_removed_despite_restarting_tasks", removal_during_restarts).long(),
    ours("subnet_held_by_down_node_is_not_reallocated", subnet_of_down_node).light().long(),
    ours("subnet_conflict_is_reported_on_tasks", subnet_conflict).light().long(),
    ours("leaving_cluster_restores_host_state", leave_cluster),
    ours("unpublished_port_is_removed_from_kernel_rules", unpublish_port),
];

const POLL: Duration = Duration::from_millis(200);
/// Timeout for the nodes' periodic cleanup of leftovers.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);

fn networks_of(lab: &Lab, host: usize) -> Result<String> {
    Ok(lab.docker(host, &["network", "ls", "--format", "{{.Name}}"])?.text())
}

/// Removes networks whose tasks restart constantly, so that the removal races with container
/// creation.
fn removal_during_restarts(lab: &mut Lab, peer: Peer) -> Result<()> {
    const ROUNDS: usize = 8;
    let cluster = form(lab, peer, 1, 2)?;
    for round in 0..ROUNDS {
        let name = format!("left{round}");
        // Reuse the subnet, so that a leftover bridge would conflict with the next network.
        let network = ["network", "create", "--driver", "overlay", "--subnet", "10.99.0.0/24", &name];
        cluster.docker(1, &network)?;
        let service = ["service", "create", "--init", "--detach", "--no-resolve-image", "--mode", "global"];
        let task =
            ["--network", &name, "--restart-delay", "0s", "--stop-grace-period", "1s", "--name", &name];
        let ends = ["busybox:latest", "sh", "-c", "sleep 0.3"];
        cluster.docker(1, &[&service[..], &task, &ends].concat())?;
        std::thread::sleep(Duration::from_millis(1_500 + 300 * (round as u64 % 4)));
        cluster.docker(1, &["service", "rm", &name])?;
        wait::until("the network's removal", STOP_MAX, POLL, || {
            cluster.docker(1, &["network", "rm", &name])
        })?;
        for host in 1..=3 {
            wait::until("the network's removal from the engine", CLEANUP_TIMEOUT, POLL, || {
                let found = networks_of(cluster.lab, host)?;
                wait::seen(!found.contains(&name), || {
                    let inside = ["network", "inspect", "--format", "{{json .Containers}}", &name];
                    let output = [&inside[..], &["ps", "--all", "--no-trunc"]].map(|args| {
                        cluster.lab.docker(host, args).map_or_else(|e| e.to_string(), |output| output.text())
                    });
                    format!(
                        "in round {round} h{host} still has {}: {}",
                        found.replace('\n', " "),
                        output.join(" ")
                    )
                })
            })?;
        }
    }
    Ok(())
}

fn subnet_of(cluster: &Cluster<'_>, network: &str) -> Result<String> {
    let format = "{{range .IPAM.Config}}{{.Subnet}}{{end}}";
    cluster.docker(1, &["network", "inspect", "--format", format, network])
}

/// Removes a network while a host that has its bridge is down.
fn subnet_of_down_node(lab: &mut Lab, peer: Peer) -> Result<()> {
    const NETWORK: [&str; 4] = ["network", "create", "--driver", "overlay"];
    const SPREAD: [&str; 2] = ["--replicas-max-per-node", "1"];
    let cluster = form(lab, peer, 1, 2)?;
    cluster.docker(1, &[&NETWORK[..], &["old"]].concat())?;
    let range = subnet_of(&cluster, "old")?;
    create(&cluster, "web", 3, &[&["--network", "old"], &SPREAD[..]].concat())?;
    cluster.lab.cut(3)?;
    cluster.await_state(1, 3, "down", START_MAX)?;
    cluster.docker(1, &["service", "rm", "web"])?;
    wait::until("the network's removal", STOP_MAX, POLL, || cluster.docker(1, &["network", "rm", "old"]))?;
    std::thread::sleep(Duration::from_secs(5));
    cluster.docker(1, &[&NETWORK[..], &["other"]].concat())?;
    ensure!(subnet_of(&cluster, "other")? != range, "{range} was reallocated while h3 still uses it");
    // An explicitly requested subnet is granted, and the host removes its old bridge when it
    // returns.
    cluster.docker(1, &[&NETWORK[..], &["--subnet", &range, "new"]].concat())?;
    create(&cluster, "site", 2, &[&["--network", "new"], &SPREAD[..]].concat())?;
    cluster.lab.heal(3)?;
    cluster.docker(1, &["service", "scale", "--detach", "site=3"])?;
    cluster.await_running("site", 3, &[], START_MAX)?;
    let found = networks_of(cluster.lab, 3)?;
    ensure!(!found.contains("old"), "h3 still has the removed network `old`: {found}");
    cluster.docker(1, &["service", "rm", "site"])?;
    cluster.docker(1, &["network", "rm", "other"])?;
    wait::until("the network's removal", STOP_MAX, POLL, || cluster.docker(1, &["network", "rm", "new"]))?;
    wait::until("the subnet to be reallocated", CLEANUP_TIMEOUT, POLL, || {
        cluster.docker(1, &[&NETWORK[..], &["next"]].concat())?;
        let given = subnet_of(&cluster, "next")?;
        cluster.docker(1, &["network", "rm", "next"])?;
        wait::seen(given == range, || given.clone())
    })
    .map(drop)
}

fn subnet_conflict(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = form(lab, peer, 1, 1)?;
    let range = ["--subnet", "10.99.0.0/24"];
    cluster.lab.docker(2, &[&["network", "create"], &range[..], &["mine"]].concat())?;
    cluster.docker(1, &[&["network", "create", "--driver", "overlay"], &range[..], &["back"]].concat())?;
    cluster.create(1, "web", 2, &["--network", "back", "--replicas-max-per-node", "1"])?;
    wait::until("the subnet conflict to be reported", START_MAX, POLL, || {
        let output = cluster.docker(1, &["service", "ps", "--no-trunc", "web"])?;
        ensure_contains(&output, "\"mine\" on this host's engine: remove it")
    })?;
    cluster.lab.docker(2, &["network", "rm", "mine"])?;
    cluster.await_running("web", 2, &[], START_MAX)?;
    cluster.await_tasks("web", 2)?;
    let output = cluster.docker(1, &["service", "ps", "--no-trunc", "web"])?;
    ensure!(!output.contains("mine"), "the subnet conflict is still reported: {output}");
    Ok(())
}

/// Returns a snapshot of the engine's networks and containers, of the kernel's rules, routes and
/// interfaces, and of the proxies with their namespaces and plugin socket. Omits docker0 routes, which
/// appear with the first container, and the empty raw table that Engine 28 leaves.
pub(crate) fn traces(host: &Host) -> Result<String> {
    let engine = host.engine_socket().display().to_string();
    let script = format!(
        "docker -H unix://{engine} network ls --format '{{{{.Name}}}}' | sort; docker -H unix://{engine} ps -aq;
         nft list tables | grep -v ' raw$'; iptables-save | grep '^-' | sort; ip6tables-save | grep '^-' | sort;
         ip rule; ip -6 rule; ip -brief link | cut -d@ -f1 | cut -d' ' -f1 | sort; ip route show table all | grep -v docker0 | sort;
         find /run/docker /run/shoal-proxy -name shoal.sock -o -name '*.ns'"
    );
    let proxies: Vec<_> = host.proxies()?.iter().map(|pid| format!("proxy {pid}")).collect();
    Ok(format!("{}\n{}", host.inside().script(&script)?.trim_end(), proxies.join("\n")))
}

/// Returns the lines of [`traces`] that `before` does not have.
pub(crate) fn leftovers(host: &Host, before: &str) -> Result<Vec<String>> {
    let is_new = |line: &&str| !before.lines().any(|old| old == *line);
    Ok(traces(host)?.lines().filter(is_new).map(str::to_owned).collect())
}

/// Checks a host whose node has left its cluster. As in Swarm, the engine keeps its gateway bridge.
fn ensure_state_restored(lab: &Lab, host: usize, before: &str) -> Result<()> {
    // The proxy exits just after it has confirmed its cleanup.
    wait::until(&format!("the state of h{host} to be restored"), PROXY_EXIT_MAX, POLL, || {
        let mut left = leftovers(lab.host(host), before)?;
        left.retain(|line| !line.contains(GATEWAY_BRIDGE) || line.contains("shoal"));
        wait::seen(left.is_empty(), || format!("{left:#?}"))
    })
    .map(drop)
}

/// Publishes a web page on port 8080 and requests it between all pairs of hosts.
fn publish_and_request_page(cluster: &Cluster<'_>, hosts: usize) -> Result<()> {
    let service = [
        "service",
        "create",
        "--init",
        "--detach",
        "--no-resolve-image",
        "--mode",
        "global",
        "--name",
        "page",
    ];
    let task = ["--publish", "8080:80", "--stop-grace-period", "1s", "busybox:latest"];
    cluster.docker(1, &[&service[..], &task, &["httpd", "-f", "-p", "80", "-h", "/www"]].concat())?;
    for (from, to) in (1..=hosts).flat_map(|from| (1..=hosts).map(move |to| (from, to))) {
        wait::until("a response from the published port", START_MAX, POLL, || {
            let server = format!("{}:8080", address(to));
            let response = cluster.lab.host(from).http(&server, "/index.html")?;
            wait::seen(response.status == 200, || response.text())
        })?;
    }
    ensure_contains(&traces(cluster.lab.host(1))?, "shoal_ports")
}

/// The rules that all ports share stay until the node leaves, because open connections need them.
fn unpublish_port(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = form(lab, peer, 1, 2)?;
    publish_and_request_page(&cluster, 3)?;
    cluster.docker(1, &["service", "rm", "page"])?;
    for host in 1..=3 {
        wait::until("the port's rules to be removed", CLEANUP_TIMEOUT, POLL, || {
            let rules = cluster.lab.host(host).port_rules()?;
            wait::seen(!rules.contains(". 8080"), || rules)
        })?;
        let response = cluster.lab.host(4).http(&format!("{}:8080", address(host)), "/index.html");
        let outcome = response.map_or_else(|error| format!("{error:#}"), |response| response.text());
        ensure_contains(&outcome, "Connection refused")?;
    }
    Ok(())
}

/// A worker leaves a healthy cluster, then a manager leaves after losing all other managers.
fn leave_cluster(lab: &mut Lab, peer: Peer) -> Result<()> {
    let before: Vec<String> = (1..=4).map(|host| traces(lab.host(host))).collect::<Result<_>>()?;
    let mut cluster = Cluster::form(lab, peer, 3, 1)?;
    cluster.docker(1, &["network", "create", "--driver", "overlay", "--attachable", "back"])?;
    let flags = ["--network", "back", "--publish", "8081:80", "--replicas-max-per-node", "1"];
    create(&cluster, "web", 4, &flags)?;
    cluster.docker(
        3,
        &["run", "--detach", "--network", "back", "--name", "mine", "busybox:latest", "sleep", "1d"],
    )?;
    publish_and_request_page(&cluster, 4)?;
    cluster.docker(4, &["swarm", "leave"])?;
    ensure_state_restored(cluster.lab, 4, &before[3])?;
    cluster.kill(1)?;
    cluster.kill(2)?;
    cluster.docker(3, &["swarm", "leave", "--force"])?;
    cluster.lab.docker(3, &["rm", "--force", "mine"])?;
    ensure_state_restored(cluster.lab, 3, &before[2])?;
    // A killed node keeps its host state until it restarts and leaves.
    for host in [1, 2] {
        cluster.restart(host)?;
        cluster.docker(host, &["swarm", "leave", "--force"])?;
        ensure_state_restored(cluster.lab, host, &before[host - 1])?;
    }
    // A new cluster can reuse the network name.
    cluster.init(1)?;
    cluster.docker(1, &["network", "create", "--driver", "overlay", "back"])?;
    create(&cluster, "web", 1, &["--network", "back"])
}
