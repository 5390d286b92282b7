//! Autolock: restarted managers wait for the unlock key.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use shoal_tests::cluster::{Cluster, Peer, containers};
use shoal_tests::lab::Lab;
use shoal_tests::runner::Scenario;
use shoal_tests::{sh, wait};

use super::{START_MAX, ensure_contains, ours};

pub(crate) const SCENARIOS: &[Scenario] =
    &[ours("restarted_managers_wait_for_unlock_key", unlock_after_restart).core()];

const POLL: Duration = Duration::from_millis(100);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// Magic bytes at the start of an encrypted file.
const SEALED: &[u8] = b"SHOALRF1";

/// Runs `docker swarm unlock` with the key on stdin.
fn unlock(cluster: &Cluster<'_>, host: usize, key: &str) -> Result<sh::Output> {
    let mut command = Command::new("sh");
    command.args(["-c", r#"printf '%s\n' "$KEY" | docker swarm unlock"#]).env("KEY", key);
    let socket = format!("unix://{}", cluster.socket(host).display());
    sh::run(command.env("DOCKER_HOST", socket), COMMAND_TIMEOUT)
}

fn state(cluster: &Cluster<'_>, host: usize) -> Result<String> {
    cluster.docker(host, &["info", "--format", "{{.Swarm.LocalNodeState}}"])
}

fn key(cluster: &Cluster<'_>, host: usize) -> Result<String> {
    cluster.docker(host, &["swarm", "unlock-key", "--quiet"])
}

/// Restarts a manager and checks that it is locked.
fn restart_locked(cluster: &mut Cluster<'_>, host: usize) -> Result<()> {
    cluster.restart(host)?;
    ensure!(
        state(cluster, host)? == "locked",
        "h{host} is {} after its restart, expected locked",
        state(cluster, host)?
    );
    ensure_contains(&cluster.docker_fails(host, &["node", "ls"])?, "docker swarm unlock")
}

/// Waits until the key files in a manager's data directory are encrypted, or unencrypted if
/// `locked` is false.
fn await_key_files(data: &Path, locked: bool) -> Result<()> {
    wait::until("the key files to be encrypted or decrypted", START_MAX, POLL, || {
        for name in ["raft/key", "identity/node.key"] {
            let is_locked = std::fs::read(data.join(name))?.starts_with(SEALED);
            wait::seen(is_locked == locked, || {
                format!("{name}: encrypted is {is_locked}, expected {locked}")
            })?;
        }
        Ok(())
    })
    .map(drop)
}

fn unlock_after_restart(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = Cluster::form(lab, peer, 3, 1)?;
    cluster.create(1, "web", 4, &[])?;
    cluster.await_running("web", 4, &[], START_MAX)?;
    let output = cluster.docker(1, &["swarm", "update", "--autolock=true"])?;
    let first = key(&cluster, 2)?;
    ensure_contains(&output, &first)?;
    for host in 1..=3 {
        await_key_files(&cluster.lab.host(host).node_data(), true)?;
    }
    let worker_key = std::fs::read(cluster.lab.host(4).node_data().join("identity/node.key"))?;
    ensure!(!worker_key.starts_with(SEALED), "expected a worker's key file to stay unencrypted");

    // With one of three managers locked, the cluster and the locked manager's containers keep
    // running.
    let leader = cluster.leader(1)?;
    let (one, survivor) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let before = containers(&cluster)?;
    cluster.lab.host_mut(one).stop_node()?;
    restart_locked(&mut cluster, one)?;
    ensure!(containers(&cluster)?[&one] == before[&one], "a locked node changed its containers");
    ensure_contains(&unlock(&cluster, one, &format!("SWMKEY-1-{}", "A".repeat(43)))?.text(), "invalid key")?;
    ensure_contains(&unlock(&cluster, one, "SWMKEY-1-x")?.text(), "invalid key string")?;
    let unlocked = unlock(&cluster, one, &first)?;
    ensure!(unlocked.ok(), "the current unlock key was rejected: {}", unlocked.text());
    println!("ready {:?} after it was unlocked", cluster.await_ready(survivor, 4)?);
    ensure_contains(&unlock(&cluster, one, &first)?.text(), "swarm is not locked")?;

    // One manager misses the key rotation. The leader is killed as soon as the rotation is
    // acknowledged.
    cluster.kill(one)?;
    cluster.docker(survivor, &["swarm", "unlock-key", "--rotate"])?;
    cluster.kill(leader)?;
    restart_locked(&mut cluster, one)?;
    let missed = unlock(&cluster, one, &first)?;
    ensure!(missed.ok(), "failed to unlock an offline manager with its previous key: {}", missed.text());
    let second = wait::until("a manager to return the rotated unlock key", START_MAX, POLL, || {
        key(&cluster, survivor)
    })?
    .0;
    ensure!(second != first && second.starts_with("SWMKEY-1-"), "the key was not rotated");
    restart_locked(&mut cluster, leader)?;
    // The leader may have been killed before it re-encrypted its files with the new key, so fall
    // back to the old key.
    if !unlock(&cluster, leader, &second)?.ok() {
        let unlocked = unlock(&cluster, leader, &first)?;
        ensure!(unlocked.ok(), "neither key unlocks h{leader}: {}", unlocked.text());
    }
    cluster.await_ready(survivor, 4)?;

    // Eventually every manager requires the new key and rejects the old one.
    for host in 1..=3 {
        wait::until("the new unlock key to take effect", START_MAX, Duration::from_secs(1), || {
            cluster.lab.host_mut(host).stop_node()?;
            restart_locked(&mut cluster, host)?;
            let former = unlock(&cluster, host, &first)?;
            ensure!(!former.ok(), "the previous key still unlocks h{host}");
            Ok(())
        })?;
        let unlocked = unlock(&cluster, host, &second)?;
        ensure!(unlocked.ok(), "the current unlock key was rejected: {}", unlocked.text());
        cluster.await_ready(host, 4)?;
    }
    cluster.shoal(1, &["swarm", "update", "--autolock=false"])?;
    for host in 1..=3 {
        await_key_files(&cluster.lab.host(host).node_data(), false)?;
    }
    cluster.lab.host_mut(2).stop_node()?;
    cluster.restart(2)?;
    cluster.await_ready(2, 4)?;
    cluster.await_running("web", 4, &[], START_MAX).map(drop)
}
