//! Overlay networks: containers reach each other by address, virtual IP and name, and are isolated
//! from other networks.

use std::io::{ErrorKind, Read as _};
use std::net::{TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::{Lab, docker};
use shoal_tests::prometheus::Page;
use shoal_tests::runner::Scenario;
use shoal_tests::web::{self, LOAD_TIMEOUT, lost};
use shoal_tests::{sh, wait};

use super::{START_MAX, STOP_MAX, ensure_contains, eventually, ours};
use shoal_tests::load_generator::{LoadGenerator, parse_stats};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("overlay_connects_tasks_across_hosts", cross_host_traffic).core(),
    ours("unanswered_connection_attempt_moves_to_another_task", unanswered_connection).long(),
    ours("waiting_connection_to_a_lost_task_is_reset", lost_task),
    ours("large_transfers_work_with_small_host_mtu", small_mtu).long(),
    ours("networks_are_isolated", network_isolation).core(),
    ours("internal_network_reaches_only_its_members", internal_network),
    ours("invalid_network_requests_are_rejected", rejections).long(),
    ours("prune_removes_only_unused_networks", prune_networks).long(),
    ours("running_service_can_add_and_remove_networks", add_and_remove_network).long(),
    ours("network_survives_rule_flush_and_daemon_crash", rule_flush_and_daemon_crash).long(),
    ours("exhausted_subnet_is_reported_on_pending_tasks", exhausted_subnet).long(),
    ours("nat_randomizes_only_the_source_ports_of_untrusted_tasks", source_ports),
    ours("dual_stack_network_carries_ipv6", dual_stack),
    ours("subnets_come_from_default_address_pools", address_pools).long(),
];

pub(super) const POLL: Duration = Duration::from_millis(100);
/// Timeout for a task change to reach every node and its kernel rules.
pub(super) const PROPAGATION_TIMEOUT: Duration = wait::TIMEOUT_MIN;

/// Forms a cluster whose hosts drop forwarded packets by default.
pub(super) fn form(lab: &mut Lab, peer: Peer, managers: usize, workers: usize) -> Result<Cluster<'_>> {
    let cluster = Cluster::form(lab, peer, managers, workers)?;
    for host in 1..=managers + workers {
        let mut command = cluster.lab.host(host).inside().command(["iptables", "-P", "FORWARD", "DROP"]);
        sh::run_checked(&mut command, PROPAGATION_TIMEOUT)?;
    }
    Ok(cluster)
}

/// Creates a service whose tasks serve HTTP on port 80, and waits until h1 lists them as running.
pub(super) fn create(cluster: &Cluster<'_>, name: &str, replicas: usize, flags: &[&str]) -> Result<()> {
    web::create(cluster, name, replicas, flags)?;
    cluster.await_running(name, replicas, &[], START_MAX)?;
    cluster.await_tasks(name, replicas)
}

/// Returns the IDs of a service's running containers on `host`.
fn containers(cluster: &Cluster<'_>, host: usize, service: &str) -> Result<Vec<String>> {
    let filter = format!("label=com.docker.swarm.service.name={service}");
    let output = cluster.lab.docker(host, &["ps", "--quiet", "--filter", &filter])?;
    Ok(output.text().split_whitespace().map(ToOwned::to_owned).collect())
}

/// Returns the ID of one of the service's running containers on `host`.
pub(super) fn container(cluster: &Cluster<'_>, host: usize, service: &str) -> Result<String> {
    containers(cluster, host, service)?.pop().with_context(|| format!("h{host} has no task of {service}"))
}

pub(super) fn inside(
    cluster: &Cluster<'_>,
    host: usize,
    container: &str,
    args: &[&str],
) -> std::process::Command {
    let mut command = docker(&cluster.lab.host(host).engine_socket());
    command.args(["exec", container]).args(args);
    command
}

/// Sends requests from inside a container and returns the client's statistics.
pub(super) fn load(
    cluster: &Cluster<'_>,
    (host, container): (usize, &str),
    url: &str,
    flags: &[&str],
) -> Result<Value> {
    let args = [&["/traffic", "load", url], flags].concat();
    let output = sh::run(&mut inside(cluster, host, container, &args), LOAD_TIMEOUT)?;
    parse_stats(&output.text())
}

/// Starts a `traffic` client inside a container. It runs until `LoadGenerator::end` is called.
pub(super) fn start_client(
    cluster: &Cluster<'_>,
    (host, container): (usize, &str),
    args: &[&str],
) -> Result<LoadGenerator> {
    let mut command = docker(&cluster.lab.host(host).engine_socket());
    command.args(["exec", "--interactive", container, "/traffic"]).args(args);
    LoadGenerator::start(command)
}

/// Starts a client inside a container that sends requests until `LoadGenerator::end` is called.
pub(super) fn request(
    cluster: &Cluster<'_>,
    from: (usize, &str),
    url: &str,
    flags: &[&str],
) -> Result<LoadGenerator> {
    start_client(cluster, from, &[&["load", url, "until=eof"], flags].concat())
}

pub(super) fn servers(stats: &Value) -> usize {
    stats["servers"].as_object().map_or(0, serde_json::Map::len)
}

