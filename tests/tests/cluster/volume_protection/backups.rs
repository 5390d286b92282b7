//! Off-site backups.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use shoal_tests::cluster::{Cluster, Peer, Role};
use shoal_tests::ingress::{Pebble, await_ok, create_python, shoal};
use shoal_tests::lab::{Lab, Process};
use shoal_tests::migration::file;
use shoal_tests::protection::*;
use shoal_tests::{postgres, requirements, wait};

use super::ensure_fails;
use crate::{START_MAX, ensure_contains, eventually};

const SITE: &str = "https://app.example.com/";

/// h1 and h2 are destroyed, and h3 and h4 replace them. h5 has the bucket.
pub(super) fn total_loss(lab: &mut Lab, peer: Peer) -> Result<()> {
    postgres::import_image(lab, &[2, 4])?;
    let s3 = S3::start(lab, 5)?;
    let mut cluster = Cluster::form(lab, peer, 1, 1)?;
    let set = format!("backup destination set {} {}", s3.url, s3.flags);
    ensure_fails(&cluster, &set, "shoal cluster backup key")?;
    let key = file(cluster.lab, "backup.key", &shoal(&cluster, "backup key")?)?;
    ensure_fails(&cluster, &set.replace("id minio", "id other"), "key")?;
    shoal(&cluster, &set)?;

    let servers = (Pebble::start_dns(cluster.lab.host(5), 1)?, Pebble::start(cluster.lab.host(5))?);
    let root = servers.1.root.clone();
    shoal(&cluster, &format!("ingress enable {}", servers.1.flags))?;
    create_python(&cluster, "http", "app", &["--label", "shoal.route=app.example.com:80"])?;
    cluster.place_on(2, &["db"], || create_postgres(&cluster, "volume.backup=daily volume.pause=10s"))?;
    await_ok(cluster.lab.host(5), 1, SITE, &["--cacert", &root])?;
    drop(servers);
    let insert = "CREATE TABLE IF NOT EXISTS orders AS SELECT generate_series(1, 1000)";
    eventually("the database", || psql(cluster.lab.host(1), insert))?;
    shoal(&cluster, "volume backup pg")?;

    cluster.lab.power_off(&[1, 2]);
    for host in [1, 2].map(|host| cluster.lab.host(host)) {
        fs::remove_dir_all(host.node_data())?;
        fs::remove_dir_all(host.dir().join("engine"))?;
    }
    [3, 4].into_iter().try_for_each(|host| cluster.start(host))?;
    let on_new = |args: &str| cluster.shoal(3, &Vec::from_iter(args.split_whitespace()));
    let backup = cluster.lab.dir().join("cluster.backup").display().to_string();
    on_new(&format!("backup download --from {} {} --key-file {key} --output {backup}", s3.url, s3.flags))?;
    on_new(&format!(
        "backup restore {backup} --key-file {key} --advertise-addr {}",
        cluster.lab.host(3).address()
    ))?;
    cluster.join(4, Role::Worker, 3)?;
    on_new("node rm --force h1 h2")?;
    // It has a writable bind mount. Its image was only on the lost hosts, and comes from the bucket.
    on_new("backup resume app")?;
    on_new("volume restore pg --replace --node h4 --yes")?;
    let count = eventually("the database", || psql(cluster.lab.host(3), "SELECT count(*) FROM orders"))?;
    ensure!(count == "1000", "the database has {count} rows");
    // The CA is gone, so this is the earlier certificate.
    await_ok(cluster.lab.host(5), 3, SITE, &["--cacert", &root])?;

    for (refused, remedy) in
        [("volume backup pg", "destination takeover"), ("backup destination takeover", "--yes")]
    {
        let error = on_new(refused).err().with_context(|| format!("shoal {refused} succeeded"))?;
        ensure_contains(&format!("{error:#}"), remedy)?;
    }
    on_new("backup destination takeover --yes")?;
    on_new("volume backup pg")?;

    let id = on_new("volume backups pg --quiet")?.lines().next().context("no backup")?.to_owned();
    on_new(&format!("volume restore pg {id} --name copy --node h3"))?;
    let (plain, copy) = (cluster.lab.dir().join("plain"), cluster.lab.host(3).volume_dir("copy"));
    let script = format!(
        "set -o pipefail; mkdir {0}; cd {0}
        {1} restic --no-cache -r {2} -p {key} restore {id} --target .; diff -r pg {3}",
        plain.display(),
        s3.variables,
        s3.url,
        copy.display()
    );
    cluster.lab.host(3).inside().run(&["bash", "-ec", &script]).map(drop)
}

