//! The images at a backup destination.

use std::time::{Duration, SystemTime};

use anyhow::{Result, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::ingress::shoal;
use shoal_tests::lab::Lab;
use shoal_tests::migration::file;
use shoal_tests::protection::bash;
use shoal_tests::{requirements, wait};

use crate::{START_MAX, ensure_contains};

const STACK: &str = "services: {web: {image: 'app:1', command: sleep 9999, stop_grace_period: 1s}}";
const BACKUP_MAX: Duration = Duration::from_secs(240);
const POLL: Duration = Duration::from_secs(5);

/// Releases a new image with 8 MiB of its own, and returns its ID.
fn release(cluster: &Cluster<'_>) -> Result<String> {
    let fill = "head -c 8388608 /dev/urandom >/data";
    cluster.lab.docker(1, &["run", "--name", "build", "busybox:latest", "sh", "-c", fill])?;
    let id = cluster.lab.docker(1, &["commit", "build", "app:1"])?.text();
    cluster.lab.docker(1, &["rm", "build"])?;

    let stack = file(cluster.lab, "stack.yml", STACK)?;
    shoal(cluster, &format!("stack deploy -c {stack} shop"))?;
    Ok(id.trim().to_owned())
}

pub(super) fn life_cycle(lab: &mut Lab, peer: Peer) -> Result<()> {
    requirements::command("restic", "restic")?;
    let cluster = Cluster::form(lab, peer, 1, 0)?;
    let dir = tempfile::tempdir_in(cluster.lab.dir())?;
    let key = file(cluster.lab, "backup.key", &shoal(&cluster, "backup key")?)?;
    shoal(&cluster, &format!("backup destination set {}/repository", dir.path().display()))?;

    let list =
        || bash(dir.path(), &format!("restic --no-cache --no-lock -r repository -p {key} snapshots --json"));
    let megabytes =
        || anyhow::Ok(bash(dir.path(), "du -sm repository/data | cut -f1")?.trim().parse::<u64>()?);
    let hour = || SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() / 3600;

    let first_hour = hour();
    let old = release(&cluster)?;
    wait::until("the backup of the release", BACKUP_MAX, POLL, || ensure_contains(&list()?, "needs="))?;
    ensure_contains(&list()?, &old)?;

    // The last backup of an hour stays for a day.
    let new = release(&cluster)?;
    let (is_expired, _) = wait::until("the expiry of the old image", BACKUP_MAX, POLL, || {
        shoal(&cluster, "backup create")?;
        let listed = list()?;
        ensure_contains(&listed, &new)?;
        ensure!(!listed.contains(&old) || hour() != first_hour, "the image is still listed");
        Ok(!listed.contains(&old))
    })?;

    let before = megabytes()?;
    shoal(&cluster, "backup destination verify")?;
    ensure!(!is_expired || megabytes()? + 4 < before, "the data of the old image remains");

    // The layers that the two images have shared are still there.
    shoal(&cluster, "service scale shop_web=0")?;
    wait::until("the removal of the image", START_MAX, POLL, || {
        cluster.lab.docker(1, &["system", "prune", "--all", "--force"])?;
        let images = cluster.lab.docker(1, &["images", "--quiet", "--no-trunc"])?.text();
        wait::seen(!images.contains(&new), || images.clone())
    })?;
    shoal(&cluster, "service scale --detach shop_web=1")?;
    cluster.await_running("shop_web", 1, &[], BACKUP_MAX).map(drop)
}
