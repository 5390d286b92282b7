//! Published ports: every node accepts traffic, and rollouts lose no requests.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::{Lab, address};
use shoal_tests::runner::Scenario;
use shoal_tests::web::{
    LOAD_TIMEOUT, at, await_response, create, create_of, load, lost, request, send_datagrams,
};
use shoal_tests::{sh, traffic, wait};

use super::{START_MAX, STOP_MAX, ensure_contains, eventually, networks, ours};
use shoal_tests::load_generator::{LoadGenerator, parse_stats};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("published_port_works_on_every_node", port_on_every_node),
    ours("conflicting_published_port_is_rejected", port_conflicts).long(),
    ours("published_port_binds_only_labeled_addresses", bind_addresses),
    ours("rollouts_lose_no_requests", rolling_updates).core(),
    ours("published_ports_forward_udp_traffic", udp_traffic),
    ours("udp_flows_move_off_a_drained_task", udp_flows_during_drain).long(),
    ours("task_sees_tcp_client_address", tcp_client_address),
    ours("task_sees_udp_client_address", udp_client_address).long(),
    ours("udp_flow_recovers_from_broken_return_path", udp_return_path_broken).long(),
    ours("traffic_avoids_a_lost_node", lost_node),
];

const POLL: Duration = Duration::from_millis(100);

/// Returns the status of a service's first published port from a node's API.
pub(super) fn port(cluster: &Cluster<'_>, host: usize, service: &str) -> Result<Value> {
    let found = cluster.api(host).get(&format!("/shoal/v1/ports?service={service}"))?;
    Ok(found["Ports"][0].clone())
}

fn port_on_every_node(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 3, 2)?;
    create(&cluster, "web", 2, &["--publish", "8080:80", "--constraint", "node.role==manager"])?;
    cluster.await_running("web", 2, &[], START_MAX)?;
    for host in 1..=5 {
        await_response(&cluster, 4, host, 8080)?;
        let stats = load(&cluster, 5, &at(host, 8080), &["requests=40", "clients=4", "each"])?;
        ensure!(lost(&stats) == 0, "requests through h{host} were lost: {stats}");
    }
    // A node without a local task balances over both tasks.
    eventually("responses from both tasks", || {
        let stats = load(&cluster, 4, &at(4, 8080), &["requests=40", "clients=4", "each"])?;
        wait::seen(networks::servers(&stats) == 2, || stats.to_string())
    })?;
    let v6 = load(&cluster, 4, "http://[::1]:8080/", &["requests=4"])?;
    ensure!(lost(&v6) == 0, "requests over IPv6 were lost: {v6}");
    ensure_contains(&cluster.docker(1, &["service", "ls"])?, "*:8080->80/tcp")?;
    let ports = cluster.shoal(4, &["port", "ls"])?;
    ensure_contains(&ports, "8080/tcp")?;
    ensure_contains(&ports, "listening")?;
    cluster.docker(1, &["service", "scale", "--detach", "web=0"])?;
    cluster.await_running("web", 0, &[], STOP_MAX)?;
    wait::until("connections to be refused quickly", STOP_MAX, POLL, || {
        let none = load(&cluster, 4, &at(4, 8080), &["requests=3"])?;
        wait::seen(lost(&none) == 3 && none["slowest_ms"].as_u64() < Some(500), || none.to_string())
    })?;
    cluster.docker(1, &["service", "rm", "web"])?;
    Ok(())
}

