//! Recovery points and replicas.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::ingress::shoal;
use shoal_tests::lab::{Lab, Process};
use shoal_tests::postgres::{self, Writers};
use shoal_tests::protection::*;
use shoal_tests::runner::runs_long;
use shoal_tests::wait;

use super::ensure_fails;
use crate::{START_MAX, ensure_contains, eventually};

const FREQUENT: &str = "volume.replicas=1 volume.replicas.interval=2s volume.pause=10s";

/// Checks `count` different recovery points of `volumes`.
fn check_points(
    cluster: &Cluster<'_>,
    volumes: &[&str],
    count: usize,
    check: impl Fn(&Path) -> Result<()>,
) -> Result<()> {
    let (dir, mut last) = (tempfile::tempdir()?, String::new());
    fs::set_permissions(dir.path(), Permissions::from_mode(0o755))?;
    let host = host_of(&await_replica(cluster, volumes[0], &Value::Null)?)?;
    for number in 1..=count {
        last = eventually("a new recovery point", || {
            let point = copy_replicas(cluster.lab, host, volumes, dir.path())?;
            wait::seen(point != last, || volume(cluster, volumes[0]).unwrap_or_default().to_string())
                .map(|()| point)
        })?;
        check(dir.path()).with_context(|| format!("point {number} of {volumes:?} is inconsistent"))?;
    }
    Ok(())
}

/// Waits for a round that has started after this call.
fn await_next_round(cluster: &Cluster<'_>, name: &str) -> Result<Value> {
    (0..3).try_fold(Value::Null, |last, _| await_replica(cluster, name, &last))
}

fn await_ledger(cluster: &Cluster<'_>) -> Result<()> {
    cluster.await_running("ledger", 1, &[], START_MAX)?;
    await_next_round(cluster, "one").map(drop)
}

pub(super) fn consistency(lab: &mut Lab, peer: Peer) -> Result<()> {
    postgres::import_image(lab, &[1, 2])?;
    let (cluster, count) = (Cluster::form(lab, peer, 1, 1)?, if runs_long() { 100 } else { 2 });
    let client = cluster.lab.host(1);
    create_postgres(&cluster, "")?;
    init_pgbench(client, 1)?;
    shoal(
        &cluster,
        &format!(
            "service update --detach --label-add=shoal.{} db",
            FREQUENT.replace(' ', " --label-add=shoal.")
        ),
    )?;
    let load = start_pgbench(client, Duration::from_secs(3600))?;
    let checkpoints =
        format!("while psql -h {} -U postgres -c CHECKPOINT; do sleep 0.2; done", client.address());
    let checkpoints = Process::start(client, "checkpoints", &["sh", "-c", &checkpoints])?;
    check_points(&cluster, &["pg"], count, |dir| check_postgres(&dir.join("pg")))?;
    ensure!(
        !load.output().contains("abort") && cluster.tasks(1, "db")?.len() == 1,
        "queries failed: {}",
        load.output()
    );
    drop((load, checkpoints));

    create_ledger(&cluster, FREQUENT, &[])?;
    await_ledger(&cluster)?;
    let check = |dir: &Path| check_ledger(&dir.join("one"), &dir.join("two")).map(drop);
    check_points(&cluster, &["one", "two"], count, check)?;
    shoal(&cluster, "service update --detach --label-add=shoal.volume.pause=off ledger")?;
    let error = check_points(&cluster, &["one", "two"], 50, check)
        .err()
        .context("the check passes without a pause")?;
    ensure_contains(&error.to_string(), "is inconsistent")
}

pub(super) fn automatic_promotion(lab: &mut Lab, peer: Peer) -> Result<()> {
    postgres::import_image(lab, &[1, 3])?;
    lab.discard_after_use();
    let mut cluster = Cluster::form(lab, peer, 1, 2)?;
    cluster.place_on(3, &["db"], || create_postgres(&cluster, "failure.at-most-one=true"))?;
    cluster.set_availability(1, "pause")?;
    let labels = format!("{FREQUENT} volume.replicas.promote-max-age=1m").replace(' ', " --label-add=shoal.");
    shoal(&cluster, &format!("service update --detach --label-add=shoal.{labels} db"))?;
    let images = || Ok::<_, anyhow::Error>(cluster.lab.docker(2, &["images", "--all", "--quiet"])?.text());
    let own = cluster.lab.docker(1, &["images", "--quiet", postgres::IMAGE])?.text();
    eventually("the image on the replica's node", || ensure_contains(&images()?, own.trim()))?;
    let server = cluster.lab.host(1).address_with(5432).parse()?;
    let writers = Writers::start(cluster.lab.host(1).inside(), &[server])?;
    eventually("writes", || writers.ensure_reached(20))?;
    let replicated = writers.acknowledged();
    let target = host_of(&await_next_round(&cluster, "pg")?)?;
    ensure_contains(
        &shoal(&cluster, "plan node lost h3")?,
        &format!("replica on h{target} is promoted automatically"),
    )?;
    ensure_fails(&cluster, "volume promote pg --yes", "shoal volume move")?;

    cluster.lab.power_off(&[3]);
    let next = writers.next_id() + 5;
    wait::until("writes after the promotion", START_MAX * 2, Duration::from_millis(100), || {
        writers.ensure_reached(next)
    })?;
    ensure!(
        postgres::rows(cluster.lab.host(1).inside(), server)?.is_superset(&replicated),
        "replicated rows are lost"
    );
    ensure_contains(&shoal(&cluster, "history db")?, "promoted the replica of volume pg")?;

    cluster.lab.power_on(&[3])?;
    cluster.start(3)?;
    eventually("the renaming of the old data", || {
        let names = cluster.lab.docker(3, &["volume", "ls", "--quiet"])?.text();
        wait::seen(names.trim().starts_with("pg.replaced-"), || names.clone())?;
        Ok(fs::metadata(cluster.lab.host(3).volume_dir(names.trim()).join("PG_VERSION"))?)
    })?;
    await_replica(&cluster, "pg", &Value::Null).map(drop)
}

