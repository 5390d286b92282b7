//! Overlays and published ports on hosts with other networks, programs and firewall rules.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::{Host, Lab, Process, address, address_v6};
use shoal_tests::runner::Scenario;
use shoal_tests::{traffic, web};

use super::{ensure_contains, eventually, networks, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("overlays_and_ports_coexist_with_host_networking", coexistence),
    ours("thousands_of_published_ports_cost_no_descriptors", port_ranges).light().long(),
];

/// Hosts outside the cluster: a client, and a machine in the hosts' private network.
const CLIENT: usize = 3;
const NEIGHBOR: usize = 4;
/// The neighbor's address, which is in the subnet of the network `front`.
const NEIGHBOR_ADDRESS: &str = "10.201.0.200";

pub(super) fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

/// Runs a `docker` command line without quotes against a node.
pub(super) fn docker(cluster: &Cluster<'_>, host: usize, line: &str) -> Result<String> {
    cluster.docker(host, &words(line))
}

/// A change to a host, which is undone when this value is dropped.
struct Change<'a> {
    host: &'a Host,
    undo: String,
}

impl<'a> Change<'a> {
    fn new(host: &'a Host, script: &str, undo: &str) -> Result<Self> {
        let change = Self { host, undo: format!("set +e; {undo}") };
        host.inside().script(script)?;
        Ok(change)
    }
}

impl Drop for Change<'_> {
    fn drop(&mut self) {
        self.host.inside().script(&self.undo).ok();
    }
}

/// Lists a host's addresses and routes, without link-local ones and those of the gateway bridge.
fn addresses_and_routes(host: &Host) -> Result<String> {
    host.inside().script(
        "{ ip -o address; ip -4 route; ip -6 route; } | grep -v -e docker_gwbridge -e 192.168.98. -e fe80: | sed 's/ linkdown//'",
    )
}

/// Waits until a response to `from` contains `expected`.
fn await_text(from: &Host, to: &str, expected: &str) -> Result<()> {
    eventually(&format!("{expected:?} from {to} on h{}", from.number()), || {
        ensure_contains(&from.http(to, "/")?.text(), expected)
    })
}

fn await_fetch(
    cluster: &Cluster<'_>,
    (host, container): (usize, &str),
    to: &str,
    expected: &str,
) -> Result<()> {
    eventually(&format!("{expected:?} from {to} in {container}"), || {
        let output = cluster.lab.docker(host, &["exec", container, "timeout", "3", "wget", "-qO-", to])?;
        ensure_contains(&output.text(), expected)
    })
}

fn coexistence(lab: &mut Lab, peer: Peer) -> Result<()> {
    // Unlike the engine's own, this bridge has a generated interface name.
    let created = lab.docker(1, &words("network create --subnet 192.168.98.0/28 docker_gwbridge"))?;
    ensure!(created.ok(), "failed to create the gateway bridge: {}", created.text());
    let cluster = networks::form(lab, peer, 1, 1)?;
    let nodes = [1, 2].map(|number| cluster.lab.host(number));
    check_gateway_prune(&cluster)?;
    let (neighbor, engine) = (cluster.lab.host(NEIGHBOR), nodes[1].engine_socket());
    let engine = format!("docker --host unix://{}", engine.display());
    let mut changes = vec![
        Change::new(
            neighbor,
            &format!(
                "ip address add {NEIGHBOR_ADDRESS} dev lo; ip route add {} dev eth0 src {NEIGHBOR_ADDRESS}",
                address(1)
            ),
            &format!("ip route del {}; ip address del {NEIGHBOR_ADDRESS}/32 dev lo", address(1)),
        )?,
        Change::new(
            nodes[0],
            &format!("ip route add 10.0.0.0/8 via {}", address(NEIGHBOR)),
            "ip route del 10.0.0.0/8",
        )?,
        // A network of the engine contains the subnets of both overlays.
        Change::new(
            nodes[1],
            &format!("{engine} network create --subnet 10.201.0.0/16 --gateway 10.201.255.1 overlapping"),
            &format!("{engine} network rm overlapping"),
        )?,
    ];
    let mut programs = Vec::new();
    for node in nodes {
        let filter = node.inside().run(&["sysctl", "-n", "net.ipv4.conf.all.rp_filter"])?;
        let set = |value: &str| format!("sysctl -w net.ipv4.conf.all.rp_filter={value}");
        changes.push(Change::new(node, &set("1"), &set(filter.trim()))?);
        programs.push(Process::start(node, "program", &[&traffic::program()?, "serve", "9000"])?);
    }

    let before = [addresses_and_routes(nodes[0])?, addresses_and_routes(nodes[1])?];
    deploy(&cluster)?;
    for (node, before) in nodes.into_iter().zip(before) {
        let after = addresses_and_routes(node)?;
        ensure!(after == before, "h{} had\n{before}and now has\n{after}", node.number());
    }
    await_text(neighbor, &nodes[0].address_with(9000), NEIGHBOR_ADDRESS)?;

    check_loopback_listener(&cluster)?;
    await_text(neighbor, &nodes[0].address_with(8080), "web ")?;
    check_traffic(&cluster)?;
    check_own_host(&cluster)?;
    check_user_chain(&cluster)?;

    // The rules of wg-quick, and one for a remote network that contains the overlays.
    let vpn = |verb: &str| {
        format!(
            "for family in -4 -6; do
               ip $family route {verb} blackhole default table 51820
               ip $family rule {verb} pref 99 table main suppress_prefixlength 0
               ip $family rule {verb} pref 100 not fwmark 51820 table 51820
             done
             ip rule {verb} pref 98 to 10.201.0.0/16 table 51820"
        )
    };
    for node in nodes {
        changes.push(Change::new(node, &vpn("add"), &vpn("del"))?);
    }
    check_traffic(&cluster).context("with a VPN")
}