fn port_conflicts(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 0)?;
    let create = |name: &str, publish: &str| {
        let args = [
            "service",
            "create",
            "--init",
            "--detach",
            "--no-resolve-image",
            "--name",
            name,
            "--publish",
            publish,
        ];
        cluster.try_docker(1, &[&args[..], &["busybox:latest", "sleep", "1d"]].concat())
    };
    ensure!(create("web", "8080:80")?.ok(), "the first service to publish port 8080 was rejected");
    for publish in ["8080:81", "published=8080,target=82,mode=host"] {
        let rejected = create("other", publish)?;
        ensure!(!rejected.ok(), "the conflicting port {publish} was accepted");
        ensure_contains(&rejected.text(), "port '8080' is already in use by service 'web'")?;
    }
    ensure!(create("dynamic", "80")?.ok(), "the dynamic port was rejected");
    let inspected: Value = serde_json::from_str(&cluster.docker(1, &["service", "inspect", "dynamic"])?)?;
    let port = &inspected[0]["Endpoint"]["Ports"][0]["PublishedPort"];
    ensure!(port == 30_000, "the first dynamic port is {port}, expected 30000");
    ensure!(create("udp", "8080:80/udp")?.ok(), "the same port number was rejected for UDP");
    ensure!(
        !create("odd", "published=53,target=53,protocol=sctp")?.ok(),
        "expected a published SCTP port to be rejected"
    );
    cluster.docker(1, &["service", "rm", "web"])?;
    ensure!(create("other", "8080:81")?.ok(), "free port 8080 was rejected");
    Ok(())
}

/// Sends one request and returns a JSON object that maps the response body to its count, or `{}` if
/// the request failed.
fn responses(cluster: &Cluster<'_>, from: usize, to: &str) -> Result<String> {
    let stats = load(cluster, from, &format!("http://{to}/"), &["requests=1", "each"])?;
    Ok(stats["servers"].to_string())
}

fn await_response_from(cluster: &Cluster<'_>, from: usize, to: &str, name: &str) -> Result<()> {
    wait::until(&format!("{to} to respond with {name:?} (empty means no response)"), START_MAX, POLL, || {
        let found = responses(cluster, from, to)?;
        wait::seen(if name.is_empty() { found == "{}" } else { found.contains(name) }, || found)
    })
    .map(drop)
}

/// Two services publish the same port on different addresses. A node without a matching address
/// does not listen.
fn bind_addresses(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    let (first, second) = (address(1), address(2));
    let label = |at: &str| format!("shoal.publish.8080={at}");
    let make = |name: &str, at: &str| {
        create(&cluster, name, 1, &["--hostname", name, "--publish", "8080:80", "--label", &label(at)])
    };
    make("inner", "127.0.0.1,::1")?;
    make("outer", "10.77.0.0/24,192.0.2.77")?;
    for (at, expected) in [
        (label("127.0.0.0/8"), "already in use by service 'inner'"),
        (label("::"), "already in use by service 'inner'"),
        (label(&second), "already in use by service 'outer'"),
        ("a=b".to_owned(), "already in use by service"),
        ("shoal.publish.81=::1".to_owned(), "Spec.Labels.shoal.publish.81: port 81 is not published"),
    ] {
        let args =
            ["service", "create", "--init", "--detach", "--publish", "8080:80", "--label", &at, "busybox"];
        ensure_contains(&cluster.docker_fails(1, &args)?, expected)?;
    }
    for host in [1, 2] {
        await_response_from(&cluster, host, "127.0.0.1:8080", "inner")?;
        await_response_from(&cluster, host, "[::1]:8080", "inner")?;
        await_response_from(&cluster, 3 - host, &format!("{}:8080", address(host)), "outer")?;
    }
    // The node starts listening when a matching address is added.
    let change_address = |subcommand: &str| {
        cluster.lab.host(2).inside().run(&["ip", "address", subcommand, "192.0.2.77/32", "dev", "lo"])
    };
    ensure!(
        responses(&cluster, 2, "192.0.2.77:8080")? == "{}",
        "expected no response on an address that is not assigned to the host"
    );
    change_address("add")?;
    await_response_from(&cluster, 2, "192.0.2.77:8080", "outer")?;
    change_address("del")?;

    // Bind addresses also work for UDP and host mode, and the `shoal` CLI has a syntax for them.
    create_of(
        &cluster,
        "echo",
        1,
        &["--publish", "5353:80/udp", "--label", "shoal.publish.5353/udp=127.0.0.1"],
        "echo",
    )?;
    let send_datagrams = |host: usize, addr: &str| send_datagrams(&cluster, host, addr, "1");
    for host in [1, 2] {
        wait::until("a UDP echo", START_MAX, POLL, || {
            let stats = send_datagrams(host, "127.0.0.1:5353")?;
            wait::seen(lost(&stats) == 0, || stats.to_string())
        })?;
    }
    ensure!(
        lost(&send_datagrams(2, &format!("{first}:5353"))?) == 1,
        "the UDP port responds on an address that it is not bound to"
    );
    let on_second = [
        "--hostname",
        "host",
        "--constraint",
        "node.hostname==h2",
        "--label",
        "shoal.publish.9000=10.77.0.0/16",
    ];
    let port = ["--publish", "published=9000,target=80,mode=host"];
    create(&cluster, "host", 1, &[&on_second[..], &port[..]].concat())?;
    await_response_from(&cluster, 1, &format!("{second}:9000"), "host")?;
    await_response_from(&cluster, 2, "127.0.0.1:9000", "")?;

    let update = ["service", "update", "--publish-rm", "80", "--publish-add"];
    let shoal = |port: &str, name: &str| cluster.try_shoal(1, &[&update[..], &[port, name]].concat());
    let rejected = shoal("8080:80", "inner")?;
    ensure_contains(&rejected.text(), "already in use by service 'outer'")?;
    ensure!(shoal(&format!("{second}:8088:80"), "inner")?.ok(), "a port bound on one node was rejected");
    await_response_from(&cluster, 1, &format!("{second}:8088"), "inner")?;
    await_response_from(&cluster, 2, "127.0.0.1:8080", "")?;
    ensure_contains(
        &cluster.shoal(1, &["service", "inspect", "--pretty", "inner"])?,
        &format!("at {second}"),
    )?;
    for (host, here) in [(1, "no such address"), (2, "listening")] {
        let ports = cluster.shoal(host, &["port", "ls"])?;
        let line = ports.lines().find(|line| line.starts_with("8088/tcp")).unwrap_or_default();
        ensure!(
            line.contains(&second) && line.ends_with(here),
            "expected port 8088 at {second} with status {here:?} on h{host}: {ports}"
        );
    }
    Ok(())
}

