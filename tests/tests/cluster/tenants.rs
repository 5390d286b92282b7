//! Nodes confine the tasks of tenants: their reach, volumes, limits, capabilities and labels.

use std::io::Write as _;
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use shoal_tests::cluster::{Cluster, Peer, Role, bare};
use shoal_tests::lab::{Host, Lab};
use shoal_tests::runner::Scenario;
use shoal_tests::wait;

use super::host_networks::{docker, words};
use super::networks::{self, POLL, PROPAGATION_TIMEOUT};
use super::{START_MAX, ensure_contains, eventually, ours};

pub(crate) const SCENARIOS: &[Scenario] =
    &[ours("nodes_confine_the_tasks_of_tenants", confinement).with_controllers().core()];

/// The host of all tasks. h1 is the manager.
const WORKER: usize = 2;
/// A host outside the cluster, which also plays the cloud's metadata service.
const OUTSIDE: usize = 3;
const TIMEOUT: Duration = Duration::from_millis(500);

/// Destinations on port 8078 that only an administrator's task reaches, each with its host.
const CLOSED: [(usize, &str); 10] = [
    (1, "10.77.0.1"),
    (1, "[fd77::1]"),
    (WORKER, "10.77.0.2"),
    (WORKER, "[fd77::2]"),
    (WORKER, "192.168.98.1"),
    (WORKER, "[fd78::1]"),
    (WORKER, "192.168.98.255"),
    (WORKER, "10.77.0.255"),
    (OUTSIDE, "169.254.169.254"),
    (OUTSIDE, "[fd00:ec2::254]"),
];
const OPEN: [(usize, &str); 2] = [(OUTSIDE, "10.77.0.3"), (OUTSIDE, "[fd77::3]")];

/// A program of a host that listens for TCP and UDP, and never responds.
struct Listener(TcpListener, UdpSocket);

impl Listener {
    fn start(host: &Host, at: &str) -> Result<Self> {
        // A process that another thread has forked holds the previous sockets until its `exec`.
        let (tcp, udp) = eventually("a free port", || {
            host.inside().in_network(|| Ok((TcpListener::bind(at)?, UdpSocket::bind(at)?)))
        })?;
        tcp.set_nonblocking(true)?;
        udp.set_nonblocking(true)?;
        Ok(Self(tcp, udp))
    }

    /// Returns whether a connection and a datagram have arrived since the last call.
    fn arrivals(&self) -> [bool; 2] {
        let connections = std::iter::from_fn(|| self.0.accept().ok()).count();
        [connections > 0, std::iter::from_fn(|| self.1.recv(&mut [0; 512]).ok()).count() > 0]
    }
}

/// The running container of a service on [`WORKER`].
struct Task<'a> {
    host: &'a Host,
    container: Value,
}

impl<'a> Task<'a> {
    fn create(cluster: &'a Cluster<'_>, name: &str, flags: &str) -> Result<Self> {
        create(cluster, name, flags)?;
        Self::find(cluster, name)
    }

    fn find(cluster: &'a Cluster<'_>, name: &str) -> Result<Self> {
        cluster.await_running(name, 1, &[], START_MAX).with_context(|| cluster.why(name))?;
        let (host, id) = (cluster.lab.host(WORKER), networks::container(cluster, WORKER, name)?);
        Ok(Self { host, container: host.engine().get(&format!("/containers/{id}/json"))? })
    }

