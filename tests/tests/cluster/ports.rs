//! Published ports with unresponsive tasks, with port conflicts on a host, and over IPv6.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use shoal_tests::cluster::{Cluster, Peer, bare};
use shoal_tests::lab::{Lab, address_v6};
use shoal_tests::runner::Scenario;
use shoal_tests::web::{self, await_response, load, lost};
use shoal_tests::{traffic, wait};

use super::mesh::port;
use super::{START_MAX, STOP_MAX, ensure_contains, eventually, networks, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("refused_connection_is_retried_on_another_task", task_refuses_connections).long(),
    ours("requests_wait_for_task_that_listens_late", listens_late).long(),
    ours("port_conflict_on_one_node_does_not_affect_other_nodes", host_port_in_use).long(),
    ours("published_ports_and_virtual_ips_work_over_ipv6", over_ipv6),
];

const POLL: Duration = Duration::from_millis(100);
/// A host that is not in the cluster.
const CLIENT: usize = 4;

/// Returns the service's row in `shoal port ls`.
fn port_row(cluster: &Cluster<'_>, host: usize, service: &str) -> Result<String> {
    let output = cluster.shoal(host, &["port", "ls", service])?;
    output.lines().nth(1).map(str::to_owned).with_context(|| format!("`port ls` lists no port: {output}"))
}

/// One of two tasks runs without listening. The other must serve all requests through every node, until
/// the first one listens.
fn task_refuses_connections(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 2)?;
    let on_third = "sh -c 'if [ \"$(hostname)\" = h3 ]; then until [ -e /listen ]; do sleep 1; done; fi; exec \"$@\"' --";
    let placed = ["--constraint", "node.role==worker", "--replicas-max-per-node", "1"];
    let flags = ["--publish", "8080:80", "--hostname", "{{.Node.Hostname}}", "--entrypoint", on_third];
    web::create(&cluster, "web", 2, &[&placed[..], &flags].concat())?;
    cluster.await_running("web", 2, &[], START_MAX)?;
    for host in 1..=3 {
        await_response(&cluster, CLIENT, host, 8080)?;
        wait::until("two backends for the published port", START_MAX, POLL, || {
            let port = port(&cluster, host, "web")?;
            wait::seen(port["Backends"] == 2, || port.to_string())
        })?;
        let before = port(&cluster, host, "web")?["Retries"]
            .as_u64()
            .context("the port status has no `Retries` count")?;

        let clients = web::request(&cluster, CLIENT, &web::at(host, 8080), &["clients=4", "each"])?;
        eventually("an attempt with the refusing task, and many requests", || {
            let port = port(&cluster, host, "web")?;
            let is_done = port["Retries"].as_u64() > Some(0) && port["Connections"].as_u64() > Some(500);
            wait::seen(is_done, || port.to_string())
        })?;
        let stats = clients.end()?;
        ensure!(lost(&stats) == 0, "requests through h{host} were lost: {stats}");
        let servers =
            stats["servers"].as_object().context("the client statistics have no `servers` object")?;
        ensure!(
            servers.keys().all(|name| name.starts_with("h2 ")),
            "expected only the task on h2 to respond through h{host}: {stats}"
        );
        let port = port(&cluster, host, "web")?;
        let retries = port["Retries"].as_u64().context("the port status has no `Retries` count")?;
        println!("h{host}: {} responses, {} retries", stats["answered"], retries - before);

        ensure!(port["RefusedConnections"] == 0, "h{host} refused clients: {port}");
        let line = port_row(&cluster, host, "web")?;
        let columns: Vec<&str> = line.split_whitespace().collect();
        let column = columns.get(8).and_then(|column| column.parse::<u64>().ok());
        ensure!(column >= Some(retries), "expected at least {retries} in the RETRIES column: {line}");
    }

    // The nodes probe the task instead of sending clients to it, and must notice its recovery.
    let container = networks::container(&cluster, 3, "web")?;
    ensure!(
        cluster.lab.docker(3, &["exec", &container, "touch", "/listen"])?.ok(),
        "failed to start the server"
    );

    for host in 1..=3 {
        eventually("responses from both tasks", || {
            let stats = load(&cluster, CLIENT, &web::at(host, 8080), &["requests=20", "each"])?;
            wait::seen(networks::servers(&stats) == 2, || stats.to_string())
        })?;
    }
    Ok(())
}

/// Updates a service whose tasks start listening one second after they start. Requests must wait
/// instead of failing.
fn listens_late(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 2)?;
    let late = "sh -c 'sleep 1; exec \"$@\"' --";
    let flags = ["--publish", "8080:80", "--replicas-max-per-node", "1", "--entrypoint", late];
    let update = ["--update-delay", "0s", "--update-monitor", "500ms"];
    web::create(&cluster, "web", 2, &[&flags[..], &update].concat())?;
    cluster.await_running("web", 2, &[], START_MAX)?;
    for host in 1..=3 {
        await_response(&cluster, CLIENT, host, 8080)?;
    }
    let request = |host, kind| web::request(&cluster, CLIENT, &web::at(host, 8080), &["clients=4", kind]);

    // A request has to wait only if the second task stops before the first one listens.
    let mut has_waited = false;
    for round in 0..10 {
        let asking = [request(1, "keep")?, request(1, "each")?, request(2, "keep")?, request(3, "each")?];
        std::thread::sleep(POLL * 5);
        cluster.update(1, "web", &["--env-add", &format!("A={round}")])?;
        for client in asking {
            let stats = client.end()?;
            println!("{} responses, the slowest after {} ms", stats["answered"], stats["slowest_ms"]);
            ensure!(lost(&stats) == 0, "expected no lost requests: {stats}");
            has_waited |= stats["slowest_ms"].as_u64() > Some(300);
        }
        if has_waited {
            break;
        }
    }
    ensure!(has_waited, "no update has made a request wait");

    for host in 1..=3 {
        let port = port(&cluster, host, "web")?;
        ensure!(port["RefusedConnections"] == 0, "h{host} refused clients: {port}");
    }
    Ok(())
}

