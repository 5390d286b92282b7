//! Backups, and restores after the loss of all managers.

use std::fs;
use std::io::Write as _;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use shoal_tests::clients::services;
use shoal_tests::cluster::{Cluster, Peer, Role, containers};
use shoal_tests::engine;
use shoal_tests::lab::{Lab, address};
use shoal_tests::prometheus::Page;
use shoal_tests::runner::Scenario;

use super::{START_MAX, ensure_contains, eventually, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("disaster_recovery_guide_keeps_identities_and_containers", disaster_recovery).core(),
    ours(
        "restore_on_new_host_keeps_newer_containers_and_old_manager_follows_on_command",
        restore_on_new_host,
    )
    .long(),
    ours("damaged_backup_changes_nothing_and_wiped_manager_keeps_its_containers", restore_in_place)
        .light()
        .long(),
    ours("held_cron_job_is_resumed_with_a_warning", resume).light().long(),
    ours("container_of_wiped_node_blocks_its_volume_until_removed", wiped_node_rejoins).light().long(),
    ours("full_state_rejects_growth_and_survives_restart_and_restore", full_state).light().long(),
    ours("tenant_at_every_limit_leaves_the_cluster_working", full_tenant).light().long(),
];

const DATA: [&str; 2] = ["--mount", "source=data,target=/data"];

/// The paths of a backup and its key.
struct Backup {
    file: String,
    key: String,
}

impl Backup {
    /// Creates the key and downloads a new backup of h1.
    fn take(cluster: &Cluster<'_>) -> Result<Self> {
        // An earlier scenario in this lab may have left the directory.
        let dir = cluster.lab.dir().join("backups");
        let _ = fs::remove_dir_all(&dir);
        fs::create_dir(&dir)?;
        let [file, key] = ["cluster.backup", "key"].map(|name| dir.join(name).display().to_string());
        fs::write(&key, cluster.shoal(1, &["backup", "key"])?)?;
        cluster.shoal(1, &["backup", "create", "--output", &file])?;
        Ok(Self { file, key })
    }

    fn args<'a>(&'a self, subcommand: &'a str) -> [&'a str; 5] {
        ["backup", subcommand, &self.file, "--key-file", &self.key]
    }
}

fn await_recovery(cluster: &Cluster<'_>, at: usize) -> Result<()> {
    eventually("the recovery", || {
        ensure_contains(&cluster.shoal(at, &["backup", "status"])?, "have recovered")
    })
}

fn disaster_recovery(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = Cluster::form(lab, peer, 3, 0)?;
    cluster.docker(1, &["node", "update", "--label-add", "disk=ssd", "h2"])?;
    cluster.docker(1, &["network", "create", "--driver", "overlay", "back"])?;
    cluster.create(1, "db", 1, &[&DATA[..], &["--constraint", "node.labels.disk==ssd"]].concat())?;
    let create = "service create --init --detach --no-resolve-image --name web --network back --publish 8080:80 \
                  --constraint node.hostname==h3 busybox:latest httpd -f -h /etc";
    cluster.docker(1, &create.split_whitespace().collect::<Vec<_>>())?;
    ["db", "web"].into_iter().try_for_each(|service| cluster.await_tasks(service, 1))?;
    let nodes = |cluster: &Cluster<'_>| {
        let format = "{{.ID}} {{.Spec.Role}} {{.Spec.Labels}}";
        cluster.docker(2, &["node", "inspect", "--format", format, "h1", "h2", "h3"])
    };
    let before = (nodes(&cluster)?, containers(&cluster)?);

    let (output, _) = cluster.recover_from_disaster()?;
    ["Nothing was changed", "is not complete", "have recovered"]
        .iter()
        .try_for_each(|it| ensure_contains(&output, it))?;
    let after = (nodes(&cluster)?, containers(&cluster)?);
    ensure!(after == before, "nodes or tasks have changed: now {after:?}, previously {before:?}");
    for host in 1..=3 {
        eventually("web to respond", || {
            cluster.lab.host(host).http(&format!("{}:8080", address(host)), "/hosts")
        })?;
    }
    cluster.kill(1)?;
    eventually("the other managers to elect a leader", || {
        cluster.docker(2, &["node", "update", "--label-add", "a=b", "h3"])
    })?;
    cluster.update(2, "db", &["--force"])
}

