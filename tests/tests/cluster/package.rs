//! Tests the Debian package and the release archive.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use shoal_tests::cluster::Peer;
use shoal_tests::lab::{Lab, Systemd, binary};
use shoal_tests::runner::Scenario;
use shoal_tests::ssh::BUILD;
use shoal_tests::{sh, wait};

use super::{PROXY_EXIT_MAX, START_MAX, ensure_contains, ours};

pub(crate) const SCENARIOS: &[Scenario] =
    &[ours("package_installs_runs_and_purges_cleanly", install_and_purge).core()];

pub(super) const BUILD_TIMEOUT: Duration = Duration::from_secs(300);
const FILES: [&str; 12] = [
    "/usr/bin/shoal",
    "/usr/lib/shoal/node",
    "/etc/shoal/node.toml",
    "/usr/lib/systemd/system/shoal-node.service",
    "/usr/lib/systemd/system/shoal-node.socket",
    "/usr/lib/systemd/system/shoal-docker-socket.service",
    "/usr/lib/systemd/system/shoal-network.service",
    "/usr/share/bash-completion/completions/shoal",
    "/usr/share/man/man8/shoal-node.8.gz",
    "/usr/share/doc/shoal/copyright",
    "/usr/share/shoal/monitoring/alerts.yml",
    "/usr/share/shoal/monitoring/grafana.json",
];

/// Packages the test binaries, which are not a release build, and tests installation and removal.
fn install_and_purge(lab: &mut Lab, _: Peer) -> Result<()> {
    let host = lab.host(1);
    let (programs, output) = (binary("node")?, host.dir().join("packages"));
    let programs = programs.parent().context("the program has no parent directory")?;
    let made = sh::run_checked(
        Command::new(BUILD).env("LEVEL", "1").arg("--programs").arg(programs).arg("--output").arg(&output),
        BUILD_TIMEOUT,
    )?;
    let [package, archive] = &made.lines().collect::<Vec<_>>()[..] else {
        anyhow::bail!("expected the build to print a package path and an archive path: {made}")
    };
    let listed = sh::run_checked(Command::new("tar").args(["-tzf", archive]), START_MAX)?;
    for file in FILES {
        ensure!(
            listed.lines().any(|line| line.strip_prefix('.') == Some(file)),
            "the archive lacks {file}: {listed}"
        );
    }
    let systemd = Systemd::install(host, Path::new(package))?;
    for file in FILES {
        systemd.run(&["test", "-e", file])?;
    }
    systemd.run(&["systemctl", "start", "shoal-node"])?;
    let request = ["docker", "-H", "unix:///run/shoal/shoal.sock", "info"];
    let (info, _) = wait::until("`docker info` to succeed", START_MAX, Duration::from_millis(100), || {
        systemd.run(&request)
    })?;
    ensure_contains(&info, "Swarm: inactive")?;
    systemd.run(&["shoal", "swarm", "init", "--advertise-addr", host.address()])?;
    ensure_contains(&systemd.run(&["shoal", "node", "ls"])?, "leader")?;
    // The socket must keep its inode across a restart, because containers bind-mount it.
    let inode = || systemd.run(&["stat", "--format=%i", "/run/shoal/shoal.sock"]);
    let before = inode()?;
    systemd.run(&["systemctl", "restart", "shoal-node"])?;
    ensure_contains(&systemd.run(&request)?, "Swarm: active")?;
    ensure!(inode()? == before, "the restart recreated the socket");
    systemd.run(&["dpkg", "--remove", "shoal"])?;
    ensure!(systemd.run(&request).is_err(), "the node is still running after the package was removed");
    wait::until("the proxies to exit", PROXY_EXIT_MAX, Duration::from_millis(100), || {
        let proxies = host.proxies()?;
        wait::seen(proxies.is_empty(), || format!("{proxies:?}"))
    })?;
    systemd.run(&["test", "-d", "/var/lib/shoal"])?;
    systemd.run(&["dpkg", "--purge", "shoal"])?;
    systemd
        .run(&["bash", "-ec", "for at in /var/lib/shoal /etc/shoal /usr/lib/shoal; do [ ! -e $at ]; done"])
        .map(drop)
}
