//! Connections that never reconnect, during restarts of the daemon, interruptions and updates.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::{Host, Lab, address, binary};
use shoal_tests::runner::Scenario;
use shoal_tests::web;

use super::host_networks::{docker, words};
use super::{START_MAX, ensure_contains, eventually, networks, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("connections_survive_daemon_restarts_and_upgrades", restarts),
    ours("connections_survive_long_interruptions", interruptions).light().long(),
    ours("single_replica_says_goodbye_and_new_clients_wait", single_replica).light(),
    ours("tasks_of_hung_engine_leave_the_routes", hung_engine).light().long(),
];

/// The node that only forwards, the node of the servers, and a host outside the cluster.
const ENTRY: usize = 1;
const SERVER: usize = 2;
const CLIENT: usize = 3;

/// A way to a server.
struct Route {
    host: usize,
    /// A process in the client's container, unless the client runs on the host.
    container: Option<u64>,
    to: SocketAddr,
}

impl Route {
    fn open<T: Send>(&self, lab: &Lab, open: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        let host = lab.host(self.host).inside();
        match self.container {
            Some(pid) => host.in_network_of(pid, open),
            None => host.in_network(open),
        }
    }

    fn connect(&self, lab: &Lab) -> Result<Stream> {
        let stream = self.open(lab, || Ok(TcpStream::connect_timeout(&self.to, START_MAX)?))?;
        stream.set_read_timeout(Some(START_MAX))?;
        Ok(Stream(BufReader::new(stream)))
    }
}

/// Returns the routes to a service: its port on both nodes, from another host and from a node, and its
/// virtual IP from the task of `asks`.
fn routes(cluster: &Cluster<'_>, service: &str, port: u16) -> Result<Vec<Route>> {
    let container = networks::container(cluster, ENTRY, "asks")?;
    let inspected = cluster.lab.host(ENTRY).engine().get(&format!("/containers/{container}/json"))?;
    let pid = inspected["State"]["Pid"].as_u64().context("the container has no process")?;
    let route = |host, container, to: String, port| {
        anyhow::Ok(Route { host, container, to: SocketAddr::new(to.parse()?, port) })
    };
    Ok(vec![
        route(CLIENT, None, address(ENTRY), port)?,
        route(CLIENT, None, address(SERVER), port)?,
        route(ENTRY, None, "127.0.0.1".to_owned(), port)?,
        route(ENTRY, Some(pid), cluster.virtual_address(service)?, 80)?,
    ])
}

struct Stream(BufReader<TcpStream>);

impl Stream {
    fn send(&mut self, text: &str) -> Result<()> {
        Ok(self.0.get_mut().write_all(text.as_bytes())?)
    }

    fn line(&mut self) -> Result<String> {
        let mut line = String::new();
        ensure!(self.0.read_line(&mut line)? > 0, "the connection was closed");
        Ok(line.trim().to_owned())
    }

    /// Reads an HTTP response up to its body, and returns the status line.
    fn head(&mut self) -> Result<String> {
        let status = self.line()?;
        while !self.line()?.is_empty() {}
        Ok(status)
    }
}

enum Session {
    Opaque(Stream),
    KeepAlive(Stream),
    Datagrams(UdpSocket),
}

impl Session {
    fn send(&mut self, text: &str) -> Result<()> {
        match self {
            Self::Opaque(stream) => stream.send(&format!("{text}\n")),
            Self::KeepAlive(stream) => stream.send("GET / HTTP/1.1\r\nHost: lab\r\n\r\n"),
            // Datagrams may be lost during an outage, so `receive` sends them.
            Self::Datagrams(_) => Ok(()),
        }
    }

    /// Returns the client's address as the server sees it, if the response includes it.
    fn receive(&mut self, text: &str) -> Result<String> {
        match self {
            Self::Opaque(stream) => {
                let line = stream.line()?;
                ensure!(line == text, "expected {text:?}, got {line:?}");
                Ok(String::new())
            }
            Self::KeepAlive(stream) => ensure_contains(&stream.head()?, " 200 ").and_then(|()| stream.line()),
            Self::Datagrams(socket) => eventually("a reply", || {
                let mut buffer = [0; 512];
                socket.send(text.as_bytes())?;
                loop {
                    let count = socket.recv(&mut buffer)?;
                    if let Some(seen) = buffer[..count].strip_suffix(text.as_bytes()) {
                        return Ok(String::from_utf8_lossy(seen).into_owned());
                    }
                }
            }),
        }
    }
}

