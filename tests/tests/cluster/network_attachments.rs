//! Standalone containers in overlay networks.

use anyhow::{Result, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::Lab;
use shoal_tests::runner::Scenario;
use shoal_tests::{wait, web};

use super::networks::{POLL, PROPAGATION_TIMEOUT, await_response, container, create, form, lookup};
use super::{START_MAX, STOP_MAX, ensure_contains, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("standalone_containers_share_network_with_tasks", standalone_containers),
    ours("container_connected_later_resolves_cluster_names", connected_later).light().long(),
    ours("removed_containers_release_their_addresses", address_released).long(),
];

/// Checks that standalone containers on a manager and a worker communicate with tasks and each
/// other.
fn standalone_containers(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = form(lab, peer, 1, 2)?;
    cluster.docker(1, &["network", "create", "--driver", "overlay", "--attachable", "--ipv6", "back"])?;
    cluster.docker(1, &["network", "create", "--driver", "overlay", "shut"])?;
    create(&cluster, "web", 3, &["--network", "back"])?;
    web::run(&cluster, 1, "one", &["--network", "back"])?;
    web::run(&cluster, 3, "two", &["--network", "back", "--network-alias", "deux"])?;
    for name in ["web", "two", "deux", "two.back"] {
        await_response(&cluster, (1, "one"), &format!("http://{name}:80/"))?;
    }
    for name in ["web", "one", "web.1"] {
        await_response(&cluster, (3, "two"), &format!("http://{name}:80/"))?;
    }
    let task = container(&cluster, 2, "web")?;
    for name in ["one", "two"] {
        await_response(&cluster, (2, &task), &format!("http://{name}:80/"))?;
        let found = lookup(&cluster, (2, &task), name)?;
        ensure!(found.len() == 2, "{name} lacks an IPv4 or IPv6 address: {found:?}");
        await_response(&cluster, (2, &task), &format!("http://[{}]:80/", found[1]))?;
    }
    let found = lookup(&cluster, (3, "two"), "tasks.web")?;
    ensure!(found.len() == 6, "expected three IPv4 and three IPv6 addresses for tasks.web: {found:?}");
    ensure_contains(&cluster.docker(1, &["network", "inspect", "back"])?, "\"one\"")?;

    // A worker shows the same network as a manager, also in its containers.
    let format = "{{.Id}} {{.Driver}} {{.Scope}} {{.Attachable}} {{json .IPAM.Config}}";
    let expected = cluster.docker(1, &["network", "inspect", "--format", format, "back"])?;
    let id = "{{.NetworkSettings.Networks.back.NetworkID}}";
    for (host, name) in [(1, "one"), (2, task.as_str()), (3, "two")] {
        let id = cluster.docker(host, &["inspect", "--format", id, name])?;
        let shown = cluster.docker(host, &["network", "inspect", "--format", format, id.trim()])?;
        ensure!(shown == expected, "host {host} shows {shown:?} instead of {expected:?}");
        let filter = format!("network={}", id.trim());
        ensure_contains(&cluster.docker(host, &["ps", "--filter", &filter])?, "web.")?;
    }

    let rejected = |host: usize, flags: &[&str], expected: &str| -> Result<()> {
        let args = [&["run", "--rm"], flags, &["busybox:latest", "true"]].concat();
        ensure_contains(&cluster.docker_fails(host, &args)?, expected)
    };
    for host in [1, 3] {
        rejected(host, &["--network", "shut"], "network 'shut' is not manually attachable")?;
        rejected(host, &["--network", "back", "--ip", "10.7.0.9"], "IPAMConfig.IPv4Address")?;
        rejected(host, &["--network", "nowhere"], "network nowhere not found")?;
    }
    let direct = cluster.lab.docker(1, &["run", "--rm", "--network", "back", "busybox:latest", "true"])?;
    ensure!(!direct.ok(), "the engine's socket has attached a container");
    // Engine 20.10 fails to choose an IPv6 address before it calls the driver.
    if !direct.text().contains("invalid bit range") {
        ensure_contains(&direct.text(), "DOCKER_HOST=")?;
    }
    ensure_contains(&cluster.docker_fails(1, &["network", "rm", "back"])?, "in use by service 'web'")?;

    // A service keeps a name that a container shares, also on the container's node. Only the
    // containers of a manager have names with a dot on other nodes.
    let expected = lookup(&cluster, (3, "two"), "web")?;
    for (host, name, domain) in [(1, "blog", "cache.redis"), (3, "mail", "mail.example.test")] {
        let flags = ["--network", "back", "--network-alias", "web", "--network-alias", domain];
        web::run(&cluster, host, name, &flags)?;
        await_response(&cluster, (3, "two"), &format!("http://{domain}:80/"))?;
        let found = lookup(&cluster, (3, "two"), "web")?;
        ensure!(found == expected, "web resolves to {found:?} instead of {expected:?}");
        cluster.docker(host, &["rm", "--force", name])?;
    }

    // Connect an existing container to the network, then disconnect it.
    web::run(&cluster, 2, "late", &[])?;
    cluster.docker(2, &["network", "connect", "--alias", "tard", "back", "late"])?;
    for name in ["late", "tard"] {
        await_response(&cluster, (1, "one"), &format!("http://{name}:80/"))?;
    }
    await_response(&cluster, (2, "late"), "http://two:80/")?;
    cluster.docker(2, &["rename", "late", "later"])?;
    await_response(&cluster, (1, "one"), "http://later:80/")?;
    let disconnect = ["network", "disconnect", "back", "later"];
    cluster.docker(2, &disconnect)?;
    ensure_contains(&cluster.docker_fails(2, &disconnect)?, "is not connected to network back")?;
    wait::until("the name to stop resolving", PROPAGATION_TIMEOUT, POLL, || {
        let found = lookup(&cluster, (1, "one"), "later")?;
        wait::seen(found.is_empty(), || format!("{found:?}"))
    })?;

    // A restarted daemon keeps the existing attachments.
    cluster.kill(3)?;
    cluster.restart(3)?;
    cluster.await_ready(1, 3)?;
    await_response(&cluster, (3, "two"), "http://one:80/")?;
    await_response(&cluster, (1, "one"), "http://two:80/")?;

    // A stopped container starts again after its engine has pruned the network.
    cluster.docker(1, &["service", "rm", "web"])?;
    cluster.docker(3, &["stop", "-t", "0", "two"])?;
    wait::until("the engine to prune the network", STOP_MAX, POLL, || {
        let output = cluster.lab.docker(3, &["network", "prune", "--force"])?.text();
        wait::seen(output.contains("back"), || output)
    })?;
    // The prune has also removed this network. An engine that creates it at the same moment as the node
    // fails the start.
    wait::until("the gateway bridge to return", START_MAX, POLL, || {
        let inspected = cluster.lab.docker(3, &["network", "inspect", "docker_gwbridge"])?;
        wait::seen(inspected.ok(), || inspected.text())
    })?;
    cluster.docker(3, &["start", "two"])?;
    await_response(&cluster, (1, "one"), "http://deux:80/")?;

    cluster.docker(3, &["rm", "--force", "two"])?;
    wait::until("the network removal to be blocked by the container", STOP_MAX, POLL, || {
        let output = cluster.docker_fails(1, &["network", "rm", "back"])?;
        wait::seen(output.contains("in use by container 'one' on node h1"), || output.clone())
    })?;
    cluster.docker(1, &["rm", "--force", "one"])?;
    wait::until("the network's removal", STOP_MAX, POLL, || {
        let output = cluster.try_docker(1, &["network", "rm", "back"])?;
        wait::seen(output.ok(), || output.text())
    })?;
    Ok(())
}

/// Checks DNS in a container that was created without an overlay network.
fn connected_later(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = form(lab, peer, 1, 1)?;
    for network in ["front", "back"] {
        cluster.docker(1, &["network", "create", "--driver", "overlay", "--attachable", network])?;
    }
    cluster.docker(1, &["network", "create", "--driver", "bridge", "local"])?;
    web::run(&cluster, 1, "proxy", &["--network", "local"])?;
    web::run(&cluster, 1, "neighbor", &["--network", "local"])?;
    web::run(&cluster, 1, "near", &["--network", "front", "--network-alias", "web"])?;
    web::run(&cluster, 2, "far", &["--network", "front", "--network-alias", "web"])?;
    web::run(&cluster, 2, "db", &["--network", "back"])?;
    let resolves = |cluster: &Cluster<'_>, expected: &[(&str, usize)]| {
        expected.iter().try_for_each(|(name, count)| {
            wait::until(&format!("{count} addresses for {name}"), PROPAGATION_TIMEOUT, POLL, || {
                let found = lookup(cluster, (1, "proxy"), name)?;
                wait::seen(found.len() == *count, || format!("{found:?}"))
            })
            .map(drop)
        })
    };
    cluster.docker(1, &["network", "connect", "front", "proxy"])?;
    resolves(&cluster, &[("far", 1), ("web", 2), ("neighbor", 1), ("db", 0)])?;
    cluster.docker(2, &["stop", "-t", "0", "far"])?;
    resolves(&cluster, &[("far", 0), ("web", 1)])?;
    cluster.docker(2, &["start", "far"])?;
    resolves(&cluster, &[("far", 1), ("web", 2)])?;
    cluster.docker(1, &["network", "connect", "--link", "db:database", "back", "proxy"])?;
    await_response(&cluster, (1, "proxy"), "http://database:80/")?;
    cluster.docker(1, &["network", "disconnect", "front", "proxy"])?;
    cluster.docker(1, &["restart", "-t", "0", "proxy"])?;
    resolves(&cluster, &[("db", 1), ("far", 0)])?;

    // The proxy serves all names while the daemon is down. Without it, the engine's resolver takes over.
    cluster.kill(1)?;
    resolves(&cluster, &[("neighbor", 1), ("db", 1), ("database", 1)])?;
    cluster.lab.host(1).kill_proxies()?;
    resolves(&cluster, &[("neighbor", 1)])?;
    cluster.restart(1)?;
    cluster.await_ready(1, 2)?;
    resolves(&cluster, &[("database", 1)])
}