/// Sends several kinds of traffic during rolling updates, a rollback, scaling and a drain.
fn rolling_updates(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 3, 2)?;
    create(
        &cluster,
        "web",
        3,
        &["--publish=8080:80", "--update-delay=0s", "--update-monitor=500ms", "--rollback-monitor=500ms"],
    )?;
    cluster.await_running("web", 3, &[], START_MAX)?;
    await_response(&cluster, 4, 4, 8080)?;
    let steps: [(&str, &[&str]); 6] = [
        (
            "a rolling update, stop first",
            &["service", "update", "--no-resolve-image", "--env-add", "A=1", "web"],
        ),
        (
            "a rolling update, start first",
            &[
                "service",
                "update",
                "--no-resolve-image",
                "--update-order",
                "start-first",
                "--env-add",
                "A=2",
                "web",
            ],
        ),
        ("a rollback", &["service", "rollback", "web"]),
        ("a scale-up", &["service", "scale", "web=6"]),
        ("a scale-down", &["service", "scale", "web=2"]),
        ("a node drain", &["node", "update", "--availability", "drain", "h1"]),
    ];
    for (what, args) in steps {
        let url = at(4, 8080);
        let (slow, big) = (format!("{url}slow/1000"), format!("{url}big/3000000"));
        let asking = [
            ("slow", 4, &slow, &["clients=10"][..]),
            // Keep-alive connections must survive too, including mostly idle ones.
            ("keep-alive", 5, &url, &["clients=8", "keep"]),
            ("idle keep-alive", 5, &url, &["clients=2", "keep", "pause=3000"]),
            // Large bodies take a different code path, for both local and remote tasks.
            ("bulk", 5, &big, &["clients=2", "keep", "pause=100"]),
        ];
        let start = |(how, from, url, flags): (&'static str, usize, &String, &[&str])| {
            request(&cluster, from, url, flags).map(|asking| (how, asking))
        };
        let asking = asking.into_iter().map(start).collect::<Result<Vec<_>>>()?;
        std::thread::sleep(Duration::from_millis(1_500));
        if args[0] == "service" {
            cluster.change(2, "web", args).with_context(|| what.to_owned())?;
        } else {
            cluster.docker(2, args)?;
            cluster.await_none_on("web", 1, START_MAX)?;
        }
        // Wait until the idle clients have sent another request.
        std::thread::sleep(Duration::from_millis(3_500));
        for (how, asking) in asking {
            let stats = asking.end()?;
            println!("{what}, {how}: {stats}");
            ensure!(lost(&stats) == 0, "{what} lost requests ({how}): {stats}");
        }
    }
    Ok(())
}