    /// Sends a message over TCP and UDP from the task's namespace. Returns whether TCP has
    /// connected.
    fn send(&self, to: &str, message: &[u8]) -> Result<bool> {
        let to: SocketAddr = to.parse()?;
        self.host.inside().in_network_of(self.container["State"]["Pid"].as_u64().context("no PID")?, || {
            let udp = UdpSocket::bind(if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
            udp.set_broadcast(true)?;
            udp.send_to(message, to).ok();
            let framed = [&u16::try_from(message.len())?.to_be_bytes(), message].concat();
            Ok(TcpStream::connect_timeout(&to, TIMEOUT).and_then(|mut it| it.write_all(&framed)).is_ok())
        })
    }

    fn connects(&self, to: &str) -> Result<bool> {
        self.send(to, b"x")
    }

    /// Asks the task's resolver for an external name until `server` has the query over TCP and UDP.
    fn resolve_through(&self, server: &Listener) -> Result<()> {
        let mut seen = [false; 2];
        eventually("the queries", || {
            self.send("127.0.0.11:53", b"\0\x01\x01\0\0\x01\0\0\0\0\0\0\x07example\x03com\0\0\x01\0\x01")?;
            let [tcp, udp] = server.arrivals();
            seen = [seen[0] || tcp, seen[1] || udp];
            wait::seen(seen == [true; 2], || format!("TCP and UDP: {seen:?}"))
        })
    }
}

fn create(cluster: &Cluster<'_>, name: &str, flags: &str) -> Result<()> {
    let common = "service create --detach --init --no-resolve-image --stop-grace-period 1s";
    let line = format!("{common} --constraint node.hostname==h{WORKER} --name {name} {flags} httpd -f");
    docker(cluster, 1, &line).map(drop)
}

fn confinement(lab: &mut Lab, peer: Peer) -> Result<()> {
    // With IPv6 in the gateway bridge, the engine changes settings that a reset does not restore.
    lab.discard_after_use();
    let bridge = "network create --ipv6 --subnet 192.168.98.0/24 --subnet fd78::/64 docker_gwbridge";
    ensure!(lab.docker(WORKER, &words(bridge))?.ok(), "failed to create the gateway bridge");
    let cluster = networks::form(lab, peer, 1, 1)?;
    let route = "ip route add fd78::/64 via fd77::2";
    for (host, script) in [
        (1, route),
        (OUTSIDE, route),
        (OUTSIDE, "ip addr add 169.254.169.254 dev eth0; ip addr add fd00:ec2::254 dev eth0 nodad"),
        (WORKER, "ip route add 169.254.169.254 via 10.77.0.3; ip route add fd00:ec2::254 via fd77::3"),
    ] {
        cluster.lab.host(host).inside().script(script)?;
    }
    cluster.shoal(1, &words("tenant create shop --stack shop --allow port:8080"))?;
    docker(&cluster, 1, "network create --driver overlay --label com.docker.stack.namespace=shop shop_net")?;
    docker(&cluster, 1, "network create --driver overlay blog_net")?;
    let source = cluster.lab.docker(WORKER, &words("create busybox true"))?.text();
    let label = "LABEL traefik.enable=true com.docker.compose.project=blog maintainer=shop";
    cluster.lab.docker(WORKER, &["commit", "--change", label, source.trim(), "labeled:1"])?;

    let shop = "--network shop_net --dns 127.0.0.2 --dns 10.77.0.1 --dns 10.77.0.3";
    create(
        &cluster,
        "shop_web",
        &format!("{shop} --publish 8080:80 --mount src=shop_data,dst=/data labeled:1"),
    )?;
    create(
        &cluster,
        "shop_peer",
        "--network shop_net --dns 169.254.169.254 --dns 10.77.0.2 --dns 10.77.0.3 busybox",
    )?;
    let blog = "--network blog_net --dns 10.77.0.1 --publish mode=host,published=8081,target=80 busybox";
    let admin = Task::create(&cluster, "blog_web", blog)?;
    let (web, sibling) = (Task::find(&cluster, "shop_web")?, Task::find(&cluster, "shop_peer")?);

    check_container(&web)?;
    check_reach(&cluster, &web, &admin)?;
    check_dns(&cluster, [&web, &sibling], &admin)?;
    check_grants(&cluster)?;
    check_changes(cluster)
}

fn check_container(task: &Task<'_>) -> Result<()> {
    let (host, labels) = (&task.container["HostConfig"], &task.container["Config"]["Labels"]);
    ensure!(host["Memory"].as_u64() > Some(0) && host["PidsLimit"].as_u64() > Some(0), "no limits: {host}");
    ensure!(
        host["LogConfig"]["Config"] == json!({"max-size": "10m", "max-file": "3"}),
        "no log limit: {host}"
    );
    let status =
        task.host.inside().script(&format!("grep CapBnd /proc/{}/status", task.container["State"]["Pid"]))?;
    // The engine's defaults, without bits 13 (NET_RAW) and 27 (MKNOD).
    ensure_contains(&status, "00000000a00405fb")?;
    let values = ["traefik.enable", "com.docker.compose.project", "maintainer"].map(|key| &labels[key]);
    ensure!(values == ["", "", "shop"], "expected only the tools' labels to be empty: {labels}");
    let volume = task.host.engine().get("/volumes/shop_data")?;
    ensure!(volume["Labels"]["com.docker.stack.namespace"] == "shop", "the volume has no stack: {volume}");
    Ok(())
}

fn check_reach(cluster: &Cluster<'_>, tenant: &Task<'_>, admin: &Task<'_>) -> Result<()> {
    for (destinations, is_open) in [(&CLOSED[..], false), (&OPEN[..], true)] {
        for (host, address) in destinations {
            let (listener, to) =
                (Listener::start(cluster.lab.host(*host), "[::]:8078")?, format!("{address}:8078"));
            let expected = [!address.ends_with(".255"), true];
            let reaches = |task: &Task<'_>| {
                task.connects(&to)?;
                std::thread::sleep(Duration::from_millis(20));
                let arrivals = listener.arrivals();
                wait::seen(arrivals == expected, || format!("TCP and UDP: {arrivals:?}"))
            };
            if !is_open {
                tenant.connects(&to)?;
                std::thread::sleep(Duration::from_millis(20));
                ensure!(listener.arrivals() == [false; 2], "the tenant's task has reached {to}");
            }
            wait::until(&to, PROPAGATION_TIMEOUT, POLL, || reaches(if is_open { tenant } else { admin }))?;
        }
    }
    let address = |service| -> Result<String> {
        let task = cluster.running_tasks(service)?.pop().context("no running task")?;
        Ok(format!("{}:80", bare(&task["NetworksAttachments"][0]["Addresses"][0])?))
    };
    let sibling = eventually("the sibling's address", || address("shop_peer"))?;
    for to in [
        &sibling,
        "10.77.0.1:8080",
        "10.77.0.2:8080",
        "[fd77::1]:8080",
        "10.77.0.2:8081",
        "192.168.98.1:8081",
    ] {
        eventually(to, || wait::seen(tenant.connects(to)?, || "no connection".into()))?;
    }
    // The task responds to a node, and a host-mode port opens nothing on other hosts.
    eventually("a response to the manager", || cluster.lab.host(1).http("10.77.0.2:8080", "/"))?;
    let _program = Listener::start(cluster.lab.host(1), "[::]:8081")?;
    let bridged = docker(cluster, WORKER, "run --detach busybox httpd -f")?;
    let bridged = tenant.host.engine().get(&format!("/containers/{}/json", bridged.trim()))?;
    let bridged =
        bridged["NetworkSettings"]["Networks"]["bridge"]["IPAddress"].as_str().context("no address")?;
    let others = [bridged, &cluster.virtual_address("blog_web")?].map(|address| format!("{address}:80"));
    for to in [&others[0], &others[1], &address("blog_web")?, "10.77.0.1:8081", "10.77.0.1:9323"] {
        ensure!(!tenant.connects(to)?, "the tenant's task has reached {to}");
    }