pub(super) fn crashes(lab: &mut Lab, peer: Peer) -> Result<()> {
    lab.discard_after_use();
    let images = [4, 5].map(|host| mount_xfs(lab.host(host), &lab.host(host).replica_dir(), "2G"));
    let images = images.into_iter().collect::<Result<Vec<_>>>()?;
    let mut cluster = Cluster::form(lab, peer, 3, 2)?;
    create_ledger(
        &cluster,
        "volume.replicas=1 volume.replicas.interval=1s volume.pause=10s",
        &["--constraint=node.role==worker"],
    )?;
    for turn in 0..16 {
        await_ledger(&cluster)?;
        let target = host_of(&await_replica(&cluster, "one", &Value::Null)?)?;
        let (source, dir) = (9 - target, cluster.lab.host(target).replica_dir().display().to_string());
        // The delays spread the crashes over the next round, which starts when its first journal
        // appears.
        let started = format!(
            "timeout 30 sh -c 'until ls {dir}/*/volumes/one/journal-* 2>/dev/null; do :; done'; sleep 0.0{turn:02}; "
        );
        let power_cut = if turn % 4 == 3 { format!("xfs_io -x -c shutdown {dir}") } else { String::new() };
        cluster
            .lab
            .host(target)
            .inside()
            .script(&format!("{started}sleep {}; {power_cut}", f64::from(turn / 4) * 0.06))?;
        let others =
            [vec![], vec![cluster.leader(1)?], vec![target], vec![target]][turn as usize % 4].clone();
        others.iter().chain([&source]).try_for_each(|host| cluster.kill(*host))?;
        if turn % 4 == 3 {
            cluster
                .lab
                .host(target)
                .inside()
                .script(&format!("umount {dir}; mount -o loop {} {dir}", images[target - 4]))?;
        }
        others.iter().try_for_each(|host| cluster.start(*host))?;
        cluster.await_state(1, source, "down", START_MAX)?;
        cluster.await_state(1, target, "ready", START_MAX)?;
        shoal(&cluster, "volume promote two --yes --timeout 50s")
            .with_context(|| format!("in turn {turn}"))?;
        cluster.start(source)?;
        await_ledger(&cluster)?;
        let verdict = fs::read_to_string(cluster.lab.host(target).volume_dir("one").join("corrupt"));
        ensure!(verdict.is_err(), "the replica was inconsistent in turn {turn}: {verdict:?}");
    }
    Ok(())
}