/// Checks that UDP works with large datagrams and IPv6, and that replies come from the destination
/// address.
fn udp_traffic(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 2)?;
    create_of(
        &cluster,
        "echo",
        2,
        &["--publish", "5353:80/udp", "--constraint", "node.role==worker"],
        "echo",
    )?;
    cluster.await_running("echo", 2, &[], START_MAX)?;
    let send_datagrams = |from: usize, addr: &str| send_datagrams(&cluster, from, addr, "20");
    let await_echo = |addr: &str| {
        wait::until("a UDP echo", START_MAX, POLL, || {
            let stats = send_datagrams(1, addr)?;
            wait::seen(lost(&stats) == 0, || stats.to_string())
        })
    };
    await_echo("127.0.0.1:5353")?;
    await_echo(&format!("{}:5353", address(3)))?;
    for (from, addr) in [
        (1, "[::1]:5353".to_owned()),
        (2, format!("{}:5353", address(1))),
        (1, format!("{}:5353", address(3))),
    ] {
        let stats = send_datagrams(from, &addr)?;
        ensure!(lost(&stats) == 0, "datagrams from h{from} to {addr} were lost: {stats}");
    }
    eventually("responses from both tasks", || {
        let stats = send_datagrams(1, &format!("{}:5353", address(1)))?;
        wait::seen(networks::servers(&stats) == 2, || stats.to_string())
    })?;

    // Without backends, datagrams are refused immediately. They succeed again once a task runs.
    cluster.docker(1, &["service", "scale", "--detach", "echo=0"])?;
    for (from, addr) in [
        (1, "127.0.0.1:5353".to_owned()),
        (3, format!("{}:5353", address(2))),
        (2, "[::1]:5353".to_owned()),
        (1, format!("{}:5353", address(3))),
    ] {
        wait::until("datagrams to be refused", STOP_MAX, POLL, || {
            let stats = send_datagrams(from, &addr)?;
            wait::seen(stats["refused"] == 20, || format!("h{from} to {addr}: {stats}"))
        })?;
    }
    cluster.docker(1, &["service", "scale", "--detach", "echo=1"])?;
    cluster.await_running("echo", 1, &[], START_MAX)?;
    await_echo(&format!("{}:5353", address(3)))?;
    Ok(())
}

