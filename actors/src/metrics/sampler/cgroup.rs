//! Reads a container's resource usage from cgroup v1 or v2.

use std::time::Duration;

use super::Usage;
use super::kernel_files::{KernelFiles, number};

/// Number of hex digits in a container ID.
const ID_LENGTH: usize = 64;

/// The directory that holds a cgroup's counters.
#[derive(Debug, PartialEq, Eq)]
enum CgroupDir {
    V1(String),
    V2(String),
}

/// Returns the usage of the container that process `pid` runs in, or `None` if the process does not
/// exist. The fields are `None` if the process is not in a container or shares the daemon's
/// container.
pub(super) fn usage(files: &mut KernelFiles, own_cgroups: &str, pid: u32) -> Option<Usage> {
    let cgroups = files.read(&format!("proc/{pid}/cgroup"))?;
    let [cpu, memory] = ["cpuacct", "memory"].map(|controller| dir(&cgroups, own_cgroups, controller));
    let mut read = |dir: &str, file, name| number(&files.read(&format!("{dir}/{file}"))?, name);
    let cpu_time = cpu.and_then(|dir| match dir {
        CgroupDir::V1(dir) => read(&dir, "cpuacct.usage", "").map(Duration::from_nanos),
        CgroupDir::V2(dir) => read(&dir, "cpu.stat", "usage_usec ").map(Duration::from_micros),
    });
    let oom_kills = memory.as_ref().and_then(|dir| match dir {
        CgroupDir::V1(dir) => read(dir, "memory.oom_control", "oom_kill "),
        CgroupDir::V2(dir) => read(dir, "memory.events", "oom_kill "),
    });
    // Exclude the inactive page cache, as `docker stats` does.
    let memory_bytes = memory.and_then(|dir| {
        let (all, inactive) = match dir {
            CgroupDir::V1(dir) => {
                (read(&dir, "memory.usage_in_bytes", "")?, read(&dir, "memory.stat", "total_inactive_file ")?)
            }
            CgroupDir::V2(dir) => {
                (read(&dir, "memory.current", "")?, read(&dir, "memory.stat", "inactive_file ")?)
            }
        };
        Some(all.saturating_sub(inactive))
    });
    Some(Usage { cpu_time, memory_bytes, oom_kills })
}

/// Returns the container's cgroup directory for `controller`, given a process's cgroup list. A v1
/// entry takes precedence, because a controller bound to v1 is not available in v2.
fn dir(cgroups: &str, own_cgroups: &str, controller: &str) -> Option<CgroupDir> {
    let groups = || cgroups.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
    let v1 = groups().find(|(controllers, _)| controllers.split(',').any(|name| name == controller));
    let (_, path) = v1.or_else(|| groups().find(|(controllers, _)| controllers.is_empty()))?;
    let path = container(path).filter(|path| !own_cgroups.contains(path))?;
    Some(match v1 {
        Some(_) => CgroupDir::V1(format!("sys/fs/cgroup/{controller}{path}")),
        None => CgroupDir::V2(format!("sys/fs/cgroup{path}")),
    })
}

/// Truncates a cgroup path after the directory that contains the container ID. Returns `None` if
/// there is no ID.
///
/// Deeper cgroups are created by the container itself, for example by systemd. The main process may
/// have moved into one of these deeper cgroups, but the container's usage must include all of them.
/// Higher cgroups are shared with other processes, possibly the whole host.
fn container(path: &str) -> Option<&str> {
    let is_id = |window: &[u8]| window.iter().all(u8::is_ascii_hexdigit);
    let id = path.as_bytes().windows(ID_LENGTH).rposition(is_id)?;
    let id_end = id + ID_LENGTH;
    let end = path[id_end..].find('/').map_or(path.len(), |slash| id_end + slash);
    Some(&path[..end])
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const ID: &str = "a7bd3c7257bae26f95f72ea96b4050afbb8e1b76919e727645d0c7b7334f661a";

    #[test]
    fn cgroup_path_is_truncated_after_container_id() {
        for (path, of) in [
            (format!("/docker/{ID}"), format!("/docker/{ID}")),
            (format!("/docker/{ID}/init.scope"), format!("/docker/{ID}")),
            (format!("/system.slice/docker-{ID}.scope/a/b"), format!("/system.slice/docker-{ID}.scope")),
            (format!("/docker/{ID}/docker/{ID}/x"), format!("/docker/{ID}/docker/{ID}")),
        ] {
            assert_eq!(container(&path), Some(of.as_str()));
        }
        for path in ["/", "", "/system.slice/shoal.service", "/shoal/a7bd3c7257ba", &ID[1..]] {
            assert_eq!(container(path), None, "{path}");
        }
    }

    #[test]
    fn cgroup_v1_controller_takes_precedence_over_v2() {
        let path = format!("/docker/{ID}");
        let hybrid = format!("4:memory:{path}\n2:cpu,cpuacct:{path}\n1:name=systemd:{path}\n0::{path}\n");
        let v1 = |controller| Some(CgroupDir::V1(format!("sys/fs/cgroup/{controller}{path}")));
        assert_eq!(dir(&hybrid, "0::/\n", "memory"), v1("memory"));
        assert_eq!(dir(&hybrid, "0::/\n", "cpuacct"), v1("cpuacct"));
        let unified = format!("0::{path}\n");
        let v2 = Some(CgroupDir::V2(format!("sys/fs/cgroup{path}")));
        assert_eq!(dir(&unified, "0::/system.slice/shoal.service\n", "memory"), v2);
    }

    #[test]
    fn container_that_runs_the_daemon_is_not_measured() {
        let groups = format!("0::/docker/{ID}\n");
        assert_eq!(dir(&groups, &groups, "memory"), None);
        assert_eq!(dir(&groups, &format!("0::/docker/{ID}/node\n"), "memory"), None);
        assert!(dir(&format!("0::/docker/{ID}/docker/{ID}\n"), &groups, "memory").is_some());
    }

    proptest! {
        #[test]
        fn arbitrary_cgroup_text_never_panics(text: String, hostile in "([0-9a-f]{60,70}|[/:,é\n]|memory|0::){0,12}") {
            for text in [text, hostile] {
                let _ = (container(&text), dir(&text, "", "memory"));
            }
        }
    }
}