/// Gets a deleted file back from a backup that was taken while its replica was damaged.
fn restore_one_file(cluster: &Cluster<'_>) -> Result<()> {
    let host = cluster.lab.host(3);
    let note = host.volume_dir("two").join("note");
    fs::write(&note, "original")?;
    shoal(cluster, "volume backup one")?;

    let damage = "f=$(echo shoal-replicas/*/volumes/two/data/note); printf X | dd of=$f conv=notrunc
        touch -r volumes/two/_data/note $f";
    bash(&host.dir().join("engine"), damage)?;
    shoal(cluster, "volume backup one")?;

    fs::remove_file(&note)?;
    ensure_contains(&shoal(cluster, "volume files two")?, "note")?;
    shoal(cluster, "volume restore two --path note")?;
    ensure_contains(&fs::read_to_string(&note)?, "original")
}

pub(super) fn sftp(lab: &mut Lab, peer: Peer) -> Result<()> {
    let sshd = requirements::command("sshd", "openssh-server")?;
    requirements::command("restic", "restic")?;
    let cluster = Cluster::form(lab, peer, 2, 1)?;
    let (server, dir) = (cluster.lab.host(4), tempfile::tempdir_in(cluster.lab.dir())?);
    let (address, home) = (server.address(), dir.path().display());
    let setup = format!(
        "for key in host key; do ssh-keygen -q -t ed25519 -N '' -f $key; done; mkdir -p /run/sshd
        echo {address} $(cat host.pub) >known; echo {address} $(cat key.pub) >wrong
        printf '%s\\n' 'HostKey {home}/host' 'AuthorizedKeysFile {home}/key.pub' 'StrictModes no' 'PidFile none' \
            'Subsystem sftp internal-sftp' >config"
    );
    bash(dir.path(), &setup)?;
    let daemon = Process::start(
        server,
        "sshd",
        &[&sshd.to_string_lossy(), "-D", "-e", "-f", &format!("{home}/config")],
    )?;
    eventually("sshd", || ensure_contains(&daemon.output(), "listening"))?;
    shoal(&cluster, "backup key")?;
    let set =
        format!("backup destination set sftp:root@{address}:{home}/repository --ssh-key-file {home}/key");
    ensure_fails(&cluster, &format!("{set} --known-hosts-file {home}/wrong"), "host key")?;
    shoal(&cluster, &format!("{set} --known-hosts-file {home}/known"))?;

    cluster.place_on(3, &["ledger"], || {
        create_ledger(&cluster, "volume.backup=1h volume.backup.keep=last=1 volume.pause=10s", &[])
    })?;
    let key = file(cluster.lab, "backup.key", &shoal(&cluster, "backup key --rotate")?)?;
    // The simulator checks which backups expire. Here, restic only has to remove some.
    for _ in 0..2 {
        eventually("a backup", || shoal(&cluster, "volume backup one"))?;
    }
    eventually("the retention", || {
        let backups: Value = serde_json::from_str(&shoal(&cluster, "volume backups --format json")?)?;
        ensure!(backups.as_array().map(Vec::len) == Some(2), "expected one backup of each volume: {backups}");
        Ok(())
    })?;
    bash(dir.path(), &format!("restic --no-cache --no-lock -r repository -p {key} snapshots"))?;

    let host = cluster.lab.host(3);
    restore_one_file(&cluster)?;
    fs::write(host.volume_dir("two").join("later"), "")?;
    ensure_fails(&cluster, "volume restore one --replace", "--yes")?;
    cluster.lab.docker(3, &["create", "--name", "other", "-v", "two:/two", "busybox:latest", "true"])?;
    ensure_fails(&cluster, "volume restore one --replace --yes", "container other: remove that container")?;
    cluster.lab.docker(3, &["rm", "other"])?;
    shoal(&cluster, "volume restore one --replace --yes")?;
    cluster.await_running("ledger", 1, &[], START_MAX)?;
    let found =
        bash(&host.dir().join("engine/volumes"), "ls one/_data two/_data; ls two.replaced-*/_data/later")?;
    ensure!(!found.contains("corrupt") && found.matches("later").count() == 1, "unexpected files: {found}");

    shoal(&cluster, "backup destination verify")?;
    bash(
        dir.path(),
        "f=$(ls -S repository/data/*/* | sed -n 1p); chmod u+w $f; echo damage | dd of=$f bs=1 seek=99 conv=notrunc",
    )?;
    ensure_fails(&cluster, "backup destination verify", "failed to verify the backups")?;
    drop(daemon);
    ensure_fails(&cluster, "volume backup one", "connection refused")?;
    eventually("the alerts", || {
        let doctor = cluster.try_shoal(1, &["doctor"])?.text();
        wait::seen(
            doctor.contains("verification of the backups") && doctor.contains("backup of volume one, two"),
            || doctor.clone(),
        )
    })
}
