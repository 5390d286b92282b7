//! Moves, exports and imports real volumes.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Result, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::{DOCKER_TIMEOUT, Lab};
use shoal_tests::runner::Scenario;
use shoal_tests::{requirements, sh};

use super::{START_MAX, ensure_contains, eventually, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("volume_moves_with_its_task_and_moves_back_on_drain", move_and_drain).light().core(),
    ours("volume_move_to_full_or_occupied_node_changes_nothing", failed_moves).light().long(),
    ours("volume_archive_round_trips", archives).light(),
];

/// Creates every kind of entry that a copy has to preserve.
const POPULATE: &str = "mkdir -p tree/dir && cd tree
    head -c 24M /dev/urandom >random
    echo data >dir/file && ln dir/file hard && ln -s /etc/passwd link && mkfifo fifo
    truncate -s 1G sparse && echo end >>sparse
    chown 999:70000 hard && chown -h 12:34 link && chmod 4750 hard && chmod 1770 dir
    setfattr -n user.origin -v test hard && touch -d 2001-02-03 dir
    # u::rwx,u:999:r,g::rx,m::rx,o::-
    acl=0x0200000001000700ffffffff02000400e703000004000500ffffffff10000500ffffffff20000000ffffffff
    setfattr -n system.posix_acl_access -v $acl random && setfattr -n system.posix_acl_default -v $acl dir";
const DESCRIBE: &str = "cd tree
    find . -printf '%p %y %m %U:%G %T@ %n %l\\n' | sort
    getfattr -d -e hex -m '^user|^system' hard random dir && sha256sum random hard && stat -c %s sparse
    test $(stat -c %b sparse) -lt 1000";
/// Appends consecutive numbers, and a last line when it is stopped.
const WRITER: &str = "trap 'echo stopped >>/data/rows; exit' TERM
    while :; do wc -l </data/rows >>/data/rows; sleep 0.05; done";

fn bash(dir: &Path, script: &str) -> Result<String> {
    sh::run_checked(sh::command("bash").args(["-ec", script]).current_dir(dir), DOCKER_TIMEOUT)
}

/// Creates the volume `data` on a host, and returns the description of its content.
fn create_volume(lab: &Lab, host: usize) -> Result<String> {
    requirements::command("setfattr", "attr")?;
    ensure!(lab.docker(host, &["volume", "create", "--label", "owner=test", "data"])?.ok(), "no volume");
    let dir = lab.host(host).volume_dir("data");
    bash(&dir, &format!("touch rows\n{POPULATE}"))?;
    bash(&dir, DESCRIBE)
}

fn ensure_content(lab: &Lab, host: usize, volume: &str, expected: &str) -> Result<()> {
    let found = bash(&lab.host(host).volume_dir(volume), DESCRIBE)?;
    ensure!(found == expected, "volume {volume} on h{host} has\n{found}\nexpected\n{expected}");
    Ok(())
}

fn volumes(lab: &Lab, host: usize) -> Result<String> {
    Ok(lab.docker(host, &["volume", "ls", "--quiet"])?.text().trim().to_owned())
}

fn await_on(cluster: &Cluster<'_>, host: usize) -> Result<()> {
    cluster.await_running("db", 1, &[], START_MAX)?;
    let running = cluster.running("db")?;
    ensure!(running == BTreeMap::from([(host, 1)]), "db runs on {running:?}, expected h{host}");
    Ok(())
}

fn start_writer(cluster: &Cluster<'_>) -> Result<()> {
    let create = ["service", "create", "--detach", "--no-resolve-image", "--name", "db"];
    let rest = ["--mount", "source=data,target=/data", "busybox:latest", "sh", "-c", WRITER];
    eventually("the volume report", || ensure_contains(&cluster.shoal(1, &["volume", "ls"])?, "data"))?;
    cluster.docker(1, &[&create[..], &rest].concat())?;
    await_on(cluster, 2)
}

fn ensure_fails(cluster: &Cluster<'_>, host: usize, args: &[&str], expected: &str) -> Result<()> {
    let output = cluster.try_shoal(host, args)?;
    ensure!(output.code == Some(1), "shoal {args:?} exited with {:?}: {}", output.code, output.text());
    ensure_contains(&output.text(), expected)
}