    // This gateway bridge lets its containers reach each other.
    let gateway = tenant.host.engine().get("/networks/docker_gwbridge")?;
    let endpoint = &gateway["Containers"][admin.container["Id"].as_str().context("no container ID")?];
    for to in [
        format!("{}:80", bare(&endpoint["IPv4Address"])?),
        format!("[{}]:80", bare(&endpoint["IPv6Address"])?),
    ] {
        ensure!(admin.connects(&to)?, "nothing listens at {to}");
        ensure!(!tenant.connects(&to)?, "the tenant's task has reached {to}");
    }
    Ok(())
}

/// The engine tries a task's servers in order, and the external one is the last.
fn check_dns(cluster: &Cluster<'_>, tenants: [&Task<'_>; 2], admin: &Task<'_>) -> Result<()> {
    let server = |host, address| Listener::start(cluster.lab.host(host), &format!("{address}:53"));
    let (manager, external) = (server(1, "10.77.0.1")?, server(OUTSIDE, "10.77.0.3")?);
    let closed = [server(WORKER, "0.0.0.0")?, server(OUTSIDE, "169.254.169.254")?];
    tenants.iter().try_for_each(|task| task.resolve_through(&external))?;
    for server in closed.iter().chain([&manager]) {
        ensure!(server.arrivals() == [false; 2], "a query has reached {}", server.1.local_addr()?);
    }
    admin.resolve_through(&manager)
}

fn check_grants(cluster: &Cluster<'_>) -> Result<()> {
    cluster.lab.docker(WORKER, &words("volume create shop_old"))?;
    create(
        cluster,
        "shop_old",
        "--network shop_net --restart-delay 200ms --mount src=shop_old,dst=/old busybox",
    )?;
    let remedy = "shoal tenant update shop --allow volume:shop_old";
    eventually("the rejection", || ensure_contains(&cluster.why("shop_old"), remedy))?;
    cluster.shoal(1, &words("tenant update shop --allow volume:shop_old"))?;
    let task = Task::find(cluster, "shop_old")?;
    let _programs = ["[::]:8078", "[::]:8079"].map(|at| Listener::start(cluster.lab.host(1), at));
    for (option, is_open) in [("--allow", true), ("--revoke", false)] {
        cluster.shoal(1, &["tenant", "update", "shop", option, "outbound:10.77.0.1@8078"])?;
        eventually("the change in the running task", || {
            ensure!(task.connects("10.77.0.1:8078")? == is_open, "{option} has no effect");
            Ok(())
        })?;
        ensure!(!task.connects("10.77.0.1:8079")?, "the outbound grant has opened another port");
    }
    Ok(())
}

/// The rules outlive the proxy, and its successor closes a node that joins.
fn check_changes(mut cluster: Cluster<'_>) -> Result<()> {
    let _programs = [1, OUTSIDE].map(|host| Listener::start(cluster.lab.host(host), "[::]:8079"));
    let connects = |cluster: &Cluster<'_>, to| Task::find(cluster, "shop_old")?.connects(to);
    cluster.kill(WORKER)?;
    cluster.lab.host(WORKER).kill_proxies()?;
    cluster.restart(WORKER)?;
    ensure!(!connects(&cluster, "10.77.0.1:8079")?, "the manager is open after a restart");
    ensure!(connects(&cluster, "10.77.0.3:8079")?, "an external address is closed after a restart");
    cluster.start(OUTSIDE)?;
    cluster.join(OUTSIDE, Role::Worker, 1)?;
    for to in ["10.77.0.3:8079", "[fd77::3]:8079"] {
        wait::until(to, PROPAGATION_TIMEOUT, POLL, || {
            wait::seen(!connects(&cluster, to)?, || "open".into())
        })?;
    }
    Ok(())
}