/// Waits until a request from inside a container succeeds.
pub(super) fn await_response(cluster: &Cluster<'_>, from: (usize, &str), url: &str) -> Result<()> {
    wait::until(&format!("a response from {url}"), PROPAGATION_TIMEOUT, POLL, || {
        let stats = load(cluster, from, url, &["requests=1"]);
        wait::seen(stats.as_ref().is_ok_and(|stats| lost(stats) == 0), || format!("{stats:?}"))
    })
    .map(drop)
}

fn ensure_unreachable(cluster: &Cluster<'_>, (host, container): (usize, &str), address: &str) -> Result<()> {
    let script = format!("echo | timeout 2 nc {address} 80");
    let output = sh::run(&mut inside(cluster, host, container, &["sh", "-c", &script]), LOAD_TIMEOUT)?;
    ensure!(!output.ok(), "a container on h{host} reached {address}, which must be isolated");
    Ok(())
}

/// Returns the network addresses of a service's running tasks, according to h1.
fn addresses(cluster: &Cluster<'_>, service: &str) -> Result<Vec<String>> {
    addresses_at(cluster, 1, service)
}

/// Like `addresses`, but queries the given manager.
pub(super) fn addresses_at(cluster: &Cluster<'_>, manager: usize, service: &str) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for task in cluster.tasks(manager, service)? {
        if task["Status"]["State"] == "running" && task["DesiredState"] == "running" {
            let memberships = task["NetworksAttachments"].as_array().cloned().unwrap_or_default();
            let addresses = memberships.iter().filter_map(|membership| membership["Addresses"][0].as_str());
            found.extend(addresses.filter_map(|address| Some(address.split('/').next()?.to_owned())));
        }
    }
    Ok(found)
}

/// Checks that a prune removes unused networks, and that a node's bridge for an overlay network
/// cannot be removed by name or ID.
fn prune_networks(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = form(lab, peer, 1, 1)?;
    for name in ["back", "idle"] {
        cluster.docker(1, &["network", "create", "--driver", "overlay", "--label", "of=test", name])?;
    }
    cluster.docker(1, &["network", "create", "plain"])?;
    create(&cluster, "web", 2, &["--network", "back", "--replicas-max-per-node", "1"])?;
    let output = cluster.docker_fails(1, &["network", "create", "--driver", "overlay", "plain"])?;
    ensure_contains(&output, "same name as local network plain")?;
    for host in [1, 2] {
        let output = cluster.docker_fails(host, &["network", "create", "back"])?;
        ensure_contains(&output, "a local network cannot have the same name as cluster network")?;
    }
    let bridge = cluster.lab.docker(2, &["network", "inspect", "--format", "{{.Id}}", "back"])?.text();
    let web = container(&cluster, 2, "web")?;
    for args in [
        &["rm", "back"][..],
        &["rm", bridge.trim()],
        &["disconnect", "--force", "back", &web],
        &["disconnect", bridge.trim(), &web],
    ] {
        let output = cluster.docker_fails(2, &[&["network"], args].concat())?;
        ensure_contains(&output, "bridge for cluster network back")?;
    }
    cluster.docker(2, &["network", "create", "local"])?;
    let on_worker = cluster.docker(2, &["network", "prune", "--force"])?;
    ensure!(
        on_worker.contains("local") && !on_worker.contains("back"),
        "a prune on a worker must remove only local networks: {on_worker}"
    );
    let other = cluster.docker(1, &["network", "prune", "--force", "--filter", "label!=of"])?;
    ensure!(
        other.contains("plain") && !other.contains("idle"),
        "the label filter must prune `plain` and keep `idle`: {other}"
    );
    let young = cluster.shoal(1, &["network", "prune", "--filter", "until=1h"])?;
    ensure!(young.trim().is_empty(), "`until=1h` pruned networks younger than an hour: {young}");
    ensure!(
        cluster.shoal(1, &["network", "prune"])?.trim() == "idle",
        "expected only the unused network to be pruned"
    );
    let stats = load(&cluster, (2, &web), "http://web:80/", &["requests=20", "each"])?;
    ensure!(
        lost(&stats) == 0 && servers(&stats) == 2,
        "expected both tasks to respond without loss after pruning: {stats}"
    );
    for (what, expected) in [("service", "Networks      back 10."), ("network", "Services      web (10.")] {
        let name = if what == "service" { "web" } else { "back" };
        ensure_contains(&cluster.shoal(1, &[what, "inspect", "--pretty", name])?, expected)?;
    }
    cluster.docker(1, &["service", "rm", "web"])?;
    wait::until("the network's removal", STOP_MAX, POLL, || {
        let output = cluster.docker(1, &["network", "prune", "--force"])?;
        wait::seen(output.contains("back"), || output)
    })
    .map(drop)
}

/// Checks that large responses get through when one host has a smaller MTU than the others.
fn small_mtu(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = form(lab, peer, 1, 2)?;
    let narrow = ["ip", "link", "set", "dev", "eth0", "mtu", "1280"];
    sh::run_checked(&mut cluster.lab.host(2).inside().command(narrow), PROPAGATION_TIMEOUT)?;
    cluster.docker(1, &["network", "create", "--driver", "overlay", "back"])?;
    create(
        &cluster,
        "web",
        3,
        &["--network", "back", "--publish", "8080:80", "--replicas-max-per-node", "1"],
    )?;
    let (all, address) = (addresses(&cluster, "web")?, cluster.virtual_address("web")?);
    let narrowed = || {
        sh::run_checked(
            &mut cluster.lab.host(2).inside().command(["ip", "link", "show", "eth0"]),
            PROPAGATION_TIMEOUT,
        )
    };
    for host in 1..=3 {
        let container = container(&cluster, host, "web")?;
        for to in all.iter().chain([&address]) {
            let url = format!("http://{to}:80/big/3000000");
            let stats = load(&cluster, (host, &container), &url, &["requests=6", "clients=2", "each"])?;
            ensure!(lost(&stats) == 0, "large responses from {to} to h{host} were lost: {stats}");
        }
        let url = format!("http://{}:8080/big/3000000", shoal_tests::lab::address(host));
        let stats = load(&cluster, (host, &container), &url, &["requests=6", "clients=2", "each"])?;
        ensure!(
            lost(&stats) == 0,
            "large responses through the published port of h{host} were lost: {stats}"
        );
    }
    ensure_contains(&narrowed()?, "mtu 1280")
}

