//! Tests tasks that could fill a node's disk, and starting a node on a full disk.

use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use shoal_tests::clients::empty_service;
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::Lab;
use shoal_tests::runner::Scenario;
use shoal_tests::wait;

use super::quorum::fill;
use super::{START_MAX, STOP_MAX, ensure_contains, eventually, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("task_output_cannot_fill_the_disk_with_process_engine", output_flood).alone().long(),
    ours("manager_started_on_full_disk_waits_for_space", start_on_full_disk).long(),
    ours("raft_log_and_moved_volume_survive_a_power_cut", power_cut).light().long(),
];

const MIB: u64 = 1024 * 1024;

/// Shuts down real file systems without flushing them.
fn power_cut(lab: &mut Lab, peer: Peer) -> Result<()> {
    shoal_tests::requirements::command("xfs_io", "xfsprogs")?;
    lab.discard_after_use();
    let dirs = [(1, lab.host(1).node_data()), (3, lab.host(3).dir().join("engine/volumes"))];
    let on_disks = |lab: &Lab, script: &str| {
        dirs.iter().try_for_each(|(host, dir)| {
            let (host, dir) = (lab.host(*host), dir.display());
            host.inside()
                .script(&format!("set -e; dir={dir}; image={}/disk; {script}", host.dir().display()))
                .map(drop)
        })
    };
    // The long commit interval keeps the journal from saving what the daemon has not synced.
    let mount = "mount -o loop,commit=600 $image $dir";
    on_disks(
        lab,
        &format!("mkdir -p $dir; truncate -s 1G $image; mkfs.ext4 -q $image; {mount}; chmod 700 $dir"),
    )?;
    let cluster = Cluster::form(lab, peer, 1, 2)?;
    cluster.place_on(2, &["db"], || cluster.create(1, "db", 1, &["--mount", "source=data,target=/data"]))?;
    cluster.change(1, "db", &["service", "scale", "db=0"])?;
    let in_volume = |lab: &Lab, host: usize, script: &str| {
        lab.host(host)
            .inside()
            .script(&format!("cd {}; {script}", lab.host(host).volume_dir("data").display()))
    };
    let content = in_volume(cluster.lab, 2, "head -c 8M /dev/urandom | split -b 100K; sha256sum *")?;
    cluster.shoal(1, &["volume", "move", "data", "h3"])?;
    for number in 0..20 {
        cluster.api(1).post("/services/create", &empty_service(&format!("acknowledged-{number}")))?;
    }
    on_disks(cluster.lab, "echo lost >$dir/unsynced; xfs_io -x -c shutdown $dir")?;

    cluster.lab.power_off(&[1, 3]);
    [1, 3].into_iter().try_for_each(|host| cluster.lab.boot(host))?;
    // The engine binds its data directory to itself unless it is a mount point, which hides
    // submounts.
    let engine = cluster.lab.host(3).dir().join("engine");
    cluster.lab.host(3).inside().script(&format!("mount --bind {0} {0}", engine.display()))?;
    on_disks(cluster.lab, &format!("{mount}; test ! -s $dir/unsynced"))
        .context("the power cut lost nothing")?;
    for host in [1, 3] {
        cluster.lab.start_engine(host)?;
        cluster.lab.host_mut(host).start_node(&[])?;
    }
    cluster.await_ready(1, 3)?;
    let services = cluster.shoal(1, &["service", "ls"])?;
    ensure!(services.matches("acknowledged-").count() == 20, "services were lost:\n{services}");
    ensure!(in_volume(cluster.lab, 3, "sha256sum *")? == content, "the moved volume has changed");
    cluster.docker(1, &["service", "scale", "--detach", "db=1"])?;
    cluster.await_running("db", 1, &[2], START_MAX).map(drop)
}

fn output_flood(lab: &mut Lab, _: Peer) -> Result<()> {
    let result = check_output_flood(lab);
    // Kill the task here. It is a plain process that no engine cleans up, and it would slow down
    // the next scenario.
    lab.host(1).inside().script("pkill -KILL -x yes || true")?;
    result
}

