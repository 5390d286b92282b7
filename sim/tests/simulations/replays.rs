//! Replays the saved plans in `replays/`, which reproduce bugs that have been fixed. All must pass.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

fn replays() -> Vec<PathBuf> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("replays");
    let mut files: Vec<_> = dir.read_dir().unwrap().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    files
}

/// Runs a replay and returns its output if it fails.
fn failure(file: &Path) -> Option<String> {
    let output = Command::new(env!("CARGO_BIN_EXE_sim")).arg("replay").arg(file).output().unwrap();
    let report = || format!("{}:\n{}", file.display(), String::from_utf8_lossy(&output.stdout));
    (!output.status.success()).then(report)
}

#[test]
#[ignore = "long simulation"]
fn saved_regression_plans_pass_when_replayed() {
    let files = replays();
    assert!(files.len() >= 4, "expected at least 4 replay files, got {files:?}");
    let next = AtomicUsize::new(0);
    let run_sequentially = || {
        let files = std::iter::from_fn(|| files.get(next.fetch_add(1, Ordering::Relaxed)));
        files.filter_map(|file| failure(file)).collect::<Vec<_>>()
    };
    let cores = thread::available_parallelism().map_or(1, usize::from);
    let failures: Vec<String> = thread::scope(|scope| {
        let runs: Vec<_> = (0..cores).map(|_| scope.spawn(run_sequentially)).collect();
        runs.into_iter().flat_map(|run| run.join().unwrap()).collect()
    });
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