/// Sessions, each with its name and the result of its first exchange.
#[derive(Default)]
struct Sessions(Vec<(String, Session, String)>);

impl Sessions {
    fn add(&mut self, kind: &str, route: &Route, mut session: Session) -> Result<()> {
        let name = format!("{kind} from h{} to {}", route.host, route.to);
        let seen = session.send("first").and_then(|()| session.receive("first"));
        let seen = seen.with_context(|| format!("failed to open {name}"))?;
        self.0.push((name, session, seen));
        Ok(())
    }

    fn tcp(cluster: &Cluster<'_>) -> Result<Self> {
        let mut sessions = Self::default();
        for route in routes(cluster, "tcp", 8080)? {
            eventually("the route", || {
                let mut stream = route.connect(cluster.lab)?;
                stream.send("raw session echo\n")?;
                sessions.add("opaque TCP", &route, Session::Opaque(stream))
            })?;
            sessions.add("HTTP keep-alive", &route, Session::KeepAlive(route.connect(cluster.lab)?))?;
        }
        Ok(sessions)
    }

    fn all(cluster: &Cluster<'_>) -> Result<Self> {
        let mut sessions = Self::tcp(cluster)?;
        for route in routes(cluster, "udp", 8081)? {
            let socket = route.open(cluster.lab, || Ok(UdpSocket::bind("0.0.0.0:0")?))?;
            socket.connect(route.to)?;
            socket.set_read_timeout(Some(Duration::from_millis(200)))?;
            sessions.add("UDP", &route, Session::Datagrams(socket))?;
        }
        Ok(sessions)
    }

    /// Sends data during an outage, which `end` ends. Then checks the responses, and one more exchange.
    fn survive(&mut self, event: &str, end: impl FnOnce() -> Result<()>) -> Result<()> {
        let (during, after) = (format!("during {event}"), format!("after {event}"));
        for (name, session, _) in &mut self.0 {
            session.send(&during).with_context(|| format!("{name} broke {during}"))?;
        }
        end()?;
        let started = Instant::now();
        for (name, session, first) in &mut self.0 {
            let seen = session.receive(&during).with_context(|| format!("{name} broke {during}"))?;
            let again = session.send(&after).and_then(|()| session.receive(&after));
            let again = again.with_context(|| format!("{name} broke {after}"))?;
            ensure!(seen == *first && again == *first, "{name} was {first:?}, and is {again:?} {after}");
        }
        println!("all sessions responded {:?} {after}", started.elapsed());
        Ok(())
    }
}

/// Forms a cluster with the network `back`, and a task in it from which clients connect.
fn form(lab: &mut Lab, peer: Peer) -> Result<Cluster<'_>> {
    let cluster = networks::form(lab, peer, 1, 1)?;
    docker(&cluster, 1, "network create --driver overlay back")?;
    let flags = "--network back --label shoal.failure.delay=10m --constraint node.role==manager";
    networks::create(&cluster, "asks", 1, &words(flags))?;
    Ok(cluster)
}

fn create_servers(cluster: &Cluster<'_>) -> Result<()> {
    let flags = "--network back --label shoal.failure.delay=10m --constraint node.hostname==h2 --publish";
    web::create_of(cluster, "udp", 1, &words(&format!("{flags} 8081:80/udp")), "echo")?;
    networks::create(cluster, "tcp", 1, &words(&format!("{flags} 8080:80")))?;
    cluster.await_tasks("udp", 1)
}