fn cross_host_traffic(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = form(lab, peer, 1, 2)?;
    cluster.docker(1, &["network", "create", "--driver", "overlay", "back"])?;
    create(&cluster, "web", 6, &["--network", "back"])?;
    let all = addresses(&cluster, "web")?;
    ensure!(all.len() == 6, "expected six task addresses: {all:?}");
    let address = cluster.virtual_address("web")?;
    for filter in ["1", "0"] {
        // Bridged packets pass through netfilter only on hosts with the module `br_netfilter`.
        for host in 1..=3 {
            let setting = format!("sysctl -qw net.bridge.bridge-nf-call-iptables={filter}");
            cluster.lab.host(host).overlay_script(&setting)?;
        }
        std::thread::sleep(Duration::from_secs(6));
        for host in 1..=3 {
            let container = container(&cluster, host, "web")?;
            let from = (host, container.as_str());
            for task in &all {
                let stats = load(&cluster, from, &format!("http://{task}:80/big/100000"), &["requests=3"])?;
                ensure!(
                    lost(&stats) == 0,
                    "h{host} lost requests to {task} with bridge-nf-call-iptables={filter}: {stats}"
                );
            }
            for name in [address.as_str(), "web"] {
                let stats = load(
                    &cluster,
                    from,
                    &format!("http://{name}:80/"),
                    &["requests=120", "clients=2", "each"],
                )?;
                ensure!(
                    lost(&stats) == 0 && servers(&stats) == 6,
                    "h{host} lost requests or missed a task of {name} (bridge-nf={filter}): {stats}"
                );
            }
        }
    }
    // Traffic between tasks keeps its source address.
    let from = container(&cluster, 1, "web")?;
    let other = containers(&cluster, 2, "web")?;
    let inspected: Value = serde_json::from_str(&cluster.lab.docker(2, &["inspect", &other[0]])?.text())?;
    let target =
        inspected[0]["NetworkSettings"]["Networks"]["back"]["IPAddress"].as_str().unwrap_or_default();
    let stats = load(&cluster, (1, &from), &format!("http://{target}:80/"), &["requests=1", "each"])?;
    let inspected: Value = serde_json::from_str(&cluster.lab.docker(1, &["inspect", &from])?.text())?;
    let own = inspected[0]["NetworkSettings"]["Networks"]["back"]["IPAddress"].as_str().unwrap_or_default();
    ensure_contains(&stats["servers"].to_string(), own)?;
    // A virtual IP without backends refuses connections immediately.
    create(&cluster, "asks", 3, &["--network", "back"])?;
    cluster.docker(1, &["service", "scale", "--detach", "web=0"])?;
    cluster.await_running("web", 0, &[], STOP_MAX)?;
    let requester = container(&cluster, 2, "asks")?;
    wait::until("the virtual IP to refuse connections", PROPAGATION_TIMEOUT, POLL, || {
        let stats = load(&cluster, (2, &requester), &format!("http://{address}:80/"), &["requests=2"])?;
        let rejected = lost(&stats) == 2 && stats["slowest_ms"].as_u64() < Some(500);
        wait::seen(rejected, || stats.to_string())
    })?;
    Ok(())
}

/// Drops all SYNs to one of two tasks, and removes that task while a client is connecting to it.
fn unanswered_connection(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = form(lab, peer, 1, 1)?;
    cluster.docker(1, &["network", "create", "--driver", "overlay", "back"])?;
    create(&cluster, "client", 1, &["--network", "back", "--constraint", "node.hostname==h1"])?;
    create(&cluster, "web", 2, &["--network", "back", "--replicas-max-per-node", "1"])?;
    let client = container(&cluster, 1, "client")?;
    wait::until("responses from both tasks", PROPAGATION_TIMEOUT, POLL, || {
        let stats = load(&cluster, (1, &client), "http://web:80/", &["requests=4", "each"])?;
        wait::seen(servers(&stats) == 2, || stats.to_string())
    })?;
    let h2 = cluster.lab.host(2);
    h2.overlay_script(
        "nft 'add table inet blackhole; \
         add chain inet blackhole forward { type filter hook forward priority -20; }; \
         add rule inet blackhole forward tcp dport 80 tcp flags syn counter drop'",
    )?;
    let requests = request(&cluster, (1, &client), "http://web:80/", &["pause=50"])?;
    wait::until("a dropped SYN", START_MAX, POLL, || {
        let rules = h2.overlay_script("nft list table inet blackhole")?;
        wait::seen(!rules.contains("packets 0 "), || rules)
    })?;
    cluster.set_availability(2, "drain")?;
    let stats = requests.end()?;
    ensure!(lost(&stats) == 0, "the connection attempt did not move to the other task: {stats}");
    Ok(())
}

