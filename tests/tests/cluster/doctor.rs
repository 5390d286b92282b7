//! Breaks hosts and networks, and checks that `shoal doctor` reports each fault with its remedy.

use std::os::unix::fs::PermissionsExt as _;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use shoal_tests::cluster::{Cluster, Peer, Role};
use shoal_tests::lab::{Lab, binary};
use shoal_tests::requirements;
use shoal_tests::runner::Scenario;

use super::quorum::fill;
use super::{ensure_contains, eventually, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("doctor_finds_blocked_paths_and_works_without_quorum", network_faults).long().with_controllers(),
    ours("doctor_finds_host_faults_and_works_without_daemon", host_faults).with_controllers(),
];

/// Waits until `shoal doctor` on `host` reports a problem that starts with `start` and contains
/// `text`. Problems have the form `NODE STATUS CHECK: MESSAGE. REMEDY`.
fn await_problem(cluster: &Cluster<'_>, host: usize, flags: &[&str], start: &str, text: &str) -> Result<()> {
    eventually(&format!("the finding {start:?} with {text:?} on h{host}"), || {
        let problems = problems(cluster, host, flags)?;
        ensure!(problems.iter().any(|it| it.starts_with(start) && it.contains(text)), "{problems:#?}");
        Ok(())
    })
}

/// Returns the warnings and errors, and checks that the exit code agrees with them.
fn problems(cluster: &Cluster<'_>, host: usize, flags: &[&str]) -> Result<Vec<String>> {
    let output = cluster.try_shoal(host, &[&["doctor", "--format", "json"], flags].concat())?;
    let report: Value = serde_json::from_str(&output.stdout).with_context(|| output.text())?;
    let (mut problems, mut has_error) = (Vec::new(), false);
    for (index, node) in report["Nodes"].as_array().context("expected a list of nodes")?.iter().enumerate() {
        for finding in node["Findings"].as_array().context("expected a list of findings")? {
            let [status, check, message, remedy] =
                ["Status", "Check", "Message", "Remedy"].map(|key| finding[key].as_str().unwrap_or_default());
            let name = if index == 0 { "self" } else { node["Name"].as_str().unwrap_or_default() };
            // The machine's own disk may be nearly full.
            let is_machine_disk = check == "disk" && !message.contains("100% full");
            has_error |= status == "error";
            if matches!(status, "warning" | "error") && !is_machine_disk {
                problems.push(format!("{name} {status} {check}: {message}. {remedy}"));
            }
        }
    }
    ensure!(
        output.code == Some(has_error.into()),
        "unexpected exit code {:?}: {}",
        output.code,
        output.text()
    );
    Ok(problems)
}

/// Finds the library of the Debian package `libfaketime`.
fn faketime() -> Result<String> {
    let path = format!("/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1", std::env::consts::ARCH);
    let is_installed = std::path::Path::new(&path).exists();
    Ok(is_installed.then_some(path).ok_or_else(|| requirements::absent("libfaketime", "libfaketime"))?)
}