/// Checks that continuously active UDP flows move to the remaining task, through both a published
/// port and a virtual IP.
fn udp_flows_during_drain(lab: &mut Lab, peer: Peer) -> Result<()> {
    const VIA_PORT: &str = "via the published port";

    let cluster = Cluster::form(lab, peer, 1, 1)?;
    cluster.docker(1, &["network", "create", "--driver", "overlay", "back"])?;
    let one_each = ["--network", "back", "--replicas-max-per-node", "1", "--label", "shoal.drain=5s"];
    create(&cluster, "web", 2, &one_each)?;
    create_of(&cluster, "echo", 2, &[&one_each[..], &["--publish", "5353:80/udp"]].concat(), "echo")?;
    cluster.await_running("web", 2, &[], START_MAX)?;
    cluster.await_running("echo", 2, &[], START_MAX)?;
    let virtual_address = format!("{}:80", cluster.virtual_address("echo")?);
    let web = networks::container(&cluster, 1, "web")?;
    let published = format!("{}:5353", address(2));
    let by_virtual_address =
        || networks::start_client(&cluster, (1, &web), &["stream", &virtual_address, "eof"]);
    let program = traffic::program()?;
    let through_port = || {
        LoadGenerator::start(cluster.lab.host(1).inside().command([
            program.as_str(),
            "stream",
            &published,
            "eof",
        ]))
    };
    // A flow sticks to its first task, so both routes must include both tasks before clients start.
    wait::until("echoes from both tasks", START_MAX, POLL, || {
        let args = ["/traffic", "shout", &virtual_address, "20"];
        let inside = sh::run_checked(&mut networks::inside(&cluster, 1, &web, &args), LOAD_TIMEOUT)?;
        let both: [Value; 2] =
            [serde_json::from_str(&inside)?, send_datagrams(&cluster, 1, &published, "20")?];
        wait::seen(both.iter().all(|of| networks::servers(of) == 2), || format!("{both:?}"))
    })?;
    // Start several clients per route, so that some use the task that will be drained.
    let mut all = Vec::new();
    for _ in 0..12 {
        all.push(("via the virtual IP", by_virtual_address()?));
        all.push((VIA_PORT, through_port()?));
    }
    std::thread::sleep(POLL * 20);
    // Drain the remote task's node. If the task were local, the clients' engine would clean up the
    // flows itself.
    cluster.docker(1, &["node", "update", "--availability", "drain", "h2"])?;
    cluster.await_running("echo", 1, &[], STOP_MAX)?;
    println!("the port on h2: {}", port(&cluster, 2, "echo")?);

    let mut moved = std::collections::BTreeMap::new();
    let mut lasts = std::collections::BTreeSet::new();
    for (route, child) in all {
        let stats = child.end()?;
        println!("{route}: {stats}");
        lasts.insert(stats["last"].as_str().unwrap_or_default().to_owned());
        ensure!(stats["last"].is_string(), "a flow {route} gets no replies after the drain: {stats}");
        // `lost` includes late replies. A virtual IP may refuse if h1 learns of the drain late.
        ensure!(route != VIA_PORT || stats["refused"] == 0, "a flow {route} was refused: {stats}");

        let servers = stats["servers"].as_object().map_or(0, serde_json::Map::len);
        *moved.entry(route).or_insert(0) += usize::from(servers == 2);
    }
    ensure!(lasts.len() == 1, "the last responses came from several tasks: {lasts:?}");
    ensure!(
        moved.len() == 2 && moved.values().all(|count| *count > 0),
        "expected a flow on each route to move to another task: {moved:?}"
    );
    Ok(())
}

/// Checks that a task sees the client's address, with and without the PROXY protocol.
fn tcp_client_address(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 2)?;
    let flags =
        ["--publish", "8080:80", "--label", "shoal.proxy-protocol=v2", "--constraint", "node.hostname==h1"];
    create(&cluster, "web", 1, &flags)?;
    cluster.await_running("web", 1, &[], START_MAX)?;
    for host in [1, 2] {
        await_response(&cluster, 2, host, 8080)?;
        let stats = load(&cluster, 2, &at(host, 8080), &["requests=1", "each"])?;
        ensure_contains(&stats["servers"].to_string(), &format!(" {}:", address(2)))?;
    }
    // Without the PROXY header, the source address is preserved through any node.
    create(&cluster, "plain", 1, &["--publish", "8081:80", "--constraint", "node.hostname==h1"])?;
    cluster.await_running("plain", 1, &[], START_MAX)?;
    for (from, host) in [(3, 1), (3, 2), (2, 1)] {
        await_response(&cluster, from, host, 8081)?;
        let stats = load(&cluster, from, &at(host, 8081), &["requests=20", "clients=4", "each"])?;
        ensure!(lost(&stats) == 0, "requests from h{from} to h{host} were lost: {stats}");
        ensure_contains(&stats["servers"].to_string(), &address(from))?;
    }
    Ok(())
}