fn restarts(lab: &mut Lab, peer: Peer) -> Result<()> {
    // Flushing the rules also removes those of the engine.
    lab.discard_after_use();
    let mut cluster = form(lab, peer)?;
    create_servers(&cluster)?;
    let (original, copy) = (binary("node")?, cluster.lab.dir().join("upgraded-node"));
    cluster.lab.host(1).inside().script(&format!("cp {} {}", original.display(), copy.display()))?;

    // An idle UDP flow would keep a retired proxy for minutes.
    let mut sessions = Sessions::tcp(&cluster)?;
    let mut retired = Vec::new();
    for number in [ENTRY, SERVER] {
        let host = cluster.lab.host_mut(number);
        let old = host.proxies()?.pop().context("the host has no proxy")?;
        host.use_node(Some(copy.clone()));
        host.stop_node_with("TERM")?;
        sessions.survive(&format!("an upgrade of h{number}"), || host.start_node(&[]).map(drop))?;
        await_proxies(host, |all| all.len() == 2 && all.contains(&old))?;
        retired.push((number, old));
    }
    sessions.survive("the retirement of both proxies", || Ok(()))?;
    drop(sessions);
    for (number, old) in retired {
        await_proxies(cluster.lab.host(number), |all| all.len() == 1 && !all.contains(&old))?;
    }

    let mut sessions = Sessions::all(&cluster)?;
    for number in [ENTRY, SERVER] {
        let host = cluster.lab.host_mut(number);
        let before = host.proxies()?;
        host.stop_node_with("TERM")?;
        sessions.survive(&format!("a restart of h{number}"), || host.start_node(&[]).map(drop))?;
        cluster.kill(number)?;
        sessions.survive(&format!("a crash of h{number}"), || cluster.restart(number))?;
        let host = cluster.lab.host_mut(number);
        ensure!(host.proxies()? == before, "a restart of the same program replaced the proxy of h{number}");
        host.use_node(None);
        host.stop_node_with("TERM")?;
        sessions.survive(&format!("a second upgrade of h{number}"), || host.start_node(&[]).map(drop))?;
        await_proxies(host, |all| all.len() == 2)?;
        let saved = host.dir().join("saved.nft").display().to_string();
        host.inside()
            .script(&format!(
                "{{ echo flush ruleset; nft list tables | grep shoal | xargs -L1 nft list; }} >{saved}
             unshare --net nft -f {saved} && nft --check -f {saved}"
            ))
            .context("a saved ruleset does not load at boot or on a reload")?;
        host.inside().run(&["nft", "flush", "ruleset"])?;
        sessions.survive(&format!("a firewall reload on h{number}"), || Ok(()))?;
    }
    Sessions::all(&cluster).context("new clients fail after the restarts")?;

    for number in [ENTRY, SERVER] {
        cluster.lab.host(number).kill_sandboxed_proxies()?;
    }
    Sessions::all(&cluster).map(drop).context("new clients fail after a crash of the proxies")
}

fn await_proxies(host: &Host, is_expected: impl Fn(&[u32]) -> bool) -> Result<()> {
    eventually(&format!("the proxies of h{} to change", host.number()), || {
        let all = host.proxies()?;
        ensure!(is_expected(&all), "process IDs {all:?}");
        Ok(())
    })
}

/// Covers interruptions that exceed the cluster's timeouts, but not those of TCP.
fn interruptions(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = form(lab, peer)?;
    create_servers(&cluster)?;
    let mut sessions = Sessions::all(&cluster)?;
    sessions.survive("a promotion", || docker(&cluster, 1, "node promote h2").map(drop))?;
    eventually("the demotion", || docker(&cluster, 1, "node demote h2"))?;
    sessions.survive("a demotion", || Ok(()))?;
    sessions.survive("a CA rotation", || docker(&cluster, 1, "swarm ca --rotate --quiet").map(drop))?;
    for seconds in [2, 8, 20] {
        cluster.lab.block(ENTRY, SERVER)?;
        sessions.survive(&format!("a partition of {seconds} s"), || {
            thread::sleep(Duration::from_secs(seconds));
            cluster.lab.heal_all()
        })?;
    }
    for number in [ENTRY, SERVER] {
        cluster.kill(number)?;
        sessions.survive(&format!("30 s without the daemon of h{number}"), || {
            thread::sleep(Duration::from_secs(30));
            cluster.restart(number)
        })?;
    }
    Ok(())
}

