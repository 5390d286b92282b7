//! Finds container processes through their cgroups, without involving an engine.

use std::fs;
use std::path::Path;

use super::cgroups;

#[derive(Debug, Clone)]
pub struct ContainerProcess {
    pub host: usize,
    pub container: String,
    /// Process ID in the machine's PID namespace.
    pub pid: i32,
}

impl ContainerProcess {
    /// Returns whether the process is alive and its executable is named `program`.
    pub fn is_running(&self, program: &str) -> bool {
        fs::read_link(format!("/proc/{}/exe", self.pid)).is_ok_and(|path| path.ends_with(program))
    }
}

/// Lists the processes of all containers in a lab's cgroup.
pub fn container_processes(cgroup: &str) -> Vec<ContainerProcess> {
    let entries = |dir: &Path| fs::read_dir(dir).into_iter().flatten().flatten();
    let roots = cgroups::directories(cgroup);

    let mut processes = Vec::new();
    for dir in roots.iter().flat_map(|root| entries(root)) {
        let Ok(host) = dir.file_name().to_string_lossy().trim_start_matches('h').parse() else { continue };
        for entry in entries(&dir.path()) {
            let container = entry.file_name().to_string_lossy().into_owned();
            let pids = fs::read_to_string(entry.path().join("cgroup.procs")).unwrap_or_default();
            let pids = pids.lines().filter_map(|pid| pid.parse().ok()).filter(|pid| *pid > 0);
            processes.extend(pids.map(|pid| ContainerProcess { host, container: container.clone(), pid }));
        }
    }

    // With cgroup v1, runc also adds a process to the v2 hierarchy of a hybrid machine.
    processes.sort_by_key(|process| process.pid);
    processes.dedup_by_key(|process| process.pid);
    processes
}
