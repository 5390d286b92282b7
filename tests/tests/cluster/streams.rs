//! Checks that the proxy is transparent to both ends of a TCP connection, whether the task is on
//! the ingress node or another one.

use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::{Lab, address};
use shoal_tests::runner::Scenario;
use shoal_tests::web::{self, await_response, load, lost};
use shoal_tests::{pattern, wait};

use super::mesh::port;
use super::networks::{container, create, servers};
use super::{START_MAX, STOP_MAX, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("proxy_forwards_half_close_and_reset", half_close_and_reset),
    ours("published_port_avoids_and_reports_a_hung_task", hung_task),
    ours("slow_readers_block_no_other_clients_and_lose_no_data", slow_readers).long(),
    ours("idle_connections_stay_usable", idle_connections).light().long(),
];

const POLL: Duration = Duration::from_millis(100);
/// The client's host, which is not in the cluster.
const CLIENT: usize = 3;
/// Hosts through which the client reaches the task on h2: h2 itself and another node.
const INGRESS_HOSTS: [(&str, usize); 2] = [("local", 2), ("remote", 1)];
const PORT: u16 = 8080;

/// Forms a cluster with one task on h2, published on h1 and h2.
fn form(lab: &mut Lab, peer: Peer) -> Result<Cluster<'_>> {
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    let flags = ["--publish", "8080:80", "--constraint", "node.hostname==h2"];
    web::create(&cluster, "web", 1, &flags)?;
    cluster.await_running("web", 1, &[], START_MAX)?;
    for (_, host) in INGRESS_HOSTS {
        await_response(&cluster, CLIENT, host, PORT)?;
    }
    Ok(cluster)
}

