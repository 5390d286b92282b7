//! The process's file descriptor limit and the share available to the routing mesh.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Maximum number of the proxy's descriptors that are reserved for listeners and DNS. A quarter of
/// the limit is reserved, up to this number.
const RESERVED_MAX: u64 = 8_192;
/// Cap on the mesh's descriptors, because each connection also uses several kilobytes of memory.
const MESH_MAX: u64 = 262_144;

/// Raises the soft limit on open files to the hard limit.
pub fn raise_limit() {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, maximum: limit.maximum };
    if limit.current != limit.maximum
        && let Err(error) = setrlimit(Resource::Nofile, raised)
    {
        tracing::warn!(%error, limit = limit.current, "failed to raise the open file limit");
    }
}

/// Returns the number of file descriptors that the mesh may use.
pub(crate) fn mesh_budget() -> usize {
    share(getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX))
}

/// Returns the number of published ports that may have their own socket. Each uses two descriptors
/// outside of the mesh's share, of which they may take half.
pub(crate) fn listeners_max() -> usize {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    usize::try_from((limit / 4).min(RESERVED_MAX) / 4).unwrap_or(usize::MAX)
}

fn share(limit: u64) -> usize {
    let share = limit - (limit / 4).min(RESERVED_MAX);
    usize::try_from(share.min(MESH_MAX)).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mesh_cannot_use_all_file_descriptors() {
        for (limit, mesh_budget) in [(0, 0), (1_024, 768), (65_536, 57_344), (u64::MAX, 262_144)] {
            assert_eq!(share(limit), mesh_budget);
        }
    }
}