/// The clients send nothing, like those that wait for the result of a query.
fn lost_task(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = form(lab, peer, 1, 2)?;
    cluster.docker(1, &["network", "create", "--driver", "overlay", "back"])?;
    create(&cluster, "client", 1, &["--network", "back", "--constraint", "node.hostname==h1"])?;
    cluster.set_availability(3, "pause")?;
    create(&cluster, "web", 1, &["--network", "back", "--constraint", "node.role==worker"])?;
    cluster.set_availability(3, "active")?;

    let client = container(&cluster, 1, "client")?;
    await_response(&cluster, (1, &client), "http://web:80/")?;
    let pid = process_id(&cluster, &client)?.parse()?;

    let mut streams = Vec::new();
    for address in [cluster.virtual_address("web")?].into_iter().chain(addresses(&cluster, "web")?) {
        let connect = || Ok(TcpStream::connect((address.as_str(), 80))?);
        streams.push(cluster.lab.host(1).inside().in_network_of(pid, connect)?);
    }
    cluster.lab.cut(2)?;

    for mut stream in streams {
        stream.set_read_timeout(Some(START_MAX))?;
        let read = stream.read(&mut [0]).map_err(|error| error.kind());
        ensure!(read == Err(ErrorKind::ConnectionReset), "expected a reset of {stream:?}, got {read:?}");
    }
    await_response(&cluster, (1, &client), "http://web:80/")
}

fn internal_network(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = form(lab, peer, 1, 1)?;
    cluster.docker(1, &["network", "create", "--driver", "overlay", "--internal", "back"])?;
    cluster.docker(1, &["network", "create", "--driver", "overlay", "front"])?;
    // Act as the upstream DNS server on a host outside the cluster, to detect forwarded queries.
    let server = shoal_tests::lab::address(3);
    let upstream = cluster.lab.host(3).inside().in_network(|| Ok(UdpSocket::bind((server.as_str(), 53))?))?;
    upstream.set_nonblocking(true)?;
    let flags = ["--network", "back", "--dns", server.as_str(), "--constraint", "node.hostname==h1"];
    create(&cluster, "inside", 1, &flags)?;
    create(&cluster, "both", 1, &[&flags[..], &["--network", "front"]].concat())?;
    create(&cluster, "web", 2, &["--network", "back", "--publish", "8080:80"])?;
    let (inside_only, both) = (container(&cluster, 1, "inside")?, container(&cluster, 1, "both")?);
    (1..=2).try_for_each(|host| web::await_response(&cluster, 2, host, 8080))?;
    wait::until("responses from both tasks", PROPAGATION_TIMEOUT, POLL, || {
        let stats = load(&cluster, (1, &inside_only), "http://web:80/", &["requests=4", "each"])?;
        wait::seen(lost(&stats) == 0 && servers(&stats) == 2, || stats.to_string())
    })?;

    // Even with a default route, which the task lacks, nothing leads out of the network.
    let (gateway, pid) = (gateway(&cluster, "back")?, process_id(&cluster, &inside_only)?);
    let routes = in_task(&cluster, &pid, "ip route")?;
    ensure!(!routes.contains("default"), "a task in an internal network has a default route: {routes}");
    in_task(&cluster, &pid, &format!("ip route add default via {gateway}"))?;
    for host in [&gateway, &shoal_tests::lab::address(1)] {
        let script = format!("printf 'GET / HTTP/1.0\\r\\n\\r\\n' | timeout 1 nc {host} 8080");
        let output = sh::run(&mut inside(&cluster, 1, &inside_only, &["sh", "-c", &script]), LOAD_TIMEOUT)?;
        ensure!(
            !output.text().contains("HTTP/"),
            "a task in an internal network reached the published port at {host}"
        );
    }

    let is_forwarded = |container: &str| {
        let lookup = ["sh", "-c", "timeout 1 nslookup leak.example.test"];
        sh::run(&mut inside(&cluster, 1, container, &lookup), LOAD_TIMEOUT)?;
        anyhow::Ok(upstream.recv(&mut [0; 512]).is_ok())
    };
    ensure!(!is_forwarded(&inside_only)?, "a query from an internal network was forwarded upstream");
    eventually("a forwarded query", || wait::seen(is_forwarded(&both)?, || "none has arrived".into()))
}

