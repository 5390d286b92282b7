//! Containers in overlay networks follow the settings of their engine, and keep their networks when the
//! daemon, its proxy, the engine or the host restarts.

use std::net::UdpSocket;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::http::Api;
use shoal_tests::lab::{Engine, Lab, address, binary};
use shoal_tests::runner::Scenario;
use shoal_tests::web;

use super::host_networks::{docker, words};
use super::{START_MAX, ensure_contains, eventually, networks, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("names_and_overlays_outlive_daemon_proxy_and_engine", restarts),
    ours("overlay_container_returns_after_reboot_in_any_start_order", reboots).long(),
    ours("secrets_and_overlays_work_with_userns_remap", userns_remap).long(),
];

const WORKER: usize = 2;
/// The host of a DNS server that the other hosts do not use. It knows only [`PRIVATE_NAME`].
const DNS_HOST: usize = 3;
const PRIVATE_NAME: &[u8] = b"\x04ldap\x04corp\x04test\0";
const PRIVATE_ADDRESS: [u8; 4] = [192, 0, 2, 77];

/// Restarts the worker's engine with one more entry in its `daemon.json`.
fn configure_engine(lab: &mut Lab, name: &str, value: Value) -> Result<Engine> {
    lab.discard_after_use();
    let mut engine = Engine::from_env()?;
    engine.settings.insert(name.to_owned(), value);
    lab.host_mut(WORKER).upgrade_engine(engine.clone())?;
    Ok(engine)
}

fn dns_response(query: &[u8]) -> Option<Vec<u8>> {
    let (header, rest) = query.split_at_checked(12)?;
    let question = rest.get(..rest.iter().position(|byte| *byte == 0)? + 5)?;
    let kind = question.strip_prefix(PRIVATE_NAME);
    let (code, answers) = (if kind.is_some() { 0 } else { 3 }, u8::from(kind == Some(&[0, 1, 0, 1])));
    let mut response = [&header[..2], &[0x81, 0x80 | code, 0, 1, 0, answers, 0, 0, 0, 0], question].concat();
    if answers > 0 {
        // An A record for the name in the question, which is not to be cached.
        response.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4].into_iter().chain(PRIVATE_ADDRESS));
    }
    Some(response)
}

/// Runs `work` while the DNS server responds.
fn with_dns_server(lab: &mut Lab, work: impl FnOnce(&mut Lab) -> Result<()>) -> Result<()> {
    struct Stop<'a>(&'a AtomicBool);
    impl Drop for Stop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let socket = lab.host(DNS_HOST).inside().in_network(|| Ok(UdpSocket::bind("0.0.0.0:53")?))?;
    socket.set_read_timeout(Some(networks::POLL))?;
    let is_stopped = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = Stop(&is_stopped);
        scope.spawn(|| {
            let mut query = [0; 512];
            while !is_stopped.load(Ordering::Relaxed) {
                if let Ok((count, client)) = socket.recv_from(&mut query)
                    && let Some(response) = dns_response(&query[..count])
                {
                    socket.send_to(&response, client).ok();
                }
            }
        });
        work(lab)
    })
}

/// Deploys `web` on the manager, and on the worker the service `near` and the standalone container `box`.
fn deploy(lab: &mut Lab, peer: Peer) -> Result<Cluster<'_>> {
    let cluster = networks::form(lab, peer, 1, 1)?;
    docker(&cluster, 1, "network create --driver overlay --attachable back")?;
    let near = format!(
        "--network back --constraint node.role==worker --publish 8080:80 --label shoal.failure.delay=10m \
         --restart-delay 0s --dns {} --dns-search corp.test --dns-option ndots:1",
        address(DNS_HOST)
    );
    web::create(&cluster, "near", 1, &words(&near))?;
    networks::create(&cluster, "web", 1, &words("--network back --constraint node.role==manager"))?;
    web::run(&cluster, WORKER, "box", &words("--init --network back --restart always"))?;
    await_connectivity(&cluster)?;
    Ok(cluster)
}

fn ask(cluster: &Cluster<'_>, (host, container): (usize, &str), name: &str) -> Result<()> {
    let url = format!("http://{name}:80/");
    let output = cluster.lab.docker(host, &["exec", container, "timeout", "3", "/traffic", "ask", &url])?;
    ensure!(output.ok(), "{container} on h{host} cannot reach {name}: {}", output.text());
    Ok(())
}

/// Waits until the containers reach each other by name, and the worker serves its port.
fn await_connectivity(cluster: &Cluster<'_>) -> Result<()> {
    let web = networks::container(cluster, 1, "web")?;
    for (from, to) in [((WORKER, "box"), "web"), ((WORKER, "box"), "near"), ((1, &web), "box")] {
        eventually("the overlay", || ask(cluster, from, to))?;
    }
    web::await_response(cluster, DNS_HOST, WORKER, 8080)
}

/// Checks that `box` and the task of `plain` use the engine's DNS server, and `near` its own settings.
fn check_names(cluster: &Cluster<'_>) -> Result<()> {
    let (private, web) =
        (PRIVATE_ADDRESS.map(|it| it.to_string()).join("."), cluster.virtual_address("web")?);
    let task = |service| networks::container(cluster, WORKER, service);
    for (container, name) in
        [("box".to_owned(), "ldap.corp.test"), (task("plain")?, "ldap.corp.test"), (task("near")?, "ldap")]
    {
        for (name, expected) in [(name, &private), ("web", &web)] {
            let found = networks::lookup(cluster, (WORKER, &container), name)?;
            ensure!(found == [expected.as_str()], "{name} is {found:?} in {container}, expected {expected}");
        }
    }
    Ok(())
}