/// The hung task runs on another node than the one that its clients use.
fn hung_task(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    create(&cluster, "web", 2, &["--publish", "8080:80", "--replicas-max-per-node", "1"])?;
    let url = web::at(1, PORT);
    let await_servers = |count| {
        wait::until(&format!("responses from {count} tasks"), START_MAX, POLL, || {
            let stats = load(&cluster, CLIENT, &url, &["requests=4", "each"])?;
            wait::seen(lost(&stats) == 0 && servers(&stats) == count, || stats.to_string())
        })
    };
    await_servers(2)?;

    let task = container(&cluster, 2, "web")?;
    let signal = |name| cluster.lab.docker(2, &["exec", &task, "kill", name, "-1"]);
    signal("-STOP")?;

    let mut clients = [connect(&cluster, 1, PORT)?, connect(&cluster, 1, PORT)?];
    clients.iter_mut().try_for_each(|client| client.write_all(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n"))?;
    wait::until("a report of the hung task", START_MAX, 5 * POLL, || {
        let top = cluster.shoal(1, &["top", "--once"])?;
        wait::seen(top.contains("its task on h2 does not respond on port 80"), || top)
    })?;

    let stats = load(&cluster, CLIENT, &url, &["requests=20", "each"])?;
    ensure!(lost(&stats) == 0, "the hung task still gets clients: {stats}");

    signal("-CONT")?;
    await_servers(2).map(drop)
}

/// Connects from the client host to a published port on `host`.
pub(super) fn connect(cluster: &Cluster<'_>, host: usize, port: u16) -> Result<TcpStream> {
    let at = format!("{}:{port}", address(host)).parse()?;
    let stream = cluster
        .lab
        .host(CLIENT)
        .inside()
        .in_network(|| Ok(TcpStream::connect_timeout(&at, STOP_MAX)?))
        .with_context(|| format!("failed to connect to {at}"))?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(START_MAX))?;
    stream.set_write_timeout(Some(START_MAX))?;
    Ok(stream)
}

/// Opens a connection and sends a raw command (see `traffic`'s `raw.rs`) to the task.
fn raw(cluster: &Cluster<'_>, host: usize, command: &str) -> Result<TcpStream> {
    let mut stream = connect(cluster, host, PORT)?;
    stream.write_all(format!("raw {command}\n").as_bytes())?;
    Ok(stream)
}

/// Sends a line and checks that it is echoed back.
pub(super) fn echoes(mut stream: &TcpStream, line: &str) -> std::io::Result<()> {
    stream.write_all(format!("{line}\n").as_bytes())?;
    let mut reply = String::new();
    BufReader::new(stream).read_line(&mut reply)?;
    let whole = reply.strip_suffix('\n') == Some(line);
    if whole { Ok(()) } else { Err(std::io::Error::other(format!("sent {line:?} but received {reply:?}"))) }
}

pub(super) fn reset_connection(stream: TcpStream) -> Result<()> {
    Ok(socket2::SockRef::from(&stream).set_linger(Some(Duration::ZERO))?)
}

/// Fetches the task's report on the connection with `key`.
fn report(cluster: &Cluster<'_>, host: usize, key: &str) -> Result<String> {
    let url = format!("http://{}:{PORT}/told/{key}", address(host));
    let stats = load(cluster, CLIENT, &url, &["requests=1", "each"])?;
    ensure!(lost(&stats) == 0, "the request for the task's report failed: {stats}");
    let text = stats["servers"].as_object().and_then(|servers| servers.keys().next());
    text.cloned().with_context(|| format!("the task returned no report on the connection: {stats}"))
}

fn await_report(cluster: &Cluster<'_>, host: usize, key: &str, expected: &str) -> Result<()> {
    wait::until(&format!("the task to report {expected:?} for connection {key}"), STOP_MAX, POLL, || {
        let text = report(cluster, host, key)?;
        wait::seen(text.contains(expected), || text)
    })
    .map(drop)
}

/// Returns the number of open client connections to the published port of `web` on a node.
fn open(cluster: &Cluster<'_>, host: usize) -> Result<u64> {
    let found = port(cluster, host, "web")?;
    found["OpenConnections"].as_u64().with_context(|| format!("missing OpenConnections in {found}"))
}

fn await_none_open(cluster: &Cluster<'_>) -> Result<()> {
    for (route, host) in INGRESS_HOSTS {
        wait::until(&format!("no open connection on h{host}"), STOP_MAX, POLL, || {
            let open = open(cluster, host)?;
            wait::seen(open == 0, || format!("{route}: {open} connections are open"))
        })?;
    }
    Ok(())
}

fn half_close_and_reset(lab: &mut Lab, peer: Peer) -> Result<()> {
    const SOME: u64 = 3 << 20;
    let cluster = form(lab, peer)?;
    for (route, host) in INGRESS_HOSTS {
        // The client half-closes and still receives the response.
        let mut stream = raw(&cluster, host, "there gather")?;
        pattern::write(&mut stream, SOME, |_| {})?;
        stream.shutdown(Shutdown::Write)?;
        let mut text = String::new();
        stream
            .read_to_string(&mut text)
            .with_context(|| format!("{route}: failed to read the reply after the client's half-close"))?;
        ensure!(text == format!("got {SOME}"), "{route}: unexpected reply from the task: {text}");

        // The task half-closes and still receives data.
        let mut stream = raw(&cluster, host, &format!("{route} give {SOME}"))?;
        let got = pattern::check(&mut stream).with_context(|| {
            format!("{route}: failed to read and verify the task's data up to its half-close")
        })?;
        ensure!(got == SOME, "{route}: expected {SOME} bytes, received {got}");
        std::thread::sleep(Duration::from_millis(300));
        pattern::write(&mut stream, SOME, |_| {})?;
        drop(stream);
        await_report(&cluster, host, route, &format!("got {SOME}"))?;

        // The client resets the connection.
        let key = format!("{route}-reset");
        let stream = raw(&cluster, host, &format!("{key} echo"))?;
        echoes(&stream, "here")?;
        reset_connection(stream)?;
        await_report(&cluster, host, &key, "failed: Connection reset")?;

        // The client resets the connection while the task is not reading.
        let key = format!("{route}-deaf");
        let mut stream = raw(&cluster, host, &format!("{key} deaf"))?;
        stream.set_write_timeout(Some(Duration::from_millis(500)))?;
        while stream.write_all(&[0; 64 << 10]).is_ok() {}
        reset_connection(stream)?;
        await_report(&cluster, host, &key, "failed: Connection reset")?;

        // The task resets the connection, immediately and after a delay.
        for word in ["break", "late"] {
            let mut stream = raw(&cluster, host, &format!("{route}-{word} {word}"))?;
            let broken = stream.read(&mut [0; 16]).map_err(|error| error.kind());
            ensure!(
                broken == Err(ErrorKind::ConnectionReset),
                "{route}, {word}: expected a connection reset, got {broken:?}"
            );
        }
    }
    await_none_open(&cluster)
}

/// A reader that reads small chunks with a pause before each.
struct Slow<'a>(&'a TcpStream);

impl Read for Slow<'_> {
    fn read(&mut self, into: &mut [u8]) -> std::io::Result<usize> {
        std::thread::sleep(Duration::from_micros(300));
        let most = into.len().min(32 << 10);
        self.0.read(&mut into[..most])
    }
}