fn network_isolation(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = form(lab, peer, 1, 1)?;
    cluster.docker(1, &["network", "create", "--driver", "overlay", "one"])?;
    cluster.docker(1, &["network", "create", "--driver", "overlay", "--internal", "two"])?;
    create(&cluster, "a", 2, &["--network", "one"])?;
    create(&cluster, "b", 2, &["--network", "two"])?;
    create(&cluster, "both", 2, &["--network", "one", "--network", "two"])?;
    let a = container(&cluster, 1, "a")?;
    let (gateway, pid) = (gateway(&cluster, "one")?, process_id(&cluster, &a)?);
    for address in addresses(&cluster, "b")?.into_iter().chain([cluster.virtual_address("b")?]) {
        // The default route leads to the host, which has no route to any overlay network.
        in_task(&cluster, &pid, &format!("ip route add {address} via {gateway}"))?;
        ensure_unreachable(&cluster, (1, &a), &address)?;
    }
    let crossed = rejected(&cluster, "crossing")?;
    ensure!(crossed > 0.0, "expected the metric to count packets dropped between networks");
    let stats = load(&cluster, (1, &a), "http://b:80/", &["requests=1"]);
    ensure!(
        stats.map_or(true, |stats| lost(&stats) == 1),
        "expected a name from another network not to resolve"
    );
    let both = container(&cluster, 1, "both")?;
    for name in ["a", "b", "a.one", "b.two"] {
        await_response(&cluster, (1, &both), &format!("http://{name}:80/"))?;
    }
    // An internal network has no route to the outside.
    let b = container(&cluster, 1, "b")?;
    let outside = shoal_tests::lab::address(2);
    let ping = |container: &str| -> Result<bool> {
        Ok(sh::run(&mut inside(&cluster, 1, container, &["ping", "-c1", "-W1", &outside]), LOAD_TIMEOUT)?
            .ok())
    };
    ensure!(ping(&a)?, "a task in a non-internal network has no external access");
    ensure!(!ping(&b)?, "a task in an internal network has external access");
    // Packets with a spoofed source address are dropped, whether or not that address is in the
    // network's subnet. The sender's host counts the dropped packets whose source is outside the
    // subnet.
    let output = cluster.lab.docker(1, &["inspect", &a])?;
    let inspected: Value = serde_json::from_str(&output.text())?;
    let own = inspected[0]["NetworkSettings"]["Networks"]["one"]["IPAddress"].as_str();
    let victim = addresses(&cluster, "a")?.into_iter().find(|address| Some(address.as_str()) != own);
    let victim = victim.context("expected service `a` to have a second task")?;
    let before = rejected(&cluster, "foreign")?;
    for borrowed in ["10.128.9.9", "198.51.100.9"] {
        let script =
            format!("ip addr add {borrowed}/32 dev eth0 && ! busybox ping -c2 -W1 -I {borrowed} {victim}");
        let output = in_task(&cluster, &pid, &script)?;
        ensure!(
            output.contains("100% packet loss"),
            "expected pings with the spoofed source {borrowed} to be dropped: {output}"
        );
    }
    let after = rejected(&cluster, "foreign")?;
    ensure!(after > before, "dropped spoofed packets were not counted: {before} before, {after} after");
    // The gateway must not respond to a spoofed address either: its response would enter that network.
    let other = addresses(&cluster, "b")?.remove(0);
    let script = format!("ip addr add {other}/32 dev eth0 && ! busybox ping -c2 -W1 -I {other} {gateway}");
    in_task(&cluster, &pid, &script).context("expected spoofed pings to the gateway to fail")?;
    ensure!(rejected(&cluster, "foreign")? > after, "spoofed packets for the gateway were not dropped");
    Ok(())
}

fn gateway(cluster: &Cluster<'_>, network: &str) -> Result<String> {
    let found = cluster.api(1).get(&format!("/networks/{network}"))?;
    Ok(found["IPAM"]["Config"][0]["Gateway"].as_str().context("the network has no gateway")?.to_owned())
}

/// Runs a script with h1's programs and privileges in the network namespace of the process `pid`.
fn in_task(cluster: &Cluster<'_>, pid: &str, script: &str) -> Result<String> {
    cluster.lab.host(1).inside().run(&["nsenter", "--target", pid, "--net", "sh", "-c", script])
}

/// Returns the process ID of a container on h1.
fn process_id(cluster: &Cluster<'_>, container: &str) -> Result<String> {
    let output = cluster.lab.docker(1, &["inspect", "--format", "{{.State.Pid}}", container])?;
    Ok(output.text().trim().to_owned())
}

fn source_ports(lab: &mut Lab, peer: Peer) -> Result<()> {
    /// Prints the source port of the first TCP connection and of the first datagram.
    const SERVER: &str = "from socket import *
udp = socket(AF_INET, SOCK_DGRAM); udp.bind(('', 40001))
tcp = create_server(('', 40001))
print(tcp.accept()[1][1], udp.recvfrom(1)[1][1])";
    /// Sends from port 8092 to the address in its argument.
    const CLIENT: &str = "import sys, time; from socket import *
to = (sys.argv[1], 40001)
while True:
    try: create_connection(to, source_address=('', 8092)); break
    except ConnectionRefusedError: time.sleep(0.1)
udp = socket(AF_INET, SOCK_DGRAM); udp.bind(('', 8092)); udp.sendto(b'x', to)";

    shoal_tests::requirements::command("python3", "python3")?;
    let cluster = form(lab, peer, 1, 0)?;
    cluster.docker(1, &["network", "create", "--driver", "overlay", "one"])?;
    cluster.shoal(1, &["tenant", "create", "shop", "--stack", "shop", "--allow", "network:one"])?;
    for name in ["trusted", "shop_web"] {
        cluster.create(1, name, 1, &["--network", "one"])?;
        cluster.await_running(name, 1, &[], START_MAX)?;
    }
    let pid = |service| process_id(&cluster, &container(&cluster, 1, service)?);
    let observed_ports = |service| -> Result<Vec<u16>> {
        let (pid, server) = (pid(service)?, shoal_tests::lab::address(2));
        let args = ["nsenter", "--target", &pid, "--net", "python3", "-c", CLIENT, &server];
        let mut client = cluster.lab.host(1).inside().command(args);
        let mut server = cluster.lab.host(2).inside().command(["python3", "-c", SERVER]);
        let output = std::thread::scope(|scope| {
            scope.spawn(|| sh::run(&mut client, LOAD_TIMEOUT));
            sh::run_checked(&mut server, LOAD_TIMEOUT)
        })?;
        Ok(output.split_whitespace().map(str::parse).collect::<Result<_, _>>()?)
    };
    let ports = observed_ports("shop_web")?;
    ensure!(ports.len() == 2 && ports.iter().all(|port| *port > 32767), "expected random ports: {ports:?}");
    let ports = observed_ports("trusted")?;
    ensure!(ports == [8092, 8092], "expected the task's own ports: {ports:?}");
    ensure_host_port_is_not_captured(&cluster, &pid("shop_web")?)
}

