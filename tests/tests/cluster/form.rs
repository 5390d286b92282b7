//! Forming a cluster and changing its membership, with the `docker` and `shoal` CLIs.

use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::Value;
use shoal_tests::cluster::{Cluster, Peer, Role};
use shoal_tests::lab::{Lab, address, address_v6};
use shoal_tests::measure;
use shoal_tests::runner::Scenario;
use shoal_tests::wait;

use super::{START_MAX, both, ensure_contains, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    both("docker_cli_forms_and_changes_cluster", through_docker),
    ours("shoal_cli_forms_and_changes_cluster", through_shoal).long(),
    both("old_join_token_is_rejected_after_rotation", rotated_token),
    ours("init_and_join_flags_form_a_cluster", daemon_flags),
    ours("cluster_forms_over_ipv6", over_ipv6),
    both("demoting_last_manager_is_rejected", last_manager).long(),
    ours("demotion_that_loses_quorum_is_rejected", demotion_without_quorum).long(),
    ours("writes_are_visible_on_all_managers", read_after_write).long(),
];

const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs a command with the CLI under test.
type Run = fn(&Cluster<'_>, usize, &[&str]) -> Result<String>;

fn through_docker(lab: &mut Lab, peer: Peer) -> Result<()> {
    forms_and_changes(lab, peer, |cluster, host, args| cluster.docker(host, args))
}

fn through_shoal(lab: &mut Lab, peer: Peer) -> Result<()> {
    forms_and_changes(lab, peer, |cluster, host, args| cluster.shoal(host, args))
}

fn forms_and_changes(lab: &mut Lab, peer: Peer, run: Run) -> Result<()> {
    let mut cluster = Cluster::new(lab, peer);
    for host in 1..=5 {
        cluster.start(host)?;
    }
    let via = format!("{}:2377", address(1));
    run(&cluster, 1, &["swarm", "init", "--advertise-addr", &address(1)])?;
    for host in 2..=5 {
        let role = if host <= 3 { "manager" } else { "worker" };
        let token = run(&cluster, 1, &["swarm", "join-token", "--quiet", role])?;
        ensure_contains(&token, "SWMTKN-1-")?;
        run(&cluster, host, &["swarm", "join", "--token", &token, "--advertise-addr", &address(host), &via])?;
    }
    cluster.await_ready(1, 5)?;
    let listed = run(&cluster, 2, &["node", "ls"])?;
    for word in ["h1", "h2", "h3", "h4", "h5", "Leader", "Reachable", "Ready", "Active"] {
        ensure_contains(&listed, word)?;
    }
    check_node_updates(&cluster, run)?;
    check_role_changes(&cluster, run)?;
    check_leave_and_rejoin(&cluster, run, &via)
}

fn check_node_updates(cluster: &Cluster<'_>, run: Run) -> Result<()> {
    run(cluster, 1, &["node", "update", "--label-add", "disk=ssd", "--availability", "pause", "h4"])?;
    let inspected: Value = serde_json::from_str(&run(cluster, 3, &["node", "inspect", "h4"])?)?;
    let spec = &inspected[0]["Spec"];
    ensure!(
        spec["Labels"]["disk"] == "ssd" && spec["Availability"] == "pause",
        "h4 lacks the updated label or availability: {inspected}"
    );
    let own: Value = serde_json::from_str(&run(cluster, 1, &["node", "inspect", "self"])?)?;
    ensure!(own[0]["Description"]["Hostname"] == "h1", "`self` does not refer to h1: {own}");
    run(cluster, 1, &["node", "update", "--label-rm", "disk", "--availability", "active", "h4"])?;
    ensure!(cluster.node(1, 4)?.availability == "active", "h4 is not active again");
    run(cluster, 1, &["node", "ps", "h4"]).map(drop)
}

fn check_role_changes(cluster: &Cluster<'_>, run: Run) -> Result<()> {
    run(cluster, 1, &["node", "promote", "h4"])?;
    wait::until("h4 to become a reachable manager", CHANGE_TIMEOUT, Duration::from_millis(100), || {
        let node = cluster.node(1, 4)?;
        wait::seen(node.reachability.as_deref() == Some("reachable"), || format!("{node:?}"))?;
        // The promoted node must now serve manager requests.
        cluster.nodes(4).map(drop)
    })?;
    run(cluster, 4, &["node", "demote", "h4"])?;
    wait::until("h4 to become a worker", CHANGE_TIMEOUT, Duration::from_millis(100), || {
        let node = cluster.node(1, 4)?;
        wait::seen(node.role == "worker" && node.reachability.is_none(), || format!("{node:?}"))?;
        wait::seen(cluster.nodes(4).is_err(), || "h4 still responds as a manager".to_owned())
    })?;
    Ok(())
}

fn check_leave_and_rejoin(cluster: &Cluster<'_>, run: Run, via: &str) -> Result<()> {
    run(cluster, 5, &["swarm", "leave"])?;
    cluster.await_state(1, 5, "down", CHANGE_TIMEOUT)?;
    run(cluster, 1, &["node", "rm", "h5"])?;
    ensure!(cluster.node(1, 5).is_err(), "expected h5 to be gone from the node list");
    let token = run(cluster, 1, &["swarm", "join-token", "--quiet", "worker"])?;
    run(cluster, 5, &["swarm", "join", "--token", &token, "--advertise-addr", &address(5), via])?;
    cluster.await_ready(1, 5).map(drop)
}

fn rotated_token(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = Cluster::form(lab, peer, 1, 0)?;
    cluster.start(2)?;
    let via = format!("{}:2377", address(1));
    let old = cluster.token(1, Role::Worker)?;
    let new = cluster.docker(1, &["swarm", "join-token", "--quiet", "--rotate", "worker"])?;
    ensure!(old != new && !new.is_empty(), "expected rotation to produce a new join token");
    let here = address(2);
    let join = |token: &str| {
        cluster.try_docker(2, &["swarm", "join", "--token", token, "--advertise-addr", &here, &via])
    };
    let rejected = join(&old)?;
    ensure!(!rejected.ok(), "the old token was accepted: {}", rejected.text());
    ensure_contains(&rejected.text(), "token")?;
    let guessed =
        join(&format!("{}{}", &new[..new.len() - 2], if new.ends_with("00") { "11" } else { "00" }))?;
    ensure!(!guessed.ok(), "a guessed token was accepted");
    ensure!(cluster.nodes(1)?.len() == 1, "a rejected node is listed: {:?}", cluster.nodes(1)?);
    let joined = join(&new)?;
    ensure!(joined.ok(), "the new token was rejected: {}", joined.text());
    cluster.await_ready(1, 2).map(drop)
}

fn daemon_flags(lab: &mut Lab, peer: Peer) -> Result<()> {
    lab.host_mut(1).start_node(&["--init", "--label", "zone=a"])?;
    let cluster = Cluster::new(lab, peer);
    cluster.await_ready(1, 1)?;
    let (manager, worker) = (cluster.token(1, Role::Manager)?, cluster.token(1, Role::Worker)?);
    for (host, token) in [(2, &manager), (3, &manager), (4, &worker), (5, &worker)] {
        cluster.lab.host_mut(host).start_node(&["--join", &format!("{token}@{}:2377", address(1))])?;
    }
    cluster.await_ready(1, 5)?;
    let nodes = cluster.nodes(2)?;
    ensure!(
        nodes.iter().filter(|node| node.role == "manager").count() == 3,
        "expected three managers: {nodes:?}"
    );
    // Restarting with the same `--join` flag must reuse the existing membership.
    cluster.lab.host_mut(4).stop_node()?;
    cluster.lab.host_mut(4).start_node(&["--join", &format!("{worker}@{}:2377", address(1))])?;
    cluster.await_ready(1, 5)?;
    ensure!(cluster.nodes(1)?.len() == 5, "h4 joined twice: {:?}", cluster.nodes(1)?);
    let inspected: Value = serde_json::from_str(&cluster.docker(2, &["node", "inspect", "h1"])?)?;
    let labels = [&inspected[0]["Spec"]["Labels"], &inspected[0]["Description"]["Engine"]["Labels"]];
    ensure!(labels.iter().any(|labels| labels["zone"] == "a"), "h1 lacks the label zone=a: {inspected}");
    Ok(())
}

fn over_ipv6(lab: &mut Lab, peer: Peer) -> Result<()> {
    for host in 1..=4 {
        lab.host_mut(host).readdress(&address_v6(host))?;
    }
    let mut cluster = Cluster::form(lab, peer, 3, 1)?;
    cluster.create(1, "web", 4, &[])?;
    cluster.await_running("web", 4, &[], START_MAX)?;
    let node = cluster.api(1).get(&format!("/nodes/{}", cluster.node(1, 4)?.id))?;
    ensure!(
        node["Status"]["Addr"] == address_v6(4).as_str(),
        "h4 does not report its IPv6 address: {}",
        node["Status"]
    );
    // A failover shows that sessions, gossip and Raft all work over IPv6.
    cluster.kill(1)?;
    let took = measure::next_write(&cluster, &[2, 3], "after", START_MAX)?;
    println!("write accepted {took:?} after the leader was killed");
    cluster.await_running("web", 4, &[1], START_MAX + START_MAX).map(drop)
}

fn last_manager(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    ensure_contains(&cluster.docker_fails(1, &["node", "demote", "h1"])?, "last manager")?;
    ensure!(cluster.node(1, 1)?.leader, "h1 is no longer the leader");
    Ok(())
}

fn demotion_without_quorum(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = Cluster::form(lab, peer, 3, 0)?;
    cluster.kill(3)?;
    wait::until("h3 to become unreachable", CHANGE_TIMEOUT, Duration::from_millis(100), || {
        let node = cluster.node(1, 3)?;
        wait::seen(node.reachability.as_deref() == Some("unreachable"), || format!("{node:?}"))
    })?;
    // Demoting h2 would leave h1 and the dead h3, which is not a quorum.
    ensure_contains(&cluster.docker_fails(1, &["node", "demote", "h2"])?, "quorum")?;
    ensure!(
        cluster.node(1, 2)?.role == "manager",
        "expected h2 to remain a manager after the rejected demotion"
    );
    cluster.docker(1, &["node", "demote", "h3"])?;
    cluster.docker(1, &["service", "ls"]).map(drop)
}

fn read_after_write(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 3, 0)?;
    for manager in 1..=3 {
        let name = format!("by-{manager}");
        cluster.create(manager, &name, 1, &[])?;
        // An acknowledged write must be visible on every manager immediately.
        for other in 1..=3 {
            ensure_contains(&cluster.docker(other, &["service", "ls", "--format", "{{.Name}}"])?, &name)?;
        }
        cluster.docker(manager % 3 + 1, &["service", "rm", &name])?;
        for other in 1..=3 {
            let listed = cluster.docker(other, &["service", "ls", "--format", "{{.Name}}"])?;
            ensure!(!listed.contains(&name), "h{other} still lists the removed service {name}");
        }
    }
    Ok(())
}
