//! `shoal port-forward` from a laptop to a task on a worker.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::Lab;
use shoal_tests::laptop::Laptop;
use shoal_tests::runner::Scenario;

use super::remote::{SSH_HOST, start_sshd};
use super::{ensure_contains, eventually, ours};

pub(crate) const SCENARIOS: &[Scenario] =
    &[ours("port_forward_carries_a_gigabyte_over_tls_and_ssh", transfer).long()];

const CONNECTIONS: usize = 50;
/// Each connection sends and receives this much, which makes 1 GB over each transport.
const BYTES: usize = 10_000_000;
const TIMEOUT: Duration = Duration::from_secs(120);

/// An echo server, whose last line follows the client's half-close, and a loopback listener.
const STACK: &str = r#"
services:
  echo:
    image: busybox:latest
    init: true
    command: sh -c 'httpd -p 127.0.0.1:80 -h /www; exec nc -ll -p 7000 -e sh /echo'
    configs: [echo]
    deploy: {update_config: {monitor: 100ms}, placement: {constraints: [node.role==worker]}}
configs:
  echo: {content: "echo hello; dd bs=64k 2>/dev/null; echo bye"}"#;

fn transfer(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    let laptop = Laptop::new(cluster.lab.host(3))?;
    let _sshd = start_sshd(laptop, &cluster.socket(1))?;

    laptop.check(&format!("shoal -H {SSH_HOST} remote enable"), 0, "")?;
    for name in ["shop", "blog"] {
        laptop.check(
            &format!("shoal -H {SSH_HOST} user add {name} --role deployer --stack {name}"),
            0,
            "",
        )?;
    }
    std::fs::write(format!("{}/stack.yml", laptop.home()), STACK)?;
    laptop.check("shoal --context shop.dockercontext stack deploy -c stack.yml shop", 0, "")?;
    laptop.check("shoal --context shop.dockercontext port-forward echo 7000", 1, "did you mean shop_echo")?;
    laptop.check("shoal --context blog.dockercontext port-forward shop_echo 7000", 1, "not found: run")?;

    let _page = laptop.start("page", "shoal --context shop.dockercontext port-forward shop_echo 8000:80")?;
    eventually("the loopback listener", || laptop.check("curl --silent 127.0.0.1:8000", 0, "hello"))?;

    let tls = laptop.start("tls", "shoal --context shop.dockercontext port-forward shop_echo 7000")?;
    let ssh = laptop.start("ssh", &format!("shoal -H {SSH_HOST} port-forward shop_echo.1 7001:7000"))?;
    for (forward, port) in [(&tls, 7000), (&ssh, 7001)] {
        eventually("the listener", || ensure_contains(&forward.output(), "forwarding"))?;
        echo_on_all(laptop, port).with_context(|| forward.output())?;
    }

    cluster.shoal(1, &["service", "update", "--force", "shop_echo"])?;
    let mut idle = eventually("a connection to the replacement", || connect(laptop, 7000))?;

    cluster.shoal(1, &["user", "rm", "shop"])?;
    let revoked_at = Instant::now();
    ensure!(idle.read(&mut [0])? == 0, "received data on an idle connection");
    println!("the connection was closed {:?} after the revocation", revoked_at.elapsed());

    ensure!(connect(laptop, 7000).is_err(), "a revoked user could connect");
    eventually("the error", || ensure_contains(&tls.output(), "failed to authenticate"))
}

/// Returns a connection that has reached the task.
fn connect(laptop: Laptop<'_>, port: u16) -> Result<TcpStream> {
    let stream = laptop.0.inside().in_network(|| Ok(TcpStream::connect(("127.0.0.1", port))?))?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;

    let mut greeting = String::new();
    BufReader::new(&stream).read_line(&mut greeting)?;
    ensure_contains(&greeting, "hello")?;
    Ok(stream)
}

/// Opens all connections, and then sends different data on each.
fn echo_on_all(laptop: Laptop<'_>, port: u16) -> Result<()> {
    let streams = (0..CONNECTIONS).map(|_| connect(laptop, port)).collect::<Result<Vec<_>>>()?;
    let mut random = vec![0; BYTES + CONNECTIONS];
    std::fs::File::open("/dev/urandom")?.read_exact(&mut random)?;

    std::thread::scope(|scope| {
        let clients = streams.iter().zip(random.windows(BYTES));
        let clients: Vec<_> = clients.map(|(stream, data)| scope.spawn(move || echo(stream, data))).collect();
        clients.into_iter().try_for_each(|client| client.join().ok().context("a client panicked")?)
    })
}

fn echo(mut stream: &TcpStream, data: &[u8]) -> Result<()> {
    let mut writer = stream;

    std::thread::scope(|scope| {
        scope.spawn(move || writer.write_all(data).and_then(|()| writer.shutdown(Shutdown::Write)));

        for (index, sent) in data.chunks(64 << 10).enumerate() {
            let mut received = vec![0; sent.len()];
            stream.read_exact(&mut received).with_context(|| format!("failed to read chunk {index}"))?;
            ensure!(received == sent, "the data was changed");
        }

        let rest = std::io::read_to_string(stream).context("failed to read after the half-close")?;
        ensure!(rest == "bye\n", "received {rest:?} after the half-close");
        Ok(())
    })
}