/// The task with the process `pid` on h1 connects from port 8091 to a client on h2. That client's
/// connection to port 8091 of h1 must not reach the task.
fn ensure_host_port_is_not_captured(cluster: &Cluster<'_>, pid: &str) -> Result<()> {
    shoal_tests::requirements::command("curl", "curl")?;
    let [host, client] = [1, 2].map(shoal_tests::lab::address);
    let run = |host: usize, script: &str| {
        sh::run(&mut cluster.lab.host(host).inside().command(["sh", "-c", script]), LOAD_TIMEOUT)
    };
    // Without a firewall, the client would reset the task's connection.
    let firewall = "nft 'add table ip client; add chain ip client input { type filter hook input priority 0; }; \
                    add rule ip client input tcp dport 40000 ct state new drop'";
    ensure!(run(2, firewall)?.ok(), "failed to set up the client's firewall");
    let curl = "curl --silent --noproxy '*' --max-time 5 --local-port";
    // The task's socket must still be open when the client connects.
    run(1, &format!("nsenter --target {pid} --net {curl} 8091 {client}:40000 >/dev/null 2>&1 & sleep 1"))?;
    let request = run(2, &format!("{curl} 40000 {host}:8091"))?;
    run(2, "nft delete table ip client")?;
    ensure!(request.code == Some(7), "expected the host to refuse the connection: {:?}", request.code);
    Ok(())
}

/// Returns the number of packets that h1's kernel dropped for `reason`.
fn rejected(cluster: &Cluster<'_>, reason: &str) -> Result<f64> {
    let page = Page::parse(&cluster.lab.host(1).metrics()?.text());
    let label = format!("{{reason=\"{reason}\"}}");
    let sample = page
        .samples
        .iter()
        .find(|(name, labels, _)| name == "shoal_overlay_refused_packets_total" && *labels == label);
    sample.map(|(.., value)| *value).with_context(|| format!("no dropped-packet metric with reason {reason}"))
}

fn rejections(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = form(lab, peer, 1, 0)?;
    let network = |args: &[&str]| {
        cluster.try_docker(1, &[&["network", "create", "--driver", "overlay"], args].concat())
    };
    let rejected = |args: &[&str], expected: &str| -> Result<()> {
        let output = network(args)?;
        ensure!(!output.ok(), "expected the command {args:?} to be rejected");
        ensure_contains(&output.text(), expected)
    };
    ensure!(network(&["--subnet", "10.9.0.0/16", "one"])?.ok(), "expected network `one` to be created");
    rejected(&["--subnet", "10.9.8.0/24", "two"], "overlaps with network 'one'")?;
    rejected(&["one"], "network with name one already exists")?;
    ensure!(network(&["--subnet", "10.77.0.0/24", "hosts"])?.ok(), "the hosts' subnet was rejected");
    cluster.docker(1, &["network", "rm", "hosts"])?;
    rejected(&["--subnet", "10.8.0.0/31", "tiny"], "IPAM.Config")?;
    create(&cluster, "web", 1, &["--network", "one"])?;
    let (host, links) = (cluster.lab.host(1), "ip -brief address; ip -4 route show table all");
    ensure_contains(&host.overlay_script(links)?, " 10.9.0.1/")?;
    let on_host = host.inside().script(links)?;
    ensure!(!on_host.contains("10.9.0.") && !on_host.contains("shl-"), "the host has the overlay: {on_host}");
    let kept = cluster.docker_fails(1, &["network", "rm", "one"])?;
    ensure_contains(&kept, "in use by service 'web'")?;
    let unknown = cluster.docker_fails(
        1,
        &["service", "create", "--init", "--detach", "--network", "nowhere", "busybox:latest", "sleep", "1d"],
    )?;
    ensure_contains(&unknown, "network nowhere not found")?;
    ensure_contains(&cluster.docker(1, &["network", "ls"])?, "overlay")?;
    cluster.docker(1, &["service", "rm", "web"])?;
    wait::until("the network's removal", START_MAX, POLL, || {
        let output = cluster.try_docker(1, &["network", "rm", "one"])?;
        wait::seen(output.ok(), || output.text())
    })?;
    wait::until("the network's bridge and routes to be removed", STOP_MAX, POLL, || {
        let output =
            cluster.lab.docker(1, &["network", "ls", "--filter", "label=shoal.network.id", "--quiet"])?;
        let left = host.overlay_script(links)?;
        let clean = output.text().trim().is_empty() && !left.contains("10.9.0.") && !left.contains("shl-");
        wait::seen(clean, || format!("{} {left}", output.text()))
    })?;
    Ok(())
}