/// Deploys `web` and `other` on h2 in different networks, and `asks` on h1 in the network of `web`.
fn deploy(cluster: &Cluster<'_>) -> Result<()> {
    docker(cluster, 1, "network create --driver overlay --ipv6 --subnet 10.201.0.0/24 front")?;
    docker(cluster, 1, "network create --driver overlay --subnet 10.201.1.0/24 back")?;
    let services = [
        (
            "web",
            "--network front --constraint node.hostname==h2 --publish mode=host,published=8082,target=80",
        ),
        ("other", "--network back --constraint node.hostname==h2"),
        ("asks", "--network front --constraint node.hostname==h1"),
    ];
    for (name, flags) in services {
        web::create(cluster, name, 1, &words(&format!("--hostname {name} {flags}")))?;
    }
    services.iter().try_for_each(|(name, _)| cluster.await_tasks(name, 1))
}

/// Publishes the ports of `web`. A program on a loopback address keeps its clients, whether it listens
/// before or after that.
fn check_loopback_listener(cluster: &Cluster<'_>) -> Result<()> {
    const AT: &str = "127.0.0.53:8080";
    let listen = |host| cluster.lab.host(host).inside().in_network(|| Ok(TcpListener::bind(AT)?));
    let earlier = listen(1)?;
    cluster.update(1, "web", &words("--publish-add 8080:80 --publish-add 8081:81"))?;
    // The second port has a server without IPv6.
    eventually("the second server", || {
        let web = networks::container(cluster, 2, "web")?;
        docker(cluster, 2, &format!("exec --detach {web} httpd -f -p 0.0.0.0:81 -h /www"))?;
        ensure_contains(&cluster.lab.host(CLIENT).http(&format!("{}:8081", address(2)), "/")?.text(), "hello")
    })?;
    for (number, listener) in [(1, earlier), (2, listen(2)?)] {
        let host = cluster.lab.host(number);
        await_text(cluster.lab.host(CLIENT), &host.address_with(8080), "web ")?;
        await_text(host, "127.0.0.1:8080", "web ")?;
        for at in ["0.0.0.0:8081", "127.0.0.1:8081"] {
            let is_free = host.inside().in_network(|| Ok(TcpListener::bind(at).is_ok()))?;
            ensure!(!is_free, "another program on h{number} could take {at}");
        }
        let _client = host.inside().in_network(|| Ok(TcpStream::connect(AT)?))?;
        listener.set_nonblocking(true)?;
        eventually(&format!("the program on h{number} to get its client"), || Ok(listener.accept()?))?;
    }
    Ok(())
}

/// Checks the overlay, and the published ports with the addresses of their clients.
fn check_traffic(cluster: &Cluster<'_>) -> Result<()> {
    let asks = networks::container(cluster, 1, "asks")?;
    for name in ["web", "tasks.web"] {
        await_fetch(cluster, (1, &asks), name, "web ")?;
    }
    let client = cluster.lab.host(CLIENT);
    for host in [1, 2] {
        for (to, from) in
            [(address(host), address(CLIENT)), (format!("[{}]", address_v6(host)), address_v6(CLIENT))]
        {
            await_text(client, &format!("{to}:8080"), &format!("web {from} "))?;
            await_text(client, &format!("{to}:8081"), "hello")?;
        }
    }
    Ok(())
}

/// Checks that the gateway bridge of h1 returns with its subnet after a prune.
fn check_gateway_prune(cluster: &Cluster<'_>) -> Result<()> {
    let host = cluster.lab.host(1);
    // The node adds this name once it has inspected the network.
    let await_bridge =
        || eventually("the bridge", || host.inside().run(&words("ip address show docker_gwbridge")));
    await_bridge()?;
    ensure_contains(&cluster.lab.docker(1, &words("network prune --force"))?.text(), "docker_gwbridge")?;
    ensure_contains(&await_bridge()?, "192.168.98.1/28")
}

