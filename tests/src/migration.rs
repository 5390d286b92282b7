//! A Docker Swarm and a Shoal cluster on the same hosts.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use crate::cluster::{Cluster, Peer};
use crate::lab::{self, DOCKER_TIMEOUT, Lab, binary};
use crate::sh;

/// Timeout for `shoal import-swarm`, which is longer than the command's own.
const MIGRATE_TIMEOUT: Duration = Duration::from_secs(240);

/// Forms both clusters with `h1` as their manager, and returns the Shoal cluster.
pub fn form(lab: &mut Lab, workers: usize) -> Result<Cluster<'_>> {
    // A Swarm leaves its gateway bridge behind.
    lab.discard_after_use();
    Cluster::form(lab, Peer::Swarm, 1, workers)?;
    Cluster::form(lab, Peer::Shoal, 1, workers)
}

/// Runs `docker` against the Swarm and returns its trimmed stdout. `args` is split at spaces.
pub fn swarm(lab: &Lab, args: &str) -> Result<String> {
    let mut docker = lab::docker(&lab.host(1).engine_socket());
    Ok(sh::run_checked(docker.args(args.split_whitespace()), DOCKER_TIMEOUT)?.trim().to_owned())
}

/// Makes the engines of `hosts` leave the Swarm.
pub fn leave_swarm(lab: &Lab, hosts: &[usize]) -> Result<()> {
    for &host in hosts {
        let output = lab.docker(host, &["swarm", "leave", "--force"])?;
        ensure!(output.ok(), "h{host} failed to leave the Swarm: {}", output.text());
    }
    Ok(())
}

/// Writes a file to the lab's directory, and returns its path.
pub fn file(lab: &Lab, name: &str, content: &str) -> Result<String> {
    let path = lab.dir().join(name);
    std::fs::write(&path, content)?;
    Ok(path.display().to_string())
}

/// Deploys a stack file to the Swarm.
pub fn deploy(lab: &Lab, stack: &str, yaml: &str) -> Result<()> {
    let path = file(lab, &format!("{stack}.yml"), yaml)?;
    swarm(lab, &format!("stack deploy --resolve-image never --compose-file {path} {stack}")).map(drop)
}

/// Returns a `shoal import-swarm` command. `args` is split at spaces.
pub fn command(lab: &Lab, args: &str) -> Result<Command> {
    let (host, mut command) = (lab.host(1), sh::command(binary("shoal")?));
    command.arg(format!("--host=unix://{}", host.node_socket().display()));
    command.args(["migrate", "--timeout=90s"]).args(args.split_whitespace());
    command.arg(format!("--swarm-host=unix://{}", host.engine_socket().display()));
    Ok(command)
}

/// Runs `shoal import-swarm` and returns its output, whatever the exit code.
pub fn try_migrate(lab: &Lab, args: &str) -> Result<sh::Output> {
    sh::run(&mut command(lab, args)?, MIGRATE_TIMEOUT).context("failed to run `shoal import-swarm`")
}

/// Runs `shoal import-swarm --yes`, which must succeed, and returns its output.
pub fn migrate(lab: &Lab, args: &str) -> Result<String> {
    let output = try_migrate(lab, &format!("--yes {args}"))?;
    ensure!(output.ok(), "shoal migrate {args} exited with {:?}:\n{}", output.code, output.text());
    Ok(output.text())
}