/// Updates a server with default settings. It keeps its connections until it gets its stop signal.
fn single_replica(lab: &mut Lab, peer: Peer) -> Result<()> {
    const SESSION: &str = r#"SESSION=while read -r line && [ ${#line} -gt 1 ]; do :; done
        touch /tmp/open.$$
        printf 'HTTP/1.1 101 OK\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\r\n'; hostname
        until [ -e /tmp/end ]; do sleep 0.2; done; echo goodbye; rm /tmp/open.$$"#;
    const SERVE: &str = r#"stop() { touch /tmp/end; while sleep 1; ls /tmp/open.*; do :; done; exit; }
        trap stop TERM; nc -ll -p 80 -e sh -c "$SESSION" & wait"#;
    const REQUESTS: [&str; 2] =
        ["GET / HTTP/1.1\r\nHost: lab\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\r\n", "\0opaque\n\n"];
    /// Below the 60 s for which requests are drained if other tasks serve.
    const GOODBYE_TIMEOUT: Duration = Duration::from_secs(45);

    let cluster = form(lab, peer)?;
    let create = "service create --detach --no-resolve-image --name chat --network back --publish 8080:80 \
                  --constraint node.hostname==h2 --env";
    cluster.docker(1, &[&words(create)[..], &[SESSION, "busybox:latest", "sh", "-c", SERVE]].concat())?;
    cluster.await_tasks("chat", 1)?;
    let greet = |route: &Route, request: &str| {
        let mut stream = route.connect(cluster.lab)?;
        stream.send(request)?;
        ensure_contains(&stream.head()?, " 101 ")?;
        anyhow::Ok((stream.line()?, stream))
    };
    let (routes, mut open) = (routes(&cluster, "chat", 8080)?, Vec::new());
    for route in &routes {
        for request in REQUESTS {
            open.push((route, eventually("a greeting", || greet(route, request))?));
        }
    }
    let started = Instant::now();
    docker(&cluster, 1, "service update --detach --no-resolve-image --force chat")?;
    for (route, (_, stream)) in &mut open {
        stream.0.get_ref().set_read_timeout(Some(GOODBYE_TIMEOUT))?;
        let farewell = stream.line().and_then(|line| ensure_contains(&line, "goodbye"));
        farewell.with_context(|| format!("the client of {} got no goodbye", route.to))?;
    }
    // The old task is still stopping, so each of these clients arrives while there is no task.
    thread::scope(|scope| {
        let greet = &greet;
        let clients: Vec<_> = open
            .iter()
            .map(|(route, (old, _))| {
                scope.spawn(move || {
                    let (new, _) = greet(route, REQUESTS[0])
                        .with_context(|| format!("a new client of {} did not wait", route.to))?;
                    ensure!(new != *old, "a new client of {} reached the stopping task", route.to);
                    Ok(())
                })
            })
            .collect();
        clients.into_iter().try_for_each(|client| client.join().ok().context("a client panicked")?)
    })?;
    println!("the update took {:?}", started.elapsed());
    Ok(())
}

fn hung_engine(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    let flags = "--publish 8080:80 --replicas-max-per-node 1 --hostname {{.Node.Hostname}}";
    networks::create(&cluster, "web", 2, &words(flags))?;
    let await_use = |is_used: bool| {
        eventually(&format!("the use of the task on h2 to be {is_used}"), || {
            let mut servers = String::new();
            for host in [1, 2] {
                let stats = web::load(&cluster, CLIENT, &web::at(host, 8080), &["requests=20", "each"])?;
                ensure!(web::lost(&stats) == 0, "requests through h{host} were lost: {stats}");
                servers += &stats["servers"].to_string();
            }
            ensure!(servers.contains("h2 ") == is_used, "{servers}");
            Ok(())
        })
    };
    await_use(true)?;
    cluster.lab.host(2).hang_engine(true)?;
    let rerouted = await_use(false);
    cluster.lab.host(2).hang_engine(false)?;
    rerouted?;
    await_use(true)
}
