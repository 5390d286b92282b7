//! Selects the cgroup hierarchy that the hosts of a lab see.

use std::path::{Path, PathBuf};

/// Where a hybrid machine mounts cgroup v2. Its resource controllers belong to v1.
const UNIFIED: &str = "/sys/fs/cgroup/unified";

/// The cgroups that a scenario needs. The choice has no effect on a machine that has only one
/// version.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Cgroups {
    /// Version 2, like nearly all real hosts. On a hybrid machine, it can pause containers, but it
    /// cannot limit or measure their memory, CPU time and processes.
    #[default]
    V2,
    /// The version that has the resource controllers, which is v1 on a hybrid machine.
    WithControllers,
}

impl Cgroups {
    /// Returns the directory of the lab's cgroup `group` if its hosts need a cgroup namespace with
    /// that root, or `None` if they share the machine's hierarchy.
    ///
    /// The namespace keeps runc from enabling controllers in the machine's root cgroup.
    pub(super) fn namespace_root(self, group: &str) -> Option<PathBuf> {
        let is_hybrid = Path::new(UNIFIED).join("cgroup.procs").exists();
        (self == Self::V2 && is_hybrid).then(|| Path::new(UNIFIED).join(group))
    }
}

/// Returns the directories in which the lab's cgroup `group` may have its hosts' containers.
pub(super) fn directories(group: &str) -> [PathBuf; 3] {
    ["/sys/fs/cgroup/pids", UNIFIED, "/sys/fs/cgroup"].map(|root| Path::new(root).join(group))
}