fn restore_on_new_host(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = Cluster::form(lab, peer, 1, 1)?;
    cluster.set_availability(1, "drain")?;
    cluster.create(1, "db", 1, &DATA)?;
    cluster.await_running("db", 1, &[], START_MAX)?;
    let backup = Backup::take(&cluster)?;

    // A node, a network, a service and a revision that the backup does not have.
    cluster.start(3)?;
    cluster.join(3, Role::Worker, 1)?;
    cluster.docker(1, &["network", "create", "--driver", "overlay", "back"])?;
    let create = "service create --init --detach --no-resolve-image --name web --network back --publish 8080:80 \
                  --constraint node.hostname==h3 busybox:latest httpd -f -h /etc";
    cluster.docker(1, &create.split_whitespace().collect::<Vec<_>>())?;
    cluster.update(1, "db", &["--env-add", "REVISION=2"])?;
    let serves = |cluster: &Cluster<'_>, host: usize| {
        let response = cluster.lab.host(host).http(&format!("{}:8080", address(host)), "/hosts")?;
        ensure!(response.status == 200, "port 8080 of h{host} returned {}", response.status);
        Ok(())
    };
    eventually("web to respond", || serves(&cluster, 2))?;
    cluster.start(4)?;
    let refused = cluster.try_shoal(4, &backup.args("restore"))?;
    ensure_contains(&refused.text(), "still has a leader")?;
    let before = containers(&cluster)?;

    cluster.kill(1)?;
    let output = cluster.shoal(4, &backup.args("restore"))?;
    ensure!(
        !output.contains("HELD SERVICE") && output.contains("h1"),
        "expected to await only h1:\n{output}"
    );
    serves(&cluster, 2).context("the published port failed after the restore")?;
    eventually("the new manager to serve web", || serves(&cluster, 4))?;
    ensure_contains(&cluster.docker(4, &["service", "inspect", "db"])?, "REVISION=2")?;

    cluster.restart(1)?;
    eventually("h1 to refuse", || {
        ensure_contains(&cluster.shoal(4, &["backup", "status"])?, "shoal cluster backup follow")
    })?;
    cluster.shoal(1, &["backup", "follow"])?;
    await_recovery(&cluster, 4)?;
    cluster.await_ready(4, 4)?;
    ensure_contains(&cluster.docker(1, &["node", "ls"])?, "h4")?;
    let after = containers(&cluster)?;
    ensure!(after == before, "tasks were replaced: now {after:?}, previously {before:?}");
    Ok(())
}