/// Checks that containers of any network reach the programs and the published ports of their host.
fn check_own_host(cluster: &Cluster<'_>) -> Result<()> {
    web::run(cluster, 2, "plain", &words("--hostname plain --publish 8083:80"))?;
    let bridge = cluster.api(2).get("/networks/docker_gwbridge")?;
    let gateway = bridge["IPAM"]["Config"][0]["Gateway"].as_str().context("the bridge has no gateway")?;
    let tasks = [networks::container(cluster, 2, "web")?, networks::container(cluster, 2, "other")?];
    for task in &tasks {
        await_fetch(cluster, (2, task), &format!("{gateway}:9000"), "h2 ")?;
    }
    for container in [tasks[0].as_str(), &tasks[1], "plain"] {
        for (port, server) in [(8080, "web "), (8082, "web "), (8083, "plain "), (9000, "h2 ")] {
            await_fetch(cluster, (2, container), &format!("{}:{port}", address(2)), server)?;
        }
    }
    Ok(())
}

/// Checks that a rule in `DOCKER-USER` closes the ports of both modes, and that IPv6 does not bypass it.
fn check_user_chain(cluster: &Cluster<'_>) -> Result<()> {
    let (host, client) = (cluster.lab.host(2), cluster.lab.host(CLIENT));
    let ports = [host.address_with(8080), host.address_with(8082), format!("[{}]:8080", address_v6(2))];
    let is_open = |to: &str| {
        let to: SocketAddr = to.parse()?;
        client.inside().in_network(|| Ok(TcpStream::connect_timeout(&to, Duration::from_millis(500)).is_ok()))
    };
    ports.iter().try_for_each(|to| await_text(client, to, "web "))?;
    let rule = "DOCKER-USER -i eth0 -p tcp -m conntrack --ctstate NEW -j DROP";
    let closed = Change::new(host, &format!("iptables -w -I {rule}"), &format!("iptables -w -D {rule}"))?;
    for to in &ports[..2] {
        ensure!(!is_open(to)?, "{to} is open despite the rule in DOCKER-USER");
    }
    eventually("the port to close for IPv6 clients", || {
        ensure!(!is_open(&ports[2])?, "it is open");
        Ok(())
    })?;
    await_text(client, &cluster.lab.host(1).address_with(8080), "web ")?;
    // A flush also removes the engine's jump to the chain.
    let saved = host.dir().join("forward.rules");
    host.inside().script(&format!("iptables-save -t filter >{}; iptables -w -F", saved.display()))?;
    let restore = Change::new(host, "true", &format!("iptables-restore -w <{}", saved.display()))?;
    eventually("the service to report the flush", || {
        ensure_contains(&cluster.docker(1, &["service", "ps", "--no-trunc", "web"])?, "firewall reload")
    })?;
    ensure!(!is_open(&ports[0])?, "{} is open after the rule was flushed", ports[0]);
    drop((restore, closed));
    ports.iter().try_for_each(|to| await_text(client, to, "web "))
}

fn port_ranges(lab: &mut Lab, peer: Peer) -> Result<()> {
    const FIRST: u16 = 20_000;
    const SERVICES: u16 = 5;
    const PORTS: u16 = 1_000;
    /// Allows for the connections that happen to be open.
    const GROWTH_MAX: usize = 50;

    let cluster = Cluster::form(lab, peer, 1, 0)?;
    let (host, client) = (cluster.lab.host(1), cluster.lab.host(CLIENT));
    let publish = |name: &str, first: u16, count: u16| {
        let port = |number| json!({"Protocol": "tcp", "PublishedPort": number, "TargetPort": 80});
        let container =
            json!({"Image": "busybox:latest", "Args": words("httpd -f -h /www"), "StopGracePeriod": 0});
        let ports: Vec<_> = (first..first + count).map(port).collect();
        let spec = json!({"Name": name, "TaskTemplate": {"ContainerSpec": container}, "EndpointSpec": {"Ports": ports}});
        cluster.api(1).post("/services/create", &spec)
    };
    let descriptors = || {
        let script = "cd /proc; for pid in $(grep -lsxE 'node|shoal-proxy.*' [0-9]*/comm | cut -d/ -f1); do
                        ls $pid/fd || true
                      done";
        anyhow::Ok(host.inside().script(script)?.lines().count())
    };
    publish("one", 8080, 1)?;
    await_text(client, &host.address_with(8080), "hello")?;
    let before = descriptors()?;
    let starts = (0..SERVICES).map(|number| FIRST + number * PORTS);
    for first in starts.clone() {
        publish(&format!("from{first}"), first, PORTS)?;
    }
    for port in starts.flat_map(|first| [first, first + PORTS - 1]) {
        await_text(client, &host.address_with(port), "hello")?;
    }
    let after = descriptors()?;
    ensure!(before > 0 && after < before + GROWTH_MAX, "the descriptors grew from {before} to {after}");
    Ok(())
}