/// Checks that a container's address is released however the container is removed.
fn address_released(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = form(lab, peer, 1, 1)?;
    let create =
        ["network", "create", "--driver", "overlay", "--attachable", "--subnet", "10.9.9.0/29", "small"];
    cluster.docker(1, &create)?;
    let run = |cluster: &Cluster<'_>, name: &str, flags: &[&str]| {
        let args = [&["run", "--detach", "--network", "small", "--name", name], flags, &["busybox:latest"]];
        cluster.try_docker(2, &[&args.concat()[..], &["sleep", "1d"]].concat())
    };
    let full = |cluster: &Cluster<'_>| -> Result<()> {
        let output = run(cluster, "none", &[])?;
        ensure!(!output.ok(), "the network allocated more addresses than its subnet has");
        ensure_contains(&output.text(), "no free address in network 'small'")
    };
    let has_capacity = |cluster: &Cluster<'_>, name: &str, flags: &[&str]| {
        wait::until(&format!("an address for {name}"), START_MAX, POLL, || {
            let output = run(cluster, name, flags)?;
            wait::seen(output.ok(), || output.text())
        })
        .map(drop)
    };
    // Use up all addresses except the gateway's.
    for name in ["box-a", "box-b", "box-c", "box-d", "box-e"] {
        has_capacity(&cluster, name, &[])?;
    }
    full(&cluster)?;
    // Remove one container through Shoal's API and one directly through the engine.
    cluster.docker(2, &["rm", "--force", "box-a"])?;
    has_capacity(&cluster, "box-f", &["--rm"])?;
    full(&cluster)?;
    cluster.lab.docker(2, &["rm", "--force", "box-b"])?;
    has_capacity(&cluster, "box-g", &[])?;
    full(&cluster)?;
    // This container has `--rm`, so the engine removes it.
    cluster.docker(2, &["kill", "box-f"])?;
    has_capacity(&cluster, "box-h", &[])?;
    full(&cluster)?;
    // Remove a container while the node is down.
    cluster.kill(2)?;
    cluster.lab.docker(2, &["rm", "--force", "box-c"])?;
    cluster.restart(2)?;
    cluster.await_ready(1, 2)?;
    has_capacity(&cluster, "box-i", &[])?;
    full(&cluster)?;
    // A stopped container keeps its address and can start again.
    cluster.docker(2, &["kill", "box-d"])?;
    full(&cluster)?;
    cluster.docker(2, &["start", "box-d"])?;
    let output = cluster.docker_fails(1, &["network", "rm", "small"])?;
    ensure_contains(&output, "network 'small' is in use by container")?;
    // Removing a node releases all its attachments.
    cluster.kill(2)?;
    cluster.docker(1, &["node", "rm", "--force", "h2"])?;
    cluster.docker(1, &["network", "rm", "small"]).map(drop)
}