fn move_and_drain(lab: &mut Lab, peer: Peer) -> Result<()> {
    let content = create_volume(lab, 2)?;
    let cluster = Cluster::form(lab, peer, 1, 2)?;
    start_writer(&cluster)?;
    let ensure_moved = |host: usize, stops: usize| {
        await_on(&cluster, host)?;
        ensure_content(cluster.lab, host, "data", &content)?;
        let rows = std::fs::read_to_string(cluster.lab.host(host).volume_dir("data").join("rows"))?;
        let is_complete = rows.lines().enumerate().all(|(at, row)| row == "stopped" || row.parse() == Ok(at));
        ensure!(is_complete && rows.matches("stopped").count() == stops, "rows are missing:\n{rows}");
        ensure_contains(&cluster.lab.docker(host, &["volume", "inspect", "data"])?.text(), "owner")
    };

    let output = cluster.shoal(1, &["volume", "move", "data", "h3"])?;
    ensure_contains(&output, "Node h2 keeps the old data as data.moved-")?;
    ensure_moved(3, 1)?;
    let retired = volumes(cluster.lab, 2)?;
    ensure!(retired.starts_with("data.moved-") && retired.lines().count() == 1, "h2 has volumes {retired:?}");
    ensure_content(cluster.lab, 2, &retired, &content)?;

    cluster.set_availability(1, "pause")?;
    eventually("the drain", || cluster.shoal(1, &["node", "drain", "--with-volumes", "h3"]))?;
    ensure_moved(2, 2)?;
    ensure_contains(&cluster.shoal(1, &["node", "inspect", "--pretty", "h3"])?, "drain")
}

fn failed_moves(lab: &mut Lab, peer: Peer) -> Result<()> {
    let content = create_volume(lab, 2)?;
    // The file system that is mounted below would outlive a failed scenario.
    lab.discard_after_use();
    let cluster = Cluster::form(lab, peer, 1, 2)?;
    start_writer(&cluster)?;
    let lab = &*cluster.lab;

    ensure!(lab.docker(1, &["volume", "create", "data"])?.ok(), "failed to create the volume on h1");
    ensure_fails(&cluster, 1, &["volume", "move", "db", "h1"], "already exists")?;
    ensure!(lab.host(1).volume_dir("data").read_dir()?.next().is_none(), "the volume on h1 was changed");

    let run = ["run", "--detach", "--name", "other", "-v", "data:/data", "busybox:latest", "sleep", "1d"];
    ensure!(lab.docker(2, &run)?.ok(), "failed to start a container on h2");
    ensure_fails(&cluster, 1, &["volume", "move", "data", "h3"], "is in use by container other")?;
    ensure!(lab.docker(2, &["rm", "--force", "other"])?.ok(), "failed to remove the container");

    let dir = lab.host(3).dir().join("engine/volumes");
    lab.host(3).inside().script(&format!("mount -t tmpfs -o size=16m none {}", dir.display()))?;
    ensure_fails(&cluster, 1, &["volume", "move", "data", "h3"], "the disk is full")?;
    ensure!(volumes(lab, 3)?.is_empty(), "h3 still has volumes: {}", volumes(lab, 3)?);
    ensure_contains(&cluster.shoal(1, &["volume", "moves"])?, "failed")?;

    ensure!(lab.docker(2, &["tag", "busybox:latest", "only-on-h2"])?.ok(), "failed to tag the image");
    ensure!(lab.docker(2, &["volume", "create", "local"])?.ok(), "failed to create the volume on h2");
    eventually("the volume report", || cluster.shoal(1, &["volume", "inspect", "local"]))?;
    let create = ["service", "create", "--detach", "--no-resolve-image", "--name", "local"];
    let rest = ["--mount", "source=local,target=/data", "only-on-h2", "sleep", "1d"];
    cluster.docker(1, &[&create[..], &rest].concat())?;
    cluster.await_running("local", 1, &[], START_MAX)?;
    ensure_fails(&cluster, 1, &["volume", "move", "local", "h3"], "failed to fetch image only-on-h2")?;

    let tasks = cluster.tasks(1, "db")?;
    ensure!(tasks.len() == 1, "expected the task not to be replaced: {tasks:?}");
    await_on(&cluster, 2)?;
    ensure_content(lab, 2, "data", &content)
}

fn archives(lab: &mut Lab, peer: Peer) -> Result<()> {
    let content = create_volume(lab, 2)?;
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    start_writer(&cluster)?;
    let lab = &*cluster.lab;
    let file = lab.dir().join("data.tar").display().to_string();

    ensure_fails(&cluster, 2, &["volume", "export", "data", "-o", &file], "is in use")?;
    cluster.shoal(2, &["volume", "export", "data", "--live", "-o", &file])?;
    // The manager forwards the request to the volume's node, although it has a volume with that name.
    lab.docker(1, &["volume", "create", "data"])?;
    ensure_fails(&cluster, 1, &["volume", "export", "data", "-o", &file], "is in use")?;
    cluster.shoal(1, &["volume", "export", "data", "--node", "h1", "-o", &file])?;
    cluster.shoal(1, &["volume", "export", "data", "--live", "-o", &file])?;
    lab.docker(1, &["volume", "rm", "data"])?;
    cluster.shoal(1, &["volume", "import", "copy", "-i", &file])?;
    ensure_content(lab, 1, "copy", &content)?;
    ensure_fails(&cluster, 1, &["volume", "import", "copy", "-i", &file], "already exists")?;
    bash(lab.dir(), "truncate -s 10M data.tar")?;
    ensure_fails(&cluster, 1, &["volume", "import", "damaged", "-i", &file], "truncated")?;
    ensure!(volumes(lab, 1)? == "copy", "h1 has volumes {:?}", volumes(lab, 1)?);
    Ok(())
}