pub(super) fn pauses(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = Cluster::form(lab, peer, 1, 1)?;
    let health = ["--health-cmd=true", "--health-interval=2s", "--health-retries=1"];
    let commands = [
        "--label=shoal.volume.before=echo before >>/one/log",
        "--label=shoal.volume.after=echo after >>/one/log",
    ];
    let labels = "volume.replicas=1 volume.replicas.interval=1s";
    cluster
        .place_on(2, &["ledger"], || create_ledger(&cluster, labels, &[&health[..], &commands].concat()))?;
    let data = cluster.lab.host(2).volume_dir("one");
    // Reading this file takes most of each pause.
    bash(&data, "head -c 300M /dev/zero >large")?;
    let touching =
        format!("while chmod 600 {}/large; do sleep 0.2; done </dev/null >/dev/null 2>&1 &", data.display());
    cluster.lab.host(2).inside().script(&touching)?;
    check_points(&cluster, &["one"], 8, |dir| {
        let log = fs::read_to_string(dir.join("one/log"))?;
        wait::seen(log.replace("before\nafter\n", "") == "before\n", || log.clone())
    })?;
    ensure!(cluster.tasks(1, "ledger")?.len() == 1, "a health check failed: {}", cluster.why("ledger"));

    let update = |cluster: &Cluster<'_>, label: &str| {
        cluster.shoal(1, &["service", "update", "--detach", label, "ledger"])
    };
    let await_alert = |cluster: &Cluster<'_>, text| {
        eventually("the alert", || ensure_contains(&shoal(cluster, "top --once")?, text))
    };
    update(&cluster, "--label-add=shoal.volume.before=echo no space; exit 7")?;
    await_alert(&cluster, "exited with code 7")?;
    eventually("the output", || ensure_contains(&shoal(&cluster, "volume inspect one")?, "7: no space"))?;
    update(&cluster, "--label-rm=shoal.volume.before")?;
    update(&cluster, "--label-add=shoal.volume.pause=2ms")?;
    await_alert(&cluster, "more than 2ms: run")?;
    update(&cluster, "--label-add=shoal.volume.pause=1s")?;

    for signal in ["KILL", "STOP"] {
        let marker = cluster.lab.host(2).node_data().join("paused-containers");
        // The marker's path is valid only on the host, which can have its own cgroup hierarchy.
        let root = cluster.lab.host(2).inside().path("");
        let is_frozen = |file: &str| -> Result<bool> {
            let state = fs::read_to_string(format!("{root}{}", file.trim()))?;
            Ok(["FROZEN", "1"].contains(&state.trim()))
        };
        let (freezer, _) = wait::until("a pause", START_MAX, Duration::from_millis(1), || {
            let file = fs::read_to_string(&marker)?;
            wait::seen(is_frozen(&file)?, String::new).map(|()| file)
        })?;
        cluster.lab.host(2).signal_node(signal)?;
        let is_thawed =
            || is_frozen(&freezer).and_then(|is_frozen: bool| wait::seen(!is_frozen, String::new));
        let (_, took) = wait::until("the end of the pause", START_MAX, Duration::from_millis(5), is_thawed)?;
        println!("the container resumed {took:?} after SIG{signal}");
        cluster.kill(2).ok();
        cluster.start(2)?;
    }

    let container = cluster.lab.docker(2, &["ps", "--quiet"])?.text();
    update(&cluster, "--label-rm=shoal.volume.after")?;
    eventually("the user's pause", || {
        wait::seen(cluster.lab.docker(2, &["pause", container.trim()])?.ok(), String::new)
    })?;
    let state = || bash(&data, "sha256sum counter");
    let before = state()?;
    sleep(Duration::from_secs(3));
    ensure!(state()? == before, "a round resumed a container that a user had paused");
    Ok(fs::remove_file(data.join("large"))?)
}

pub(super) fn storage(lab: &mut Lab, peer: Peer) -> Result<()> {
    lab.discard_after_use();
    let dir = lab.host(1).replica_dir().display().to_string();
    lab.host(1).inside().script(&format!("mkdir {dir}; mount -t tmpfs -o size=64m none {dir}"))?;
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    let create =
        "service create --detach --name db --init --mount source=data,target=/data busybox:latest sleep 1d";
    cluster.place_on(2, &["db"], || shoal(&cluster, create))?;
    let (lab, data) = (&*cluster.lab, cluster.lab.host(2).volume_dir("data"));
    let content = bash(&data, "mknod device c 1 3; head -c 32M /dev/urandom >file; sha256sum file")?;
    ensure_contains(&cluster.try_shoal(1, &["doctor"])?.text(), "no replica and no backup: data")?;
    ensure_contains(&shoal(&cluster, "plan node lost h2")?, "loses all data")?;
    shoal(
        &cluster,
        "service update --detach --label-add shoal.volume.replicas=1 --label-add shoal.volume.replicas.interval=1s db",
    )?;
    await_replica(&cluster, "data", &Value::Null)?;
    lab.docker(1, &["system", "prune", "--force", "--volumes"])?;

    let await_alert = |text| {
        eventually("the alert", || ensure_contains(&volume(&cluster, "data")?["Alerts"].to_string(), text))
    };
    // The file must appear at once, or a round could copy a part of it that fits.
    bash(&data, "head -c 64M /dev/urandom >../large; mv ../large .")?;
    await_alert("the disk is full")?;
    bash(&data, "rm file large")?;
    await_alert("lost all its files")?;
    shoal(&cluster, "volume promote data --force --yes")?;
    ensure!(
        bash(&lab.host(1).volume_dir("data"), "sha256sum file")? == content,
        "the replica has other data"
    );

    await_replica(&cluster, "data", &Value::Null)?;
    shoal(&cluster, "node drain --with-volumes h1")?;
    ensure!(bash(&data, "sha256sum file")? == content, "the move changed the data");
    let moves = cluster.api(1).get("/shoal/v1/volume-moves")?;
    ensure!(moves[0]["CopiedBytes"].as_u64() < Some(1 << 20), "the move did not use the replica: {moves}");
    eventually("the size to be measured", || {
        ensure_contains(&lab.host(1).metrics()?.text(), "shoal_volume_size_bytes{volume=\"data\"} 335")
    })
}
