//! Paths in the directory of the local cluster that `shoal demo up` starts.

use std::path::{Path, PathBuf};

use crate::error::{CliError, Outcome};

/// Number of nodes in the local cluster.
pub(crate) const NODES: u8 = 3;

/// Returns the absolute path of `--dir`, or of the user's state directory by default.
pub(crate) fn path(requested: Option<&Path>) -> Outcome<PathBuf> {
    let path = match requested {
        Some(path) => path.to_owned(),
        None => default_path(|name| std::env::var_os(name).filter(|v| !v.is_empty()).map(PathBuf::from))?,
    };
    std::path::absolute(&path).map_err(|e| CliError::Usage(format!("invalid --dir {}: {e}", path.display())))
}

/// Returns a node's name: `node1`, `node2` or `node3`.
pub(crate) fn node_name(index: usize) -> String {
    format!("node{}", index + 1)
}

/// Returns a node's API socket in the cluster directory `root`, without locking it.
pub(crate) fn socket(root: &Path, index: usize) -> PathBuf {
    root.join(node_name(index)).join("shoal.sock")
}

fn default_path(env: impl Fn(&str) -> Option<PathBuf>) -> Outcome<PathBuf> {
    env("XDG_STATE_HOME")
        .map(|state| state.join("shoal"))
        .or_else(|| env("HOME").map(|home| home.join(".local/state/shoal")))
        .ok_or_else(|| {
            CliError::Usage("neither HOME nor XDG_STATE_HOME is set: specify a directory with --dir".into())
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_path_is_user_state_directory() {
        let home = |name: &str| (name == "HOME").then(|| PathBuf::from("/home/u"));
        assert_eq!(
            default_path(home).expect("HOME should determine the path"),
            Path::new("/home/u/.local/state/shoal")
        );
        let state = |name: &str| Some(PathBuf::from(if name == "HOME" { "/home/u" } else { "/state" }));
        assert_eq!(
            default_path(state).expect("the state directory should determine the path"),
            Path::new("/state/shoal")
        );
        assert_eq!(default_path(|_| None).expect_err("the lookup should fail without variables").code(), 2);
    }
}
