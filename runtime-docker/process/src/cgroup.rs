//! Applies resource limits with cgroups v1 or v2. If the host does not allow that, the task runs
//! without limits.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};

use shoal_model::Resources;

const ROOT: &str = "/sys/fs/cgroup";
const PARENT: &str = "shoal";
/// The `DelegateSubgroup` of the packaged unit, in which systemd starts the daemon.
const DAEMON_GROUP: &str = "shoal-daemon";
/// CFS period for CPU quotas, in microseconds.
const CPU_PERIOD_US: u64 = 100_000;

/// Returns whether any CPU, memory or PID limit is set.
pub(crate) fn is_required(limits: &Resources) -> bool {
    limits.nano_cpus > 0 || limits.memory_bytes > 0 || limits.pids > 0
}

/// Creates a task's cgroups and sets its limits. Returns their paths and a message for each limit
/// that could not be applied.
pub(crate) fn make(name: &str, limits: &Resources) -> (Vec<PathBuf>, Vec<String>) {
    let root = Path::new(ROOT);
    let unified = root.join("cgroup.controllers").exists();
    let own_cgroups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let base = delegated(root, &own_cgroups).unwrap_or_else(|| root.to_owned());
    let (mut groups, mut limit_errors) = (Vec::new(), Vec::new());
    for (controller, settings) in settings(limits, unified) {
        let parent = if unified { base.join(PARENT) } else { root.join(controller).join(PARENT) };
        let group = parent.join(name);
        let made = (|| {
            if unified {
                fs::create_dir_all(&parent)?;
                fs::write(base.join("cgroup.subtree_control"), format!("+{controller}"))?;
                fs::write(parent.join("cgroup.subtree_control"), format!("+{controller}"))?;
            }
            fs::create_dir_all(&group)?;
            settings.iter().try_for_each(|(file, value)| fs::write(group.join(file), value))
        })();
        match made {
            Ok(()) => {
                if !groups.contains(&group) {
                    groups.push(group);
                }
            }
            Err(error) => limit_errors.push(format!("{controller} limit not applied: {error}")),
        }
    }
    (groups, limit_errors)
}

/// Returns the v2 cgroup that systemd has delegated to the daemon's unit, if tasks can have limits
/// below it.
///
/// The kernel enables controllers only for a cgroup without processes, so the daemon must run in a
/// subgroup. It does not move itself, because systemd before version 254 would then fail to start
/// the next daemon while tasks are running.
fn delegated(root: &Path, own_cgroups: &str) -> Option<PathBuf> {
    let own = Path::new(own_cgroups.lines().find_map(|line| line.strip_prefix("0::/"))?);
    let unit = root.join(own.parent().filter(|_| own.ends_with(DAEMON_GROUP))?);
    // Processes that were started before the unit had a subgroup may still be there.
    fs::read(unit.join("cgroup.procs")).ok()?.is_empty().then_some(unit)
}

type Settings = (&'static str, Vec<(&'static str, String)>);

fn settings(limits: &Resources, unified: bool) -> Vec<Settings> {
    let mut all = Vec::new();
    let quota = limits.nano_cpus.saturating_mul(CPU_PERIOD_US) / 1_000_000_000;
    if limits.nano_cpus > 0 && unified {
        all.push(("cpu", vec![("cpu.max", format!("{} {CPU_PERIOD_US}", quota.max(1000)))]));
    } else if limits.nano_cpus > 0 {
        let period = ("cpu.cfs_period_us", CPU_PERIOD_US.to_string());
        all.push(("cpu", vec![period, ("cpu.cfs_quota_us", quota.max(1000).to_string())]));
    }
    if limits.memory_bytes > 0 {
        let file = if unified { "memory.max" } else { "memory.limit_in_bytes" };
        all.push(("memory", vec![(file, limits.memory_bytes.to_string())]));
    }
    if limits.pids > 0 {
        // Allow one more PID for the wrapper shell that records the exit code.
        all.push(("pids", vec![("pids.max", limits.pids.saturating_add(1).to_string())]));
    }
    all
}

/// Opens the `cgroup.procs` file of each group. A process joins by writing `0` to it.
pub(crate) fn procs_files(groups: &[PathBuf]) -> io::Result<Vec<File>> {
    groups.iter().map(|group| OpenOptions::new().write(true).open(group.join("cgroup.procs"))).collect()
}

/// Returns whether the OOM killer has killed a process in any of the groups.
pub(crate) fn had_oom_kill(groups: &[PathBuf]) -> bool {
    groups.iter().flat_map(|group| ["memory.events", "memory.oom_control"].map(|file| group.join(file))).any(
        |file| {
            let text = fs::read_to_string(file).unwrap_or_default();
            let count = text.lines().find_map(|line| line.strip_prefix("oom_kill "));
            count.and_then(|count| count.trim().parse::<u64>().ok()).unwrap_or_default() > 0
        },
    )
}

/// Returns the PIDs of the processes in the groups.
pub(crate) fn members(groups: &[PathBuf]) -> Vec<i32> {
    let texts = groups.iter().filter_map(|group| fs::read_to_string(group.join("cgroup.procs")).ok());
    texts.flat_map(|text| text.lines().filter_map(|pid| pid.parse().ok()).collect::<Vec<_>>()).collect()
}

/// Removes the groups, which must be empty. Ignores groups that no longer exist.
pub(crate) fn remove(groups: &[PathBuf]) -> io::Result<()> {
    for group in groups {
        match fs::remove_dir(group) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_map_to_cgroup_v1_and_v2_settings() {
        let limits = Resources { nano_cpus: 500_000_000, memory_bytes: 9, pids: 3, ..Resources::default() };
        let text = |unified| format!("{:?}", settings(&limits, unified));
        assert!(text(true).contains("(\"cpu.max\", \"50000 100000\")"), "{}", text(true));
        assert!(text(false).contains("(\"cpu.cfs_quota_us\", \"50000\")"));
        assert!(text(false).contains("(\"memory.limit_in_bytes\", \"9\")"));
        assert!(text(true).contains("(\"pids.max\", \"4\")"));
        assert!(!is_required(&Resources::default()) && is_required(&limits));
    }

    #[test]
    fn delegated_cgroup_is_used_only_if_it_has_no_processes() {
        let root = tempfile::tempdir().unwrap();
        let (root, unit) = (root.path(), root.path().join("node.service"));
        fs::create_dir(&unit).unwrap();
        fs::write(unit.join("cgroup.procs"), "").unwrap();
        assert_eq!(delegated(root, "0::/node.service/shoal-daemon\n"), Some(unit.clone()));
        for own in ["0::/node.service\n", "0::/node.service/other\n", "0::/\n", ""] {
            assert_eq!(delegated(root, own), None, "{own}");
        }
        fs::write(unit.join("cgroup.procs"), "7\n").unwrap();
        assert_eq!(delegated(root, "0::/node.service/shoal-daemon\n"), None);
    }
}