fn restore_in_place(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = Cluster::new(lab, peer);
    cluster.lab.host_mut(1).start_node(&["--backup-interval", "1s", "--backup-keep", "2"])?;
    cluster.init(1)?;
    ensure_contains(&cluster.try_shoal(1, &["backup", "create"])?.text(), "shoal cluster backup key")?;
    cluster.create(1, "db", 1, &DATA)?;
    cluster.await_tasks("db", 1)?;
    let (backup, before) = (Backup::take(&cluster)?, containers(&cluster)?);
    let automatic = || -> Result<Vec<String>> {
        let names = cluster.shoal(1, &["backup", "ls", "--quiet"])?;
        ensure_contains(&names, "-manual.backup")?;
        Ok(names.lines().filter(|name| name.ends_with("-auto.backup")).map(str::to_owned).collect())
    };
    let first = eventually("an automatic backup", || automatic()?.pop().context("there is none"))?;
    eventually("the first backup to expire", || {
        let names = automatic()?;
        ensure!(names.len() == 2 && !names.contains(&first), "found {names:?}");
        Ok(())
    })?;
    let metrics = Page::parse(&cluster.lab.host(1).metrics()?.text());
    ensure!(
        metrics.sum("shoal_backup_last_success_timestamp_seconds") > Some(0.0),
        "no backup in the metrics"
    );

    cluster.kill(1)?;
    let data = cluster.lab.host(1).node_data();
    fs::remove_dir_all(&data)?;
    cluster.start(1)?;
    let mut bytes = fs::read(&backup.file)?;
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    let damaged = Backup { file: format!("{}.damaged", backup.file), key: backup.key.clone() };
    fs::write(&damaged.file, bytes)?;
    let wrong = Backup { file: backup.file.clone(), key: format!("{}.wrong", backup.key) };
    fs::write(&wrong.key, format!("SHOALBK-1-{}", "A".repeat(43)))?;
    for (unusable, error) in [(damaged, "is damaged or incomplete"), (wrong, "wrong backup key")] {
        for subcommand in ["verify", "restore"] {
            let output = cluster.try_shoal(1, &unusable.args(subcommand))?;
            ensure!(output.code == Some(1), "`{subcommand}` exited with {:?}", output.code);
            ensure_contains(&output.text(), error)?;
        }
    }
    ensure!(!data.join("raft").exists(), "a rejected restore created the Raft directory");

    ensure_contains(&cluster.shoal(1, &backup.args("verify"))?, "1 service")?;
    ensure_contains(&cluster.shoal(1, &backup.args("restore"))?, "have recovered")?;
    cluster.await_ready(1, 1)?;
    ensure!(services(&cluster.api(1))?.contains("db"), "service db was lost");
    let after = containers(&cluster)?;
    ensure!(after == before, "tasks were replaced: now {after:?}, previously {before:?}");
    cluster.update(1, "db", &["--force"])
}

fn resume(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = Cluster::form(lab, peer, 1, 0)?;
    let create = "service create --detach --name report --mode replicated-job --schedule @yearly \
                  --mount source=data,target=/data busybox:latest true";
    cluster.shoal(1, &create.split_whitespace().collect::<Vec<_>>())?;
    let backup = Backup::take(&cluster)?;
    cluster.kill(1)?;
    fs::remove_dir_all(cluster.lab.host(1).node_data())?;
    cluster.start(1)?;
    ensure_contains(&cluster.try_shoal(1, &backup.args("restore"))?.text(), "HELD SERVICE")?;
    let unknown = cluster.try_shoal(1, &["backup", "resume", "unknown"])?;
    ensure!(!unknown.ok(), "resumed a service that does not exist: {}", unknown.text());
    let resumed = cluster.try_shoal(1, &["backup", "resume", "report"])?;
    ensure!(resumed.ok(), "failed to resume the job: {}", resumed.text());
    ensure_contains(&resumed.text(), "warning: resumed report, although")?;
    await_recovery(&cluster, 1)
}

fn wiped_node_rejoins(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = Cluster::form(lab, peer, 1, 1)?;
    cluster.set_availability(1, "drain")?;
    cluster.create(1, "db", 1, &DATA)?;
    cluster.await_running("db", 1, &[], START_MAX)?;
    let old = engine::running(&cluster.lab.host(2).engine())?.pop().context("h2 has no container")?;
    cluster.kill(2)?;
    fs::remove_dir_all(cluster.lab.host(2).node_data())?;
    cluster.shoal(1, &["node", "rm", "--force", "h2"])?;
    // The engine reports creation times in seconds.
    std::thread::sleep(Duration::from_secs(1));
    cluster.start(2)?;
    cluster.join(2, Role::Worker, 1)?;
    eventually("the volume to be pinned", || cluster.shoal(1, &["volume", "pin", "data", "h2"]))?;
    eventually("the new task to wait", || {
        ensure_contains(&serde_json::to_string(&cluster.tasks(1, "db")?)?, "of an earlier node on this host")
    })?;
    ensure_contains(&cluster.try_shoal(1, &["doctor"])?.text(), "manages these task containers: db.1.")?;
    ensure!(cluster.lab.docker(2, &["rm", "--force", &old.id])?.ok(), "failed to remove the old container");
    cluster.await_running("db", 1, &[], START_MAX).map(drop)
}

