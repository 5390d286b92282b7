//! The memory limit of a sandboxed process.
//!
//! It is a resource limit, because a cgroup would need privileges and a delegated hierarchy.
//! `RLIMIT_DATA` counts the heap and the threads' stacks, but not the address space that an
//! allocator merely reserves.

use std::io;
use std::path::Path;
use std::sync::OnceLock;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

const MIN_LIMIT: u64 = 256 << 20;
const OOM_SCORE: &str = "/proc/self/oom_score_adj";

/// Returns the bytes of memory that the host has, or the limit of this process's cgroup if that is
/// lower. The result is also available inside the sandbox.
fn host_memory() -> u64 {
    static BYTES: OnceLock<u64> = OnceLock::new();

    *BYTES.get_or_init(|| {
        let host = rustix::system::sysinfo();
        let installed = host.totalram.saturating_mul(u64::from(host.mem_unit));
        let groups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        groups
            .lines()
            .filter_map(|line| cgroup_limit(Path::new("/sys/fs/cgroup"), line))
            .fold(installed, u64::min)
    })
}

/// Returns the bytes that a sandboxed process can allocate. It aborts if it needs more.
pub fn memory_limit() -> u64 {
    let inherited = getrlimit(Resource::Data).current.unwrap_or(u64::MAX);
    (host_memory() / 2).max(MIN_LIMIT).min(inherited)
}

/// Applies the limit, and gives up the daemon's protection from the OOM killer.
pub(super) fn restrict() -> io::Result<()> {
    if std::fs::read_to_string(OOM_SCORE).is_ok_and(|score| score.starts_with('-'))
        && let Err(error) = std::fs::write(OOM_SCORE, "0")
    {
        tracing::warn!(%error, "failed to reset the sandbox's OOM score");
    }

    let limit = Some(memory_limit());
    Ok(setrlimit(Resource::Data, Rlimit { current: limit, maximum: limit })?)
}

/// Returns the lowest limit of the cgroup in a line of `/proc/self/cgroup`, and of its ancestors.
fn cgroup_limit(mount: &Path, line: &str) -> Option<u64> {
    let (controller, group) = line.split_once(':')?.1.split_once(":/")?;
    let file = match controller {
        "" => "memory.max",
        "memory" => "memory.limit_in_bytes",
        _ => return None,
    };

    let read = |group: &Path| std::fs::read_to_string(mount.join(controller).join(group).join(file)).ok();
    Path::new(group).ancestors().filter_map(read).filter_map(|text| text.trim().parse::<u64>().ok()).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lowest_limit_of_the_ancestors_applies_in_both_cgroup_versions() {
        let mount = tempfile::tempdir().unwrap();
        for (file, limit) in [
            ("memory.max", "900\n"),
            ("system/memory.max", "500\n"),
            ("system/node/memory.max", "max\n"),
            ("memory/memory.limit_in_bytes", "700\n"),
        ] {
            let path = mount.path().join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, limit).unwrap();
        }

        assert_eq!(cgroup_limit(mount.path(), "0::/system/node"), Some(500));
        assert_eq!(cgroup_limit(mount.path(), "4:memory:/docker/1"), Some(700));
        assert_eq!(cgroup_limit(mount.path(), "1:cpu:/system"), None);
    }
}
