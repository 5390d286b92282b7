//! Measures a backup of all tasks, and a restore after the loss of the only manager.

use std::collections::BTreeSet;
use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use shoal_tests::cluster::Cluster;
use shoal_tests::{measure, wait};

use crate::table::spread;

const RUNS: usize = 5;
const TIMEOUT: Duration = Duration::from_secs(120);

/// Prints the results. Each run kills the manager on h1 and deletes its data directory.
pub(crate) fn measure(cluster: &mut Cluster<'_>) -> Result<()> {
    let [file, key] = ["cluster.backup", "backup.key"].map(|name| cluster.lab.dir().join(name));
    fs::write(&key, cluster.shoal(1, &["backup", "key"])?)?;
    let (file, key) = (file.display().to_string(), key.display().to_string());
    let (mut backups, mut writes, mut recoveries) = (Vec::new(), Vec::new(), Vec::new());
    let before = running(cluster)?;
    for run in 0..RUNS {
        // Let the automatic backup and the checkpoints finish.
        std::thread::sleep(super::SETTLE);
        let started = Instant::now();
        let name = cluster.shoal(1, &["backup", "create"])?;
        backups.push(started.elapsed());
        let _ = fs::remove_file(&file);
        cluster.shoal(1, &["backup", "download", &name, "--output", &file])?;

        cluster.kill(1)?;
        fs::remove_dir_all(cluster.lab.host(1).node_data())?;
        cluster.start(1)?;
        let started = Instant::now();
        cluster.shoal(1, &["backup", "restore", &file, "--key-file", &key, "--detach"])?;
        measure::next_write(cluster, &[1], &format!("restored{run}"), TIMEOUT)?;
        writes.push(started.elapsed());
        wait::until("the recovery", TIMEOUT, Duration::from_millis(100), || {
            let status = cluster.shoal(1, &["backup", "status"])?;
            wait::seen(status.contains("have recovered"), || status.clone())
        })?;
        cluster.await_ready(1, 2 + super::WORKERS)?;
        recoveries.push(started.elapsed());
        ensure!(running(cluster)?.is_superset(&before), "the restore replaced tasks");
    }
    println!("| Tasks | Size (bytes) | Backup | Restore until a write | Restore until all nodes are ready |");
    println!("|---|---|---|---|---|");
    let times = [backups, writes, recoveries].map(|times| spread(&times));
    println!("| {} | {} | {} |", before.len(), fs::metadata(&file)?.len(), times.join(" | "));
    Ok(())
}

/// Returns the IDs of the running tasks.
fn running(cluster: &Cluster<'_>) -> Result<BTreeSet<String>> {
    let tasks = cluster.api_with_timeout(1, TIMEOUT).get("/tasks")?;
    let tasks = tasks.as_array().context("expected a list of tasks")?.iter();
    let running =
        tasks.filter(|task| task["Status"]["State"] == "running" && task["DesiredState"] == "running");
    Ok(running.map(|task| task["ID"].to_string()).collect())
}