fn full_state(lab: &mut Lab, peer: Peer) -> Result<()> {
    const OVER_BUDGET: &str = "would exceed its budget of 24 MiB";
    let mut cluster = Cluster::form(lab, peer, 1, 0)?;
    cluster.shoal(1, &["swarm", "update", "--state-budget", "24m", "--snapshot-interval", "100"])?;
    cluster.create(1, "web", 1, &[])?;
    let file = cluster.lab.dir().join("large-config");
    fs::write(&file, vec![b'x'; 990_000])?;
    let file = file.display().to_string();
    let create = |cluster: &Cluster<'_>, name: &str| cluster.try_shoal(1, &["config", "create", name, &file]);
    for n in 0..25 {
        let created = create(&cluster, &format!("config-{n}"))?;
        ensure!(created.ok(), "config {n} was rejected: {}", created.text());
    }
    ensure_contains(&create(&cluster, "extra")?.text(), OVER_BUDGET)?;
    ensure_contains(&cluster.docker_fails(1, &["service", "scale", "--detach", "web=5000"])?, OVER_BUDGET)?;
    ensure_contains(&cluster.shoal(1, &["top", "--once"])?, "of its state budget")?;

    // Further log entries start a snapshot that is larger than any single message.
    let snapshot = cluster.lab.host(1).node_data().join("raft/snapshot");
    for n in 0..110 {
        cluster.shoal(1, &["swarm", "update", "--task-history-limit", &(1 + n % 2).to_string()])?;
    }
    eventually("a large snapshot", || {
        let size = fs::metadata(&snapshot)?.len();
        ensure!(size > 24_000_000, "the snapshot has {size} bytes");
        Ok(())
    })?;
    let backup = Backup::take(&cluster)?;
    let has_all_configs = |cluster: &Cluster<'_>| {
        eventually("the configs", || {
            let count = cluster.shoal(1, &["config", "ls", "--quiet"])?.lines().count();
            ensure!(count == 25, "found {count} configs");
            Ok(())
        })?;
        let metrics = Page::parse(&cluster.lab.host(1).metrics()?.text());
        ensure!(metrics.sum("shoal_store_size_bytes") > Some(24e6), "the size is missing from the metrics");
        ensure_contains(&create(cluster, "extra")?.text(), OVER_BUDGET)
    };
    cluster.kill(1)?;
    cluster.restart(1)?;
    has_all_configs(&cluster).context("after a restart")?;

    cluster.kill(1)?;
    fs::remove_dir_all(cluster.lab.host(1).node_data())?;
    cluster.start(1)?;
    cluster.shoal(1, &backup.args("restore"))?;
    has_all_configs(&cluster).context("after a restore")?;

    cluster.shoal(1, &["config", "rm", "config-0"])?;
    ensure!(create(&cluster, "extra")?.ok(), "a removal did not make room");
    cluster.shoal(1, &["swarm", "update", "--state-budget", "default"])?;
    ensure!(create(&cluster, "another")?.ok(), "raising the budget did not make room");
    Ok(())
}

