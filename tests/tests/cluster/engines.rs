//! Engine versions and host firewalls.

use std::time::Duration;

use anyhow::{Result, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::{Engine, ImageStore, Lab, address};
use shoal_tests::runner::Scenario;
use shoal_tests::{requirements, sh, wait};

use super::networks::{container, form, inside};
use super::{START_MAX, ensure_contains, eventually, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("overlay_works_behind_default_deny_firewalls", firewalls),
    ours("overlay_bridge_survives_engine_upgrade", upgrade).long(),
];

const POLL: Duration = Duration::from_millis(300);

/// Default-deny firewall rules that, like ufw, share the iptables chains with the engine.
const IPTABLES_FIREWALL: &str = "iptables -F INPUT; iptables -A INPUT -i lo -j ACCEPT
iptables -A INPUT -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT
iptables -A INPUT -p udp --dport 2377 -j ACCEPT; iptables -P INPUT DROP";

/// Default-deny firewall rules that, like firewalld, use a separate nftables table, which a reload
/// replaces.
const NFTABLES_FIREWALL: &str = "nft -f - <<END
add table inet host; delete table inet host
table inet host {
  chain incoming { type filter hook input priority 10
    ct state established,related accept; iif lo accept; udp dport 2377 accept; reject; }
  chain routed { type filter hook forward priority 10; policy drop
    ct state established,related accept; }
}
END";

/// Creates the network `NAME-net` and the web server `NAME`, with one task on each of two hosts.
fn deploy(cluster: &Cluster<'_>, name: &str, network_flags: &str, flags: &str) -> Result<()> {
    let network = format!("network create --driver overlay {network_flags} {name}-net");
    let service = format!(
        "service create --init --detach --no-resolve-image --mode global --restart-delay 1s \
         --name {name} --network {name}-net {flags} busybox:latest httpd -f -h /www"
    );
    for command in [network, service] {
        cluster.docker(1, &command.split_whitespace().collect::<Vec<_>>())?;
    }
    cluster.await_running(name, 2, &[], START_MAX).map(drop)
}

fn exec(cluster: &Cluster<'_>, host: usize, service: &str, script: &str) -> Result<String> {
    let container = container(cluster, host, service)?;
    let output = sh::run_checked(&mut inside(cluster, host, &container, &["sh", "-ec", script]), START_MAX)?;
    Ok(output.trim().to_owned())
}

/// Waits until each task can reach the other task by its address, and the service by its name and
/// virtual IP.
fn await_connected(cluster: &Cluster<'_>, service: &str) -> Result<()> {
    for (host, other) in [(1, 2), (2, 1)] {
        wait::until(&format!("connections from {service} on h{host}"), START_MAX, POLL, || {
            let peer = exec(cluster, other, service, "hostname -i")?;
            let targets = format!("{peer}{}", format!(" {service}").repeat(8));
            exec(cluster, host, service, &format!("for to in {targets}; do timeout 2 wget -qO- $to; done"))
        })?;
    }
    Ok(())
}

/// Checks that h3, which is not in the cluster, cannot reach a task by routing through its host.
fn ensure_no_direct_access(cluster: &Cluster<'_>, host: usize, service: &str) -> Result<()> {
    let (task, via) = (exec(cluster, host, service, "hostname -i")?, address(host));
    let script = format!("ip route replace {task} via {via}; busybox ping -c1 -W1 {task} || true");
    ensure_contains(&cluster.lab.host(3).inside().script(&script)?, "100% packet loss")
}

fn firewalls(lab: &mut Lab, peer: Peer) -> Result<()> {
    lab.discard_after_use();
    let load_firewalls = |lab: &Lab| {
        lab.host(1).inside().script(IPTABLES_FIREWALL)?;
        lab.host(2).inside().script(NFTABLES_FIREWALL)
    };
    load_firewalls(lab)?;
    let cluster = form(lab, peer, 1, 1)?;
    deploy(&cluster, "web", "", "--publish 8080:80")?;
    deploy(&cluster, "private", "--internal", "")?;
    await_connected(&cluster, "web")?;
    await_connected(&cluster, "private")?;
    // As in Swarm, a published port needs no rule in the INPUT chain. Both tasks get a request.
    let published = format!("{}:8080", address(1));
    eventually("responses from the published port", || {
        (0..4).try_for_each(|_| cluster.lab.host(3).http(&published, "/").map(drop))
    })?;

    // On h1, the reload also removes the engine's rules, and a second firewall is enabled.
    cluster
        .lab
        .host(1)
        .inside()
        .script(&format!("iptables -P INPUT ACCEPT; iptables -F; {NFTABLES_FIREWALL}"))?;
    load_firewalls(cluster.lab)?;
    await_connected(&cluster, "web")?;

    for host in [1, 2] {
        ensure_no_direct_access(&cluster, host, "web")?;
        // Other networks and the host itself stay unreachable.
        for target in [exec(&cluster, host, "private", "hostname -i")?, address(host)] {
            let output = exec(&cluster, host, "web", &format!("ping -c1 -W1 {target} || true"))?;
            ensure_contains(&output, "100% packet loss")?;
        }
    }
    cluster.docker(2, &["swarm", "leave"])?;
    let rules =
        cluster.lab.host(2).inside().script("nft list table inet host; iptables-save; ip6tables-save")?;
    ensure!(
        !rules.contains("shoal") && rules.contains("reject"),
        "leaving must remove Shoal's firewall rules and keep the host's: {rules}"
    );
    Ok(())
}

/// Returns the engine selected by `SHOAL_LAB_ENGINE`. If none is selected, returns an error that
/// skips the scenario.
pub(super) fn newer_engine() -> Result<Engine> {
    let engine = Engine::from_env()?;
    ensure!(engine.bin_dir.is_some(), requirements::absent("SHOAL_LAB_ENGINE", "it with tests/get-engine"));
    Ok(Engine { image_store: ImageStore::Classic, ..engine })
}

fn upgrade(lab: &mut Lab, peer: Peer) -> Result<()> {
    let newer = newer_engine()?;
    lab.reinstall_engine(2, Engine::default())?;
    let cluster = form(lab, peer, 1, 1)?;
    deploy(&cluster, "web", "--attachable", "")?;
    // A standalone container keeps the bridge in use while the task is replaced.
    cluster.docker(2, &["create", "--network", "web-net", "busybox:latest", "true"])?;
    await_connected(&cluster, "web")?;
    let bridge = |lab: &Lab| lab.host(2).engine().get("/networks/web-net").map(|found| found["Id"].clone());
    let before = bridge(cluster.lab)?;

    cluster.lab.host_mut(2).upgrade_engine(newer)?;
    await_connected(&cluster, "web")?;
    ensure!(bridge(cluster.lab)? == before, "the bridge was recreated after the engine upgrade");
    for host in [1, 2] {
        ensure_no_direct_access(&cluster, host, "web")?;
    }
    Ok(())
}