fn network_faults(lab: &mut Lab, peer: Peer) -> Result<()> {
    let (library, wrapper) = (faketime()?, lab.host(4).dir().join("node-with-wrong-clock"));
    let mut cluster = Cluster::form(lab, peer, 1, 2)?;
    await_problem(&cluster, 1, &["--local"], "self warning backups", "shoal cluster backup key")?;
    cluster.shoal(1, &["backup", "key"])?;
    eventually("a healthy cluster", || {
        let problems = problems(&cluster, 1, &[])?;
        ensure!(problems.is_empty(), "{problems:#?}");
        Ok(())
    })?;
    let report = cluster.try_shoal(1, &["doctor"])?.stdout;
    ensure_contains(&report, "Checked 3 nodes")?;
    ensure_contains(&report, "if the only manager fails: h1")?;

    for worker in [2, 3] {
        eventually("the workers to discover each other", || {
            ensure_contains(&cluster.try_shoal(worker, &["doctor"])?.stdout, "2 of 2 other nodes respond")
        })?;
    }
    // The managers cannot observe this fault, because it only separates two workers.
    cluster.lab.block(2, 3)?;
    await_problem(&cluster, 1, &[], "h2 error connectivity", cluster.lab.host(3).address())?;
    cluster.lab.heal_all()?;

    // A host that joins again leaves an entry, which is the only problem on any node.
    cluster.docker(3, &["swarm", "leave"])?;
    cluster.join(3, Role::Worker, 1)?;
    eventually("only the stale entry to be reported", || {
        let problems = problems(&cluster, 1, &[])?;
        ensure!(matches!(&problems[..], [only] if only.contains("is stale")), "{problems:#?}");
        Ok(())
    })?;

    let environment = format!("LD_PRELOAD={library} FAKETIME=+30s DONT_FAKE_MONOTONIC=1");
    let script = format!("#!/bin/sh\nexec env {environment} {} \"$@\"\n", binary("node")?.display());
    std::fs::write(&wrapper, script)?;
    std::fs::set_permissions(&wrapper, std::fs::Permissions::from_mode(0o755))?;
    cluster.lab.host_mut(4).use_node(Some(wrapper));
    cluster.start(4)?;
    cluster.join(4, Role::Worker, 1)?;
    await_problem(&cluster, 1, &["--local"], "self warning clock", "h4 is 30 s ahead")?;

    cluster.lab.host(3).inside().script("ip link set dev eth0 mtu 1200")?;
    await_problem(&cluster, 3, &[], "self error mtu", "has the MTU 1200")?;

    cluster.kill(1)?;
    await_problem(&cluster, 2, &[], "self error cluster", "no connection to a leader")?;
    // A change of the MTU to less than 1280 removes the host's IPv6 address.
    let address = shoal_tests::lab::address_v6(3);
    let restore = format!("ip link set dev eth0 mtu 1500; ip addr replace {address}/64 dev eth0 nodad");
    cluster.lab.host(3).inside().script(&restore).map(drop)
}

fn host_faults(lab: &mut Lab, peer: Peer) -> Result<()> {
    // The lab's reset restores neither the firewall nor the kernel settings.
    lab.discard_after_use();
    lab.host(1).limit_node_data(48 << 20)?;
    let mut cluster = Cluster::form(lab, peer, 1, 0)?;
    cluster.shoal(1, &["backup", "key"])?;
    cluster.create(1, "web", 0, &["--publish", "8080:80"])?;
    let run = |cluster: &Cluster<'_>, script: &str| cluster.lab.host(1).inside().script(script).map(drop);

    run(&cluster, "iptables -A INPUT -i lo -j ACCEPT; iptables -P INPUT DROP")?;
    await_problem(&cluster, 1, &[], "self warning firewall", "-p udp --dport 2377 -j ACCEPT")?;
    run(&cluster, "iptables -P INPUT ACCEPT; nft add table inet host")?;
    run(&cluster, "nft 'add chain inet host in { type filter hook input priority 0; policy drop; }'")?;
    run(&cluster, "nft add rule inet host in iif lo accept")?;
    await_problem(&cluster, 1, &[], "self warning firewall", "udp dport 2377 accept")?;
    let found = problems(&cluster, 1, &[])?;
    ensure!(
        !found.concat().contains("8080"),
        "a port that bypasses the input rules was reported: {found:#?}"
    );
    ensure!(cluster.try_shoal(1, &["doctor", "--strict"])?.code == Some(1), "--strict ignored a warning");

    run(&cluster, "sysctl -qw net.ipv4.ip_forward=0")?;
    await_problem(&cluster, 1, &[], "self error kernel", "net.ipv4.ip_forward=1")?;

    fill(&cluster, 1)?;
    await_problem(&cluster, 1, &[], "self error disk", "100% full")?;
    cluster.try_shoal(1, &["backup", "create"])?;
    await_problem(&cluster, 1, &[], "self error backups", "the last backup failed")?;

    cluster.lab.kill_engine(1)?;
    await_problem(&cluster, 1, &[], "self error engine", "systemctl start docker")?;

    cluster.kill(1)?;
    let host = cluster.lab.host(1);
    let file = host.dir().join("node.toml").display().to_string();
    let (data, engine) = (host.node_data(), host.engine_socket());
    std::fs::write(
        &file,
        format!("data-dir = '{}'\nengine = 'unix://{}'\n", data.display(), engine.display()),
    )?;
    // The CLI runs outside the host's mounts, so it does not see the full disk.
    await_problem(&cluster, 1, &["--config", &file], "self error daemon", "does not respond")?;
    await_problem(&cluster, 1, &["--config", &file], "self error engine", "systemctl start docker")?;
    std::fs::write(&file, "lisen = '0.0.0.0:1'\n")?;
    await_problem(&cluster, 1, &["--config", &file], "self error daemon", "did you mean")
}