/// Sends `count` datagrams from a host, each in its own flow, and returns the statistics.
/// Starts one UDP task on h1 for each (name, published port, extra flags) and waits until all run.
fn start_udp_services(cluster: &Cluster<'_>, services: &[(&str, &str, &[&str])]) -> Result<()> {
    for (name, publish, more) in services {
        let flags = [&["--publish", *publish, "--constraint", "node.hostname==h1"], *more].concat();
        create_of(cluster, name, 1, &flags, if *name == "sink" { "sink" } else { "echo" })?;
    }
    services.iter().try_for_each(|(name, ..)| cluster.await_running(name, 1, &[], START_MAX).map(drop))
}

/// Bridge address of h1. Tasks on h1 see it as the source when the client's address is not
/// preserved.
const BRIDGE: &str = "172.20.1.1";

fn has_only_source(stats: &Value, client: &str) -> bool {
    stats["seen"].as_object().is_some_and(|seen| seen.keys().eq([client]))
}

/// Checks that datagrams, including large ones, keep the client's source address through any node.
fn udp_client_address(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 2)?;
    for name in ["second", "first"] {
        cluster.docker(1, &["network", "create", "--driver", "overlay", name])?;
    }
    // A task in overlay networks is reached through the gateway bridge, which has its default route.
    let both = ["--network", "second", "--network", "first"];
    start_udp_services(
        &cluster,
        &[("echo", "5353:80/udp", &[]), ("other", "5354:80/udp", &[]), ("both", "5355:80/udp", &both)],
    )?;
    // In this test, a client must not reach the same task through two nodes. It might reuse a
    // source port, and only one of two flows with the same source can keep the client's address.
    for (from, host, port, client) in [
        (3, 1, 5353, address(3)),
        (3, 2, 5354, address(3)),
        (2, 1, 5353, address(2)),
        (2, 1, 5355, address(2)),
        (3, 2, 5355, address(3)),
        (1, 1, 5353, BRIDGE.to_owned()),
    ] {
        let at = format!("{}:{port}", address(host));
        wait::until("a UDP echo", START_MAX, POLL, || {
            let stats = send_datagrams(&cluster, from, &at, "1")?;
            wait::seen(lost(&stats) == 0, || stats.to_string())
        })?;
        let stats = send_datagrams(&cluster, from, &at, "20")?;
        println!("from h{from} at h{host}: {stats}");
        ensure!(lost(&stats) == 0, "datagrams from h{from} to h{host} were lost: {stats}");
        ensure!(has_only_source(&stats, &client), "expected source address {client} via h{host}: {stats}");
    }
    // One socket, bound to the published port number, sends through several nodes. Only the first
    // flow to each task keeps the client's address.
    let all: Vec<_> = [5353, 5354]
        .iter()
        .flat_map(|port| [1, 2, 3].map(|host| format!("{}:{port}", address(host))))
        .collect();
    let program = traffic::program()?;
    let command: Vec<_> =
        [program.as_str(), "mingle", "5353"].into_iter().chain(all.iter().map(String::as_str)).collect();
    let stats: Value = serde_json::from_str(&cluster.lab.host(4).inside().run(&command)?)?;
    println!("from one socket: {stats}");
    for (number, at) in all.iter().enumerate() {
        let client = if number % 3 == 0 { address(4) } else { BRIDGE.to_owned() };
        ensure!(stats[at] == client, "expected source address {client} via {at}: {stats}");
    }
    Ok(())
}

