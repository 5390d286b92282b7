//! Network settings beyond a plain overlay: the MTU, static addresses, endpoint options and
//! `macvlan`.

use anyhow::{Result, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::{self, DOCKER_TIMEOUT, Lab};
use shoal_tests::runner::Scenario;
use shoal_tests::{sh, web};

use super::networks::{await_response, container, create, form, inside};
use super::{ensure_contains, eventually, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("overlay_applies_mtu_static_address_and_endpoint_options", overlay_options),
    ours("macvlan_tasks_get_addresses_from_their_nodes", macvlan),
];

fn docker(cluster: &Cluster<'_>, host: usize, line: &str) -> Result<String> {
    cluster.docker(host, &line.split_whitespace().collect::<Vec<_>>())
}

fn exec(cluster: &Cluster<'_>, (host, container): (usize, &str), script: &str) -> Result<String> {
    sh::run_checked(&mut inside(cluster, host, container, &["sh", "-c", script]), DOCKER_TIMEOUT)
}

fn overlay_options(lab: &mut Lab, peer: Peer) -> Result<()> {
    const ADDRESS: &str = "10.66.7.200";
    let cluster = form(lab, peer, 1, 1)?;
    let options = "--subnet 10.66.7.0/24 --ip-range 10.66.7.0/25 --opt com.docker.network.driver.mtu=1230";
    docker(&cluster, 1, &format!("network create --driver overlay --attachable {options} back"))?;
    let network = "name=back,driver-opt=com.example.tier=gold";
    create(&cluster, "web", 1, &["--network", network, "--constraint", "node.hostname==h1"])?;
    let web = container(&cluster, 1, "web")?;
    ensure_contains(&cluster.lab.docker(1, &["inspect", &web])?.text(), r#""com.example.tier": "gold""#)?;

    // The second container takes the address right after the first one is removed.
    let flags = ["--network", "back", "--ip", ADDRESS];
    web::run(&cluster, 2, "first", &flags)?;
    let taken =
        cluster.docker_fails(1, &[&["run", "--rm"], &flags[..], &["busybox:latest", "true"]].concat())?;
    ensure_contains(&taken, "already in use")?;
    docker(&cluster, 2, "rm --force first")?;
    web::run(&cluster, 2, "second", &flags)?;
    await_response(&cluster, (1, &web), &format!("http://{ADDRESS}:80/big/2000000"))?;
    for member in [(1, web.as_str()), (2, "second")] {
        ensure_contains(&exec(&cluster, member, "cat /sys/class/net/eth0/mtu")?, "1230")?;
    }

    // A response to a half-closed connection needs the conntrack entry of the virtual IP.
    let read = "cat /proc/sys/net/netfilter/nf_conntrack_tcp_timeout_close_wait";
    ensure_contains(&cluster.lab.host(1).overlay_script(read)?, "3600")
}

fn macvlan(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = form(lab, peer, 1, 1)?;
    let configure = |host: usize| {
        let options = format!("--subnet 10.66.8.0/24 --ip-range 10.66.8.{}/26 --opt parent=eth0", host * 64);
        docker(&cluster, host, &format!("network create --config-only {options} range"))
    };
    configure(1)?;
    docker(&cluster, 1, "network create --driver macvlan --scope swarm --config-from range lan")?;
    docker(&cluster, 1, "network create --driver overlay private")?;
    let flags =
        "--network lan --network private --publish 8080:80 --replicas-max-per-node 1 --restart-delay 1s";
    web::create(&cluster, "web", 2, &flags.split_whitespace().collect::<Vec<_>>())?;
    eventually("the error of the task on h2", || {
        let tasks = docker(&cluster, 1, "service ps --no-trunc web")?;
        ensure_contains(&tasks, "configuration network")
    })?;
    configure(2)?;
    cluster.await_tasks("web", 2)?;

    let [one, two] = [container(&cluster, 1, "web")?, container(&cluster, 2, "web")?];
    ensure_contains(&exec(&cluster, (1, &one), "ip -o -4 address")?, " 10.66.8.6")?;
    let script = r"ip -o -4 address | grep -o '10\.66\.8\.1[23][0-9]' | head -n 1";
    let address = exec(&cluster, (2, &two), script)?;
    ensure!(!address.trim().is_empty(), "the task on h2 has no address from its node's range");
    await_response(&cluster, (1, &one), &format!("http://{}:80/", address.trim()))?;
    await_response(&cluster, (1, &one), "http://web:80/")?;
    let published = format!("{}:8080", lab::address(1));
    eventually("a response from the published port", || cluster.lab.host(2).http(&published, "/"))?;

    docker(&cluster, 1, "service rm web")?;
    eventually("the engines to remove the network", || {
        for host in [1, 2] {
            let names = cluster.lab.docker(host, &["network", "ls", "--format", "{{.Name}}"])?.text();
            ensure!(names.lines().all(|name| name != "lan"), "h{host} has the networks {names}");
        }
        Ok(())
    })
}