pub(super) fn lookup(
    cluster: &Cluster<'_>,
    (host, container): (usize, &str),
    name: &str,
) -> Result<Vec<String>> {
    let output = sh::run(&mut inside(cluster, host, container, &["/traffic", "lookup", name]), LOAD_TIMEOUT)?;
    let mut found: Vec<String> = output.text().split_whitespace().map(ToOwned::to_owned).collect();
    found.sort();
    Ok(found)
}

fn add_and_remove_network(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = form(lab, peer, 1, 1)?;
    for network in ["one", "two"] {
        cluster.docker(1, &["network", "create", "--driver", "overlay", network])?;
    }
    create(&cluster, "asks", 2, &["--network", "two"])?;
    create(&cluster, "web", 2, &["--network", "one"])?;
    let update = |flags: &[&str]| cluster.update(1, "web", flags);
    update(&["--network-add", "two"])?;
    let requester = container(&cluster, 2, "asks")?;
    await_response(&cluster, (2, &requester), "http://web:80/")?;
    update(&["--network-rm", "one"])?;
    await_response(&cluster, (2, &requester), "http://web:80/")?;
    ensure!(
        addresses(&cluster, "web")?.len() == 2,
        "expected one address for each of the two tasks after --network-rm"
    );
    cluster.docker(1, &["network", "rm", "one"])?;
    // The update that removes the last network waits after its first task.
    update(&["--label-add", "shoal.drain=0s", "--update-delay", "1h"])?;
    cluster.docker(1, &["service", "update", "--detach", "--network-rm", "two", "web"])?;
    // Nodes forget a released address after the drain timeout and another 30 s.
    std::thread::sleep(Duration::from_secs(45));
    let old = addresses(&cluster, "web")?;
    ensure!(old.len() == 1, "expected the address of one old task, found {old:?}");
    let url = format!("http://{}:80/", old[0]);
    (1..=2).try_for_each(|host| await_response(&cluster, (host, &container(&cluster, host, "asks")?), &url))
}

fn rule_flush_and_daemon_crash(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = form(lab, peer, 1, 1)?;
    cluster.docker(1, &["network", "create", "--driver", "overlay", "back"])?;
    let flags = ["--network", "back", "--publish", "8080:80", "--label", "shoal.failure.delay=never"];
    create(&cluster, "web", 4, &flags)?;
    let from = container(&cluster, 2, "web")?;
    let address = cluster.virtual_address("web")?;
    let url = format!("http://{address}:80/");
    await_response(&cluster, (2, &from), &url)?;
    web::await_response(&cluster, 3, 2, 8080)?;
    cluster.lab.host(2).inside().script(
        "nft delete table inet shoal_ports; ip rule delete table 5301
         iptables -w -S | sed -n '/shoal-ingress/s/^-A/-D/p' | xargs -L1 iptables -w",
    )?;
    let stats = load(&cluster, (2, &from), &url, &["requests=16", "each"])?;
    ensure!(lost(&stats) == 0 && servers(&stats) > 1, "the overlay depends on the host's rules: {stats}");
    wait::until("the published port's rules to be restored", PROPAGATION_TIMEOUT, POLL, || {
        ensure_contains(&cluster.lab.host(2).inside().script("ip rule")?, "lookup 5301")?;
        let stats = web::load(&cluster, 3, &web::at(2, 8080), &["requests=16", "each"])?;
        wait::seen(lost(&stats) == 0 && servers(&stats) > 1, || stats.to_string())
    })?;
    // Local traffic keeps working while the daemon is down.
    let own = addresses(&cluster, "web")?;
    cluster.kill(2)?;
    eventually("both local tasks to respond while the daemon is down", || {
        let mut reached = 0;
        for task in &own {
            let script = format!("(printf 'GET / HTTP/1.0\\r\\n\\r\\n'; sleep 0.2) | timeout 2 nc {task} 80");
            let output = sh::run(&mut inside(&cluster, 2, &from, &["sh", "-c", &script]), LOAD_TIMEOUT)?;
            reached += usize::from(output.text().contains("200 OK"));
        }
        wait::seen(reached >= 2, || format!("{reached} tasks responded"))
    })?;
    cluster.restart(2)?;
    cluster.await_ready(1, 2)?;
    // The restarted node serves both its existing tasks and new tasks.
    cluster.change(1, "web", &["service", "scale", "web=8"])?;
    cluster.await_running("web", 8, &[], START_MAX)?;
    let from = container(&cluster, 2, "web")?;
    wait::until("responses from all eight tasks", START_MAX, POLL, || {
        let stats = load(&cluster, (2, &from), &url, &["requests=100", "each"])?;
        wait::seen(lost(&stats) == 0 && servers(&stats) == 8, || stats.to_string())
    })?;
    Ok(())
}

fn exhausted_subnet(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = form(lab, peer, 1, 0)?;
    cluster.docker(1, &["network", "create", "--driver", "overlay", "--subnet", "10.9.9.0/29", "small"])?;
    web::create(&cluster, "web", 6, &["--network", "small"])?;
    // The /29 has room for a gateway, a virtual IP and four tasks.
    cluster.await_running("web", 4, &[], START_MAX)?;
    let message = wait::until("a pending task to report the exhausted subnet", STOP_MAX, POLL, || {
        let tasks = cluster.tasks(1, "web")?;
        let waiting = tasks.iter().find(|task| task["Status"]["State"] == "pending");
        let error = waiting.and_then(|task| task["Status"]["Err"].as_str()).unwrap_or_default().to_owned();
        wait::seen(error.contains("no free address in network 'small'"), || error.clone())
    });
    message?;
    cluster.docker(1, &["service", "scale", "--detach", "web=4"])?;
    cluster.update(1, "web", &["--env-add", "A=1"])?;
    Ok(())
}

