//! Cleans up processes, cgroups and directories left by earlier test runs.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use crate::sh;

/// Name prefix of all lab directories and cgroups.
pub(super) const PREFIX: &str = "shoal-lab-";

/// Removes the processes, cgroups and directories left by earlier labs. The caller must hold the
/// machine-wide lock, so that no other lab is running.
pub(super) fn clean(base: &Path) {
    let Ok(entries) = fs::read_dir(base) else { return };
    for dir in entries.flatten().map(|entry| entry.path()).filter(|path| path.is_dir()) {
        let Some(name) = dir.file_name().and_then(|name| name.to_str()) else { continue };
        if name.starts_with(PREFIX) {
            kill_all_of(&dir);
            remove(&dir, name);
        }
    }
}

/// Removes a lab's directory and cgroups after its processes have exited.
pub(super) fn remove(dir: &Path, group: &str) {
    for _ in 0..50 {
        let groups = control_groups(group);
        if groups.is_empty() {
            break;
        }
        // Remove children first, because only an empty cgroup can be removed.
        for directory in groups.iter().rev() {
            fs::remove_dir(directory).ok();
        }
        thread::sleep(Duration::from_millis(20));
    }
    // Unmount anything left by a crashed lab, so that the removal does not delete files through a
    // mount.
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let below = format!("{}/", dir.display());
    for point in
        mounts.lines().rev().filter_map(|line| line.split(' ').nth(1)).filter(|p| p.starts_with(&below))
    {
        sh::run(Command::new("umount").args(["-l", point]), Duration::from_secs(10)).ok();
    }
    fs::remove_dir_all(dir).ok();
}

/// Kills every process whose command line contains a path in `dir`.
fn kill_all_of(dir: &Path) {
    let needle = format!("{}/", dir.display());
    let Ok(entries) = fs::read_dir("/proc") else { return };
    let myself = std::process::id();
    for entry in entries.flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse::<i32>().ok()) else {
            continue;
        };
        let Ok(line) = fs::read(entry.path().join("cmdline")) else { continue };
        if pid as u32 != myself && String::from_utf8_lossy(&line).contains(&needle) {
            // PID reuse in this short window is unlikely.
            let _ = Pid::from_raw(pid).map(|pid| kill_process(pid, Signal::KILL));
        }
    }
    thread::sleep(Duration::from_millis(100));
}

/// Returns all cgroups of a lab, parents before children.
fn control_groups(group: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let root = Path::new("/sys/fs/cgroup");
    let controllers = fs::read_dir(root).into_iter().flatten().flatten().map(|entry| entry.path());
    for top in controllers.chain([root.to_owned()]) {
        let top = top.join(group);
        if top.is_dir() && !found.contains(&top) {
            walk(top, &mut found);
        }
    }
    found
}

fn walk(directory: PathBuf, found: &mut Vec<PathBuf>) {
    found.push(directory.clone());
    for entry in fs::read_dir(&directory).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            walk(entry.path(), found);
        }
    }
}