fn host_port_in_use(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 2)?;
    let host = cluster.lab.host(2);
    let (log, pid) = (host.dir().join("program.log"), host.dir().join("program.pid"));
    let command = [traffic::program()?, "serve".to_owned(), "8080".to_owned()];
    let mut program = host.inside().spawn(&command, &log, &pid)?;
    let result = check_while_port_in_use(&cluster);
    host.inside().signal("KILL", &pid)?;
    program.wait()?;
    result?;
    wait::until("h2 to listen on the freed port", START_MAX, POLL, || {
        let line = port_row(&cluster, 2, "web")?;
        wait::seen(line.ends_with("listening"), || line)
    })?;
    await_response(&cluster, CLIENT, 2, 8080)
}

/// Runs the checks that apply while another program occupies the port on h2.
fn check_while_port_in_use(cluster: &Cluster<'_>) -> Result<()> {
    let own = web::at(2, 8080);
    wait::until("the conflicting program on h2 to respond", STOP_MAX, POLL, || {
        let stats = load(cluster, CLIENT, &own, &["requests=1", "each"])?;
        wait::seen(lost(&stats) == 0, || stats.to_string())
    })?;
    web::create(cluster, "web", 2, &["--publish", "8080:80", "--hostname", "task"])?;
    cluster.await_running("web", 2, &[], START_MAX)?;
    for host in [1, 3] {
        await_response(cluster, CLIENT, host, 8080)?;
        let line = port_row(cluster, host, "web")?;
        ensure!(line.ends_with("listening"), "h{host} is not listening on the port: {line}");
        let stats = load(cluster, CLIENT, &web::at(host, 8080), &["requests=20", "each"])?;
        ensure!(lost(&stats) == 0, "requests through h{host} were lost: {stats}");
        ensure_contains(&stats["servers"].to_string(), "task ")?;
    }
    eventually("h2 to report the conflict", || {
        ensure_contains(&port_row(cluster, 2, "web")?, "another program listens on [::]:8080")
    })?;
    eventually("the service to show the port's problem", || {
        let tasks = cluster.docker(1, &["service", "ps", "--no-trunc", "web"])?;
        ensure_contains(&tasks, "cannot serve port 8080/tcp on node h2")
    })?;
    let stats = load(cluster, CLIENT, &own, &["requests=1", "each"])?;
    ensure!(
        !stats["servers"].to_string().contains("task "),
        "a task responded on the port that another program holds: {stats}"
    );
    Ok(())
}

fn over_ipv6(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = networks::form(lab, peer, 1, 2)?;
    cluster.docker(1, &["network", "create", "--driver", "overlay", "--ipv6", "dual"])?;
    let flags = ["--network", "dual", "--publish", "8080:80", "--hostname", "{{.Node.Hostname}}"];
    networks::create(&cluster, "web", 2, &[&flags[..], &["--constraint", "node.role==worker"]].concat())?;
    networks::create(&cluster, "asks", 1, &["--network", "dual", "--constraint", "node.role==manager"])?;
    for host in 1..=3 {
        let url = format!("http://[{}]:8080/", address_v6(host));
        wait::until(&format!("a response from {url}"), START_MAX, POLL, || {
            let stats = load(&cluster, CLIENT, &url, &["requests=1"])?;
            wait::seen(lost(&stats) == 0, || stats.to_string())
        })?;
        let stats = load(&cluster, CLIENT, &url, &["requests=40", "clients=4", "each"])?;
        ensure!(lost(&stats) == 0, "requests to {url} were lost: {stats}");
        let servers = stats["servers"].to_string();
        ensure!(
            servers.contains("h2 ") && servers.contains("h3 "),
            "{url} does not reach both tasks: {stats}"
        );
    }
    let service = cluster.api(1).get("/services/web")?;
    let vips =
        service["Endpoint"]["VirtualIPs"].as_array().context("the service has no list of virtual IPs")?;
    let addresses = vips.iter().map(|one| bare(&one["Addr"])).collect::<Result<Vec<_>>>()?;
    let requester = networks::container(&cluster, 1, "asks")?;
    let by_name = networks::lookup(&cluster, (1, &requester), "web")?;
    println!("virtual IPs {addresses:?}, resolved {by_name:?}");
    let ipv6_address =
        by_name.iter().find(|address| address.contains(':')).context("the name has no IPv6 address")?;
    let url = format!("http://[{ipv6_address}]:80/");
    networks::await_response(&cluster, (1, &requester), &url)?;
    let stats = networks::load(&cluster, (1, &requester), &url, &["requests=60", "clients=2", "each"])?;
    let servers = stats["servers"].to_string();
    ensure!(
        lost(&stats) == 0 && servers.contains("h2 ") && servers.contains("h3 "),
        "{url} does not reach both tasks: {stats}"
    );
    let task = networks::lookup(&cluster, (1, &requester), "tasks.web")?;
    ensure!(!task.contains(ipv6_address), "{ipv6_address} is a task IP, expected a virtual IP: {task:?}");
    Ok(())
}