/// Waits until backpressure stalls the task's writes. Returns the number of bytes that it has sent.
fn await_stall(cluster: &Cluster<'_>, host: usize, key: &str) -> Result<u64> {
    let mut last = String::new();
    let (text, _) = wait::until(
        &format!("the task's writes on connection {key} to stall"),
        START_MAX,
        POLL * 10,
        || {
            let text = report(cluster, host, key)?;
            let is_stalled = text == last && text.starts_with("sent ");
            last.clone_from(&text);
            wait::seen(is_stalled, || text.clone())?;
            Ok(text)
        },
    )?;
    text.trim_start_matches("sent ").parse().with_context(|| format!("unexpected report for {key}: {text}"))
}

/// Returns an upper bound on the bytes in the socket buffers of three TCP connections. The largest
/// receive buffer is 6 MiB or 32 MiB, depending on the kernel.
fn buffered_max() -> Result<u64> {
    let largest = |name: &str| -> Result<u64> {
        let sizes = std::fs::read_to_string(format!("/proc/sys/net/ipv4/{name}"))?;
        Ok(sizes.split_whitespace().last().unwrap_or_default().parse()?)
    };
    Ok(3 * (largest("tcp_rmem")? + largest("tcp_wmem")?) + (10 << 20))
}

fn slow_readers(lab: &mut Lab, peer: Peer) -> Result<()> {
    const GROWTH_MAX: u64 = 64 << 20;
    let buffered_max = buffered_max()?;
    let size = buffered_max + (24 << 20);
    let cluster = form(lab, peer)?;
    for (route, host) in INGRESS_HOSTS {
        let memory = || -> Result<[u64; 2]> {
            Ok([cluster.lab.host(1).node_memory()?, cluster.lab.host(2).node_memory()?])
        };
        let before = memory()?;
        let keys: Vec<String> = (0..6).map(|number| format!("{route}-{number}")).collect();
        let open = |key: &String| raw(&cluster, host, &format!("{key} give {size}"));
        let mut streams = keys.iter().map(open).collect::<Result<Vec<_>>>()?;
        // None of these clients reads. The task's writes must block without affecting other
        // clients.
        for key in &keys {
            let sent = await_stall(&cluster, host, key)?;
            println!("{route}, {key}: {sent} of {size} bytes are in flight");
            ensure!(sent < buffered_max, "{route}: {sent} bytes are buffered for a stalled reader");
        }
        let stats = load(&cluster, CLIENT, &web::at(host, PORT), &["requests=100", "clients=4"])?;
        ensure!(lost(&stats) == 0, "{route}: requests were lost while other readers were stalled: {stats}");
        for (host, (before, now)) in (1..).zip(before.into_iter().zip(memory()?)) {
            let grown = now.saturating_sub(before);
            println!("{route}: h{host} grew by {} KiB", grown >> 10);
            ensure!(
                grown < GROWTH_MAX,
                "{route}: h{host} buffers unread data: its memory grew by {grown} bytes"
            );
        }
        // A reset unblocks the task. The remaining clients eventually receive all data.
        reset_connection(streams.remove(0))?;
        await_report(&cluster, host, &keys[0], "failed: ")?;
        let reading = streams.into_iter().map(|stream| {
            std::thread::spawn(move || -> Result<u64> {
                let got = pattern::check(&mut Slow(&stream))?;
                stream.shutdown(Shutdown::Write)?;
                Ok(got)
            })
        });
        for reader in reading.collect::<Vec<_>>() {
            let got = reader.join().ok().context("a reader panicked")??;
            ensure!(got == size, "{route}: expected {size} bytes, received {got}");
        }
    }
    await_none_open(&cluster)
}

fn idle_connections(lab: &mut Lab, peer: Peer) -> Result<()> {
    const COUNT: usize = 500;
    let cluster = form(lab, peer)?;
    for (route, host) in INGRESS_HOSTS {
        let streams = (0..COUNT)
            .map(|number| raw(&cluster, host, &format!("{route}-{number} echo")))
            .collect::<Result<Vec<_>>>()?;
        // The pause is longer than the heartbeat timeout between nodes.
        for pause in [0, 8] {
            std::thread::sleep(Duration::from_secs(pause));
            for (number, stream) in streams.iter().enumerate() {
                echoes(stream, &number.to_string())
                    .with_context(|| format!("{route}: no echo on connection {number}"))?;
            }
            let open = open(&cluster, host)?;
            ensure!(open >= COUNT as u64, "{route}: expected {COUNT} open connections, found {open}");
        }
        drop(streams);
        await_none_open(&cluster)?;
    }
    Ok(())
}