/// Returns the start times of the worker's running containers.
fn start_times(cluster: &Cluster<'_>) -> Result<String> {
    let ids = cluster.lab.docker(WORKER, &["ps", "--quiet"])?.text();
    Ok(cluster
        .lab
        .docker(WORKER, &words(&format!("inspect --format {{{{.State.StartedAt}}}} {ids}")))?
        .text())
}

fn restarts(lab: &mut Lab, peer: Peer) -> Result<()> {
    let engine = configure_engine(lab, "dns", json!([address(DNS_HOST)]))?;
    with_dns_server(lab, |lab| {
        let mut cluster = deploy(lab, peer)?;
        let flags = "--network back --constraint node.role==worker --label shoal.failure.delay=10m \
                     --restart-delay 0s";
        networks::create(&cluster, "plain", 1, &words(flags))?;
        let await_recovery = |cluster: &Cluster<'_>| {
            await_connectivity(cluster).and_then(|()| eventually("all names", || check_names(cluster)))
        };
        await_recovery(&cluster)?;
        // With `ndots:0`, which is the engine's default, musl ignores search domains.
        let near = networks::container(&cluster, WORKER, "near")?;
        let options = docker(&cluster, WORKER, &format!("exec {near} grep ^options /etc/resolv.conf"))?;
        ensure!(options.contains("ndots:1") && !options.contains("ndots:0"), "resolv.conf has {options:?}");
        check_mounted_socket(&cluster)?;

        let before = start_times(&cluster)?;
        cluster.kill(WORKER)?;
        check_names(&cluster).context("while the daemon is down")?;
        ask(&cluster, (WORKER, "box"), "near").context("while the daemon is down")?;
        cluster.lab.host(WORKER).kill_proxies()?;
        cluster.restart(WORKER)?;
        await_recovery(&cluster).context("after the daemon and its proxy were killed")?;
        cluster.lab.host(WORKER).kill_proxies()?;
        await_recovery(&cluster).context("after the proxy was killed")?;
        ensure!(start_times(&cluster)? == before, "killing the proxy restarted containers");

        cluster.lab.host_mut(WORKER).upgrade_engine(engine)?;
        await_recovery(&cluster).context("after a restart of the engine")
    })
}

/// Checks that a standalone container that mounts the engine's socket sees the cluster's services.
fn check_mounted_socket(cluster: &Cluster<'_>) -> Result<()> {
    let mount = "type=bind,source=/var/run/docker.sock,target=/docker.sock";
    docker(cluster, 1, &format!("run --detach --name tool --network back --mount {mount} busybox sleep 1d"))?;
    let pid = docker(cluster, 1, "inspect --format {{.State.Pid}} tool")?;
    let socket = format!("/proc/{}/root/proc/{pid}/root/docker.sock", cluster.lab.host(1).inside().pid());
    ensure_contains(&Api::new(Path::new(&socket), START_MAX).get("/services")?.to_string(), "\"near\"")
}

fn reboots(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = deploy(lab, peer)?;
    // The package's units use the first order.
    for order in [&["driver", "engine", "daemon"][..], &["engine", "daemon"], &["daemon", "engine"]] {
        cluster.lab.power_off(&[WORKER]);
        cluster.lab.boot(WORKER)?;
        for step in order {
            let host = cluster.lab.host_mut(WORKER);
            match *step {
                "driver" => {
                    let (node, log) = (binary("node")?, host.node_log());
                    let start = format!("{} network-driver >>{} 2>&1 &", node.display(), log.display());
                    host.inside().script(&start)?;
                }
                "daemon" => drop(host.start_node(&[])?),
                _ => cluster.lab.start_engine(WORKER)?,
            }
        }
        await_connectivity(&cluster).with_context(|| format!("after a reboot with the order {order:?}"))?;
    }
    Ok(())
}

fn userns_remap(lab: &mut Lab, peer: Peer) -> Result<()> {
    let dir = lab.host(WORKER).dir().display().to_string();
    let image = format!("{dir}/image.tar");
    lab.discard_after_use();
    lab.host(WORKER).inside().script(&format!(
        "echo daemon:231072:65536 >{dir}/ids; for file in subuid subgid; do mount --bind {dir}/ids /etc/$file; done"
    ))?;
    // The engine uses another data directory with this setting.
    lab.docker(WORKER, &["save", "--output", &image, "busybox:latest"])?;
    configure_engine(lab, "userns-remap", json!("daemon"))?;
    let loaded = lab.docker(WORKER, &["load", "--input", &image])?;
    ensure!(loaded.ok(), "failed to load the image: {}", loaded.text());

    let cluster = Cluster::form(lab, peer, 1, 1)?;
    docker(&cluster, 1, "network create --driver overlay back")?;
    cluster.api(1).post("/secrets/create", &json!({"Name": "key", "Data": "a2V5"}))?;
    let flags = "--network back --constraint node.role==worker --user 70 \
                 --secret src=key,target=key,uid=70,gid=70,mode=0400";
    cluster.create(1, "app", 1, &words(flags))?;
    networks::create(
        &cluster,
        "web",
        1,
        &words("--network back --constraint node.role==manager --hostname web"),
    )?;
    cluster.await_tasks("app", 1)?;
    let app = networks::container(&cluster, WORKER, "app")?;
    let script = "stat -c %u:%g /run/secrets/key; cat /run/secrets/key; echo; timeout 3 wget -qO- web";
    eventually("the task to read its secret and reach a service", || {
        ensure_contains(&cluster.docker(WORKER, &["exec", &app, "sh", "-c", script])?, "70:70\nkey\nweb ")
    })
}