fn full_tenant(lab: &mut Lab, peer: Peer) -> Result<()> {
    const MEMORY_BYTES_MAX: u64 = 256 << 20;
    let mut cluster = Cluster::form(lab, peer, 1, 0)?;
    cluster.create(1, "blog_db", 1, &["--reserve-memory", "64m", "--restart-delay", "1s"])?;
    cluster.await_tasks("blog_db", 1)?;
    cluster.api(1).post("/shoal/v1/remote", &json!({}))?;
    let user = json!({"Name": "dan", "Role": "deployer", "Stacks": ["shop"]});
    let token = cluster.api(1).post("/shoal/v1/users", &user)?["Token"].clone();
    cluster.shoal(1, &["tenant", "update", "shop", "--quota", "task-memory=8g"])?;
    let is_over = |cluster: &Cluster<'_>, quota: &str, command: &str| {
        let output = cluster.docker_fails(1, &command.split(' ').collect::<Vec<_>>())?;
        ensure_contains(&output, &format!("quota {quota} of tenant shop exceeded"))
    };

    for n in 0..20 {
        cluster.docker(1, &["network", "create", "--driver", "overlay", &format!("shop_{n}")])?;
    }
    let ports: Vec<_> = (1..=20).map(|port| format!("--publish={port}")).collect();
    let flags = ["--network=shop_0", "--reserve-cpu=4", "--reserve-memory=8g"];
    cluster.create(
        1,
        "shop_big",
        1,
        &flags.into_iter().chain(ports.iter().map(String::as_str)).collect::<Vec<_>>(),
    )?;
    cluster.create(1, "shop_many", 99, &["--network=shop_1", "--constraint=node.hostname==none"])?;
    let file = cluster.lab.dir().join("large-config");
    fs::write(&file, vec![b'x'; 990_000])?;
    let config = |n| format!("config create shop_{n} {}", file.display());
    (0..16).try_for_each(|n| cluster.docker(1, &config(n).split(' ').collect::<Vec<_>>()).map(drop))?;
    let is_full = |cluster: &Cluster<'_>| {
        is_over(cluster, "state", &config(16))?;
        is_over(cluster, "networks", "network create --driver overlay shop_20")?;
        is_over(cluster, "tasks", "service scale --detach shop_many=100")?;
        is_over(cluster, "cpu", "service update --detach --reserve-cpu 0.1 shop_many")?;
        is_over(cluster, "memory", "service update --detach --reserve-memory 8m shop_many")?;
        is_over(cluster, "ports", "service update --detach --publish-add 21 shop_many")
    };
    is_full(&cluster)?;

    let unread = |_| {
        let mut stream = UnixStream::connect(cluster.socket(1))?;
        let token = token.as_str().unwrap_or_default();
        write!(stream, "GET /configs HTTP/1.1\r\nHost: node\r\nAuthorization: Bearer {token}\r\n\r\n")?;
        Ok(stream)
    };
    let streams: Vec<_> = (0..128).map(unread).collect::<Result<_>>()?;
    let crashed = cluster.docker(1, &["ps", "--quiet", "--filter", "name=blog_db"])?;
    cluster.lab.docker(1, &["kill", &crashed])?;
    for _ in 0..20 {
        let memory = cluster.lab.host(1).node_private_memory()?;
        ensure!(memory < MEMORY_BYTES_MAX, "the manager uses {} MiB", memory >> 20);
        std::thread::sleep(Duration::from_millis(250));
    }
    eventually("the replacement of the crashed task", || {
        let running = cluster.docker(1, &["ps", "--quiet", "--filter", "name=blog_db"])?;
        ensure!(!running.is_empty() && running != crashed, "found {running:?}");
        Ok(())
    })?;
    drop(streams);

    let backup = Backup::take(&cluster)?;
    cluster.kill(1)?;
    cluster.restart(1)?;
    eventually("the quotas after a restart", || is_full(&cluster))?;
    cluster.kill(1)?;
    fs::remove_dir_all(cluster.lab.host(1).node_data())?;
    cluster.start(1)?;
    cluster.shoal(1, &backup.args("restore"))?;
    eventually("the quotas after a restore", || is_full(&cluster))
}