fn check_output_flood(lab: &mut Lab) -> Result<()> {
    const PLAIN: [&str; 2] = ["--engine", "process"];
    lab.host(1).limit_node_data(96 * MIB)?;
    lab.host_mut(1).start_node(&PLAIN)?;
    let cluster = Cluster::new(lab, Peer::Shoal);
    cluster.init(1)?;
    cluster.docker(
        1,
        &["service", "create", "--init", "--detach", "--no-resolve-image", "--name", "flood", "plain", "yes"],
    )?;
    let (task, _) = wait::until("a running task", START_MAX, Duration::from_millis(100), || {
        let tasks = cluster.tasks(1, "flood")?;
        let task = tasks.iter().find(|task| task["Status"]["State"] == "running");
        task.and_then(|task| task["ID"].as_str())
            .map(str::to_owned)
            .with_context(|| format!("no task is running: {tasks:?}"))
    })?;
    let dir = cluster.lab.host(1).node_data().join("processes").join(&task).display().to_string();
    wait::until("the task's log to be rotated", START_MAX, Duration::from_millis(100), || {
        cluster.lab.host(1).inside().script(&format!("test -e {dir}/stdout.log.1"))
    })?;
    cluster.lab.host_mut(1).kill_node()?;
    thread::sleep(Duration::from_secs(3));
    cluster
        .lab
        .host(1)
        .inside()
        .script("pgrep -x yes")
        .context("the task did not survive the kill of its node")?;
    cluster.lab.host_mut(1).start_node(&PLAIN)?;
    wait::until("the restarted node to accept a write", START_MAX, Duration::from_millis(200), || {
        cluster.api(1).post("/services/create", &empty_service("after"))
    })?;
    let tasks = cluster.tasks(1, "flood")?;
    ensure!(tasks.len() == 1 && tasks[0]["ID"] == task.as_str(), "the task was replaced: {tasks:?}");
    cluster.docker(1, &["service", "rm", "flood"])?;
    wait::until(
        "the task's processes and files to be removed",
        STOP_MAX,
        Duration::from_millis(100),
        || {
            let left =
                cluster.lab.host(1).inside().script(&format!("pgrep -x yes || ls -d {dir} || true"))?;
            wait::seen(left.trim().is_empty(), || left.clone())
        },
    )?;
    cluster.lab.host_mut(1).stop_node()?;
    wait::until("the log writer to exit", STOP_MAX, Duration::from_millis(100), || {
        let found = cluster.lab.host(1).inside().script("pgrep -x shoal-logs || true")?;
        wait::seen(found.trim().is_empty(), || found.clone())
    })
    .map(drop)
}

fn start_on_full_disk(lab: &mut Lab, peer: Peer) -> Result<()> {
    const VICTIM: usize = 2;
    lab.host(VICTIM).limit_node_data(48 * MIB)?;
    let mut cluster = Cluster::form(lab, peer, 3, 0)?;
    cluster.create(1, "web", 3, &[])?;
    cluster.await_running("web", 3, &[], START_MAX)?;
    cluster.kill(VICTIM)?;
    let dir = cluster.lab.host(VICTIM).node_data().display().to_string();
    // An earlier start has used up the reserved space.
    cluster.lab.host(VICTIM).inside().script(&format!("rm {dir}/reserve"))?;
    fill(&cluster, VICTIM)?;
    // The node must stop cleanly while it waits for space.
    for _ in 0..2 {
        cluster.restart(VICTIM)?;
        let info = cluster.api(VICTIM).get("/info")?;
        ensure!(
            info["Swarm"]["LocalNodeState"] == "pending",
            "expected the node to be pending on a full disk: {}",
            info["Swarm"]
        );
        ensure_contains(&info["Swarm"]["Error"].to_string(), "has no space")?;
        println!(
            "stopped within {:?} while waiting for disk space",
            cluster.lab.host_mut(VICTIM).stop_node()?
        );
    }
    cluster.restart(VICTIM)?;
    thread::sleep(Duration::from_secs(5));
    eventually("the node to report the full disk", || {
        let log = std::fs::read_to_string(cluster.lab.host(VICTIM).node_log())?;
        ensure_contains(&log, "resumes automatically when space is freed")
    })?;
    cluster.lab.host(VICTIM).inside().script(&format!("rm {dir}/filler"))?;
    println!("ready {:?} after space was freed", cluster.await_ready(1, 3)?);
    wait::until("the manager to become reachable", START_MAX, Duration::from_millis(100), || {
        let node = cluster.node(VICTIM, VICTIM)?;
        wait::seen(node.reachability.as_deref() == Some("reachable"), || format!("{node:?}"))
    })?;
    cluster.docker(VICTIM, &["service", "scale", "--detach", "web=4"])?;
    cluster.await_running("web", 4, &[], START_MAX)?;

    // One start reserves space again, with which the next one does not have to wait.
    cluster.kill(VICTIM)?;
    cluster.restart(VICTIM)?;
    cluster.await_ready(VICTIM, 3)?;
    cluster.kill(VICTIM)?;
    fill(&cluster, VICTIM)?;
    cluster.restart(VICTIM)?;
    cluster.await_ready(VICTIM, 3).map(drop)
}