/// Breaks the path of UDP replies to the proxy. If a firewall drops them, flows must fall back to the
/// host's bridge address as their source. If the routing rule is deleted, the proxy must restore it.
/// A task that never replies still sees the client's address.
fn udp_return_path_broken(lab: &mut Lab, peer: Peer) -> Result<()> {
    // A failure would leave the firewall behind.
    lab.discard_after_use();
    let cluster = Cluster::form(lab, peer, 1, 2)?;
    start_udp_services(
        &cluster,
        &[
            ("far", "5353:80/udp", &[]),
            ("near", "5354:80/udp", &[]),
            ("known", "5355:80/udp", &[]),
            ("sink", "5356:80/udp", &[]),
        ],
    )?;
    let (client, host) = (address(3), cluster.lab.host(1).inside());
    let program = traffic::program()?;
    let stream = |at: usize, port: u16, end: &str| {
        let at = format!("{}:{port}", address(at));
        cluster.lab.host(3).inside().command([program.as_str(), "stream", &at, end])
    };
    let stats = |what: &str, at: usize, port: u16, seconds: &str| -> Result<Value> {
        let stats = parse_stats(&sh::run_checked(&mut stream(at, port, seconds), LOAD_TIMEOUT)?)?;
        println!("{what}: {stats}");
        Ok(stats)
    };
    let known = || -> Result<()> {
        let stats = send_datagrams(&cluster, 3, &format!("{}:5355", address(1)), "1")?;
        ensure!(has_only_source(&stats, &client), "the client address was not preserved: {stats}");
        Ok(())
    };
    wait::until("an echo with the client's address", START_MAX, POLL, known)?;
    host.script(&format!(
        "nft 'add table ip strict; \
         add chain ip strict replies {{ type filter hook prerouting priority -200; }}; \
         add rule ip strict replies iifname docker0 ip daddr {client} drop'"
    ))?;
    for (what, at, port) in [("far", 2, 5353), ("near", 1, 5354)] {
        let first = stats(what, at, port, "5")?;
        ensure!(
            has_only_source(&first, BRIDGE),
            "`{what}` should see the bridge address as the source: {first}"
        );
        let longest = first["longest_ms"].as_u64();
        ensure!(longest > Some(1_500), "the flow to `{what}` should try the client's address first: {first}");
        let next = stats(what, at, port, "1")?;
        ensure!(
            has_only_source(&next, BRIDGE),
            "{what}: a later flow should also come from the bridge address: {next}"
        );
        // A flow that tries the client's address first loses datagrams for 2 s.
        eventually("a flow that starts with the bridge address", || {
            let later = stats(what, at, port, "0")?;
            wait::seen(lost(&later) == 0, || later.to_string())
        })?;
    }
    host.run(&["nft", "delete", "table", "ip", "strict"])?;
    // This task has replied before, so its flow waits for the rule, and keeps the client's address.
    known()?;
    let before = host.script("ip rule; while ip rule delete fwmark 5301; do :; done")?;
    let sink = LoadGenerator::start(stream(2, 5356, "one-way"))?;
    let known = stats("known", 1, 5355, "8")?;
    let after = host.script("ip rule")?;
    ensure!(after == before, "the rules were not restored: expected\n{before}\ngot\n{after}");
    ensure!(
        has_only_source(&known, &client),
        "a task that had replied before saw the wrong client address: {known}"
    );

    let id = networks::container(&cluster, 1, "sink")?;
    eventually(&format!("the sources {client}, {BRIDGE}, {client} in the sink's log"), || {
        let log = cluster.lab.docker(1, &["logs", &id])?.text();
        wait::seen(log.lines().eq([&client, BRIDGE, &client]), || log.clone())
    })?;
    let sink = sink.end()?;
    ensure!(sink["answered"] == 0, "the receive-only task responded: {sink}");
    Ok(())
}

/// Checks that no new request fails while a node is disconnected.
fn lost_node(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 3, 2)?;
    create(&cluster, "web", 5, &["--publish", "8080:80"])?;
    cluster.await_tasks("web", 5)?;
    await_response(&cluster, 4, 4, 8080)?;
    cluster.lab.cut(5)?;
    // Connections sent to the lost node are retried on another one.
    let stats = load(&cluster, 4, &at(4, 8080), &["seconds=6", "clients=4"])?;
    println!("while a node is down: {stats}");
    ensure!(lost(&stats) == 0, "requests were lost while h5 was disconnected: {stats}");
    cluster.lab.heal(5)?;
    Ok(())
}