fn dual_stack(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = form(lab, peer, 1, 1)?;
    cluster.docker(1, &["network", "create", "--driver", "overlay", "--ipv6", "dual"])?;
    create(&cluster, "web", 4, &["--network", "dual"])?;
    let mut all = Vec::new();
    for task in cluster.tasks(1, "web")? {
        let memberships = &task["NetworksAttachments"][0]["Addresses"];
        let second = memberships[1].as_str().and_then(|address| address.split('/').next());
        all.push(second.with_context(|| format!("the task has no IPv6 address: {memberships}"))?.to_owned());
    }
    let from = container(&cluster, 2, "web")?;
    for address in &all {
        await_response(&cluster, (2, &from), &format!("http://[{address}]:80/"))?;
    }
    // A task cannot send from an address that is in the subnet but belongs to no task on its node.
    let target: std::net::Ipv6Addr = all[0].parse()?;
    let forged = std::net::Ipv6Addr::from_bits(target.to_bits() | 0xff00);
    let pid = process_id(&cluster, &container(&cluster, 1, "web")?)?;
    let before = rejected(&cluster, "foreign")?;
    let pings = all.iter().map(|to| format!("; busybox ping -c1 -W1 -I {forged} {to}")).collect::<Vec<_>>();
    let script = format!("ip addr add {forged}/128 dev eth0 nodad{}", pings.concat());
    let args = ["nsenter", "--target", &pid, "--net", "sh", "-c", &script];
    let output = sh::run(&mut cluster.lab.host(1).inside().command(args), LOAD_TIMEOUT)?;
    ensure!(rejected(&cluster, "foreign")? > before, "forged packets were not dropped: {}", output.text());
    Ok(())
}

/// Checks that subnets and addresses come from the pools set by `swarm init` or by the daemon's
/// flags.
fn address_pools(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = Cluster::new(lab, peer);
    cluster.start(1)?;
    let length = "--default-addr-pool-mask-length";
    for (pools, expected) in [
        (
            &["--default-addr-pool", "10.20.0.0/16", length, "8"][..],
            "SubnetSize: invalid subnet prefix length 8: a /8 subnet does not fit",
        ),
        (
            &["--default-addr-pool", "127.0.0.0/8"],
            "DefaultAddrPool: address pool 127.0.0.0/8 is reserved and cannot be used for containers",
        ),
    ] {
        ensure_contains(&cluster.docker_fails(1, &[&["swarm", "init"], pools].concat())?, expected)?;
    }
    let two = ["--default-addr-pool", "10.20.0.0/25", "--default-addr-pool", "172.29.0.0/16", length, "26"];
    let advertise = ["--advertise-addr", &shoal_tests::lab::address(1)];
    cluster.docker(1, &[&["swarm", "init"][..], &advertise, &two].concat())?;
    let info = cluster.docker(1, &["info"])?;
    ensure_contains(&info, "Default Address Pool: 10.20.0.0/25  172.29.0.0/16")?;
    ensure_contains(&info, "SubnetSize: 26")?;
    for (name, subnet) in [("a", "10.20.0.0/26"), ("b", "10.20.0.64/26"), ("c", "172.29.0.0/26")] {
        cluster.docker(1, &["network", "create", "--driver", "overlay", name])?;
        let format = "{{(index .IPAM.Config 0).Subnet}}";
        let found = cluster.docker(1, &["network", "inspect", "--format", format, name])?;
        ensure!(found.trim() == subnet, "network {name} has subnet {found}, expected {subnet}");
    }
    let range = ["--subnet", "10.9.8.0/24", "--ip-range", "10.9.8.128/29"];
    cluster.docker(1, &[&["network", "create", "--driver", "overlay"][..], &range, &["part"]].concat())?;
    create(&cluster, "web", 2, &["--network", "part"])?;
    // The manager sees a task as running slightly later than the engine does.
    let (all, _) = wait::until("the addresses of two tasks and their service", START_MAX, POLL, || {
        let all = [addresses(&cluster, "web")?, vec![cluster.virtual_address("web")?]].concat();
        ensure!(all.len() == 3, "expected three addresses: {all:?}");
        Ok(all)
    })?;
    let number = |address: &String| address.strip_prefix("10.9.8.").and_then(|last| last.parse::<u8>().ok());
    ensure!(
        all.len() == 3 && all.iter().all(|a| number(a).is_some_and(|n| (128..136).contains(&n))),
        "expected three addresses within the configured IP range: {all:?}"
    );
    let web = container(&cluster, 1, "web")?;
    await_response(&cluster, (1, &web), "http://web.part:80/")?;

    let flags = ["--init", "--default-addr-pool", "10.30.0.0/16"];
    cluster.lab.host_mut(2).start_node(&flags)?;
    wait::until("h2 to form its own cluster", START_MAX, POLL, || {
        let info = cluster.docker(2, &["info"])?;
        wait::seen(
            info.contains("Default Address Pool: 10.30.0.0/16") && info.contains("SubnetSize: 24"),
            || info,
        )
    })
    .map(drop)
}
