//! Directory layout of the local cluster, and the record of what was started.

use std::io::Write as _;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::args::UpArgs;
use crate::client::Client;
use crate::draft::{self, Draft};
use crate::error::{CliError, Outcome};
use crate::host::Host;
use crate::local_dir::{self, NODES};
use shoal_config::{DataDir, DataDirError};

const RECORD: &str = "cluster.json";
/// The draft that Shoal 0.3 can have left.
const OLD_DRAFT: &str = "cluster.json.new";
const RECORD_MODE: u32 = 0o666;
const RECORD_VERSION: u32 = 1;
const RECORD_BYTES_MAX: u64 = 1 << 20;
/// Maximum length of a Unix socket path.
const SOCKET_PATH_BYTES_MAX: usize = 107;

/// Identifies a process. The start time guards against PID reuse.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProcessId {
    pub(crate) pid: i32,
    /// Start time in clock ticks since boot.
    pub(crate) start_ticks: u64,
}

/// A node that was started.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeRecord {
    /// The node's process, once it has been started.
    pub(crate) process: Option<ProcessId>,
    /// The node's ID, once it has joined the cluster.
    pub(crate) node_id: Option<String>,
}

/// State saved to disk, so that `down` can find what `up` started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClusterRecord {
    /// Version of this format.
    version: u32,
    /// UDP port of the nodes.
    pub(crate) port: u16,
    /// Metrics port of the first node.
    pub(crate) metrics_port: u16,
    /// Runtime in the format of `--engine`.
    pub(crate) engine: String,
    /// Whether the engine had no gateway bridge before this cluster, so that `down` may remove it.
    #[serde(default)]
    pub(crate) owns_gateway: bool,
    pub(crate) nodes: Vec<NodeRecord>,
}

impl ClusterRecord {
    pub(crate) fn new(flags: &UpArgs, engine: String, owns_gateway: bool) -> Self {
        Self {
            version: RECORD_VERSION,
            port: flags.port,
            metrics_port: flags.metrics_port,
            engine,
            owns_gateway,
            nodes: vec![NodeRecord::default(); usize::from(NODES)],
        }
    }
}

/// The local cluster's directory, locked so that only one command uses it at a time.
pub(crate) struct Layout {
    dir: DataDir,
}

impl Layout {
    /// Locks the directory, creating it if necessary.
    pub(crate) fn open(path: &Path) -> Outcome<Self> {
        let longest = path.join("node1/shoal.sock.ro");
        if longest.as_os_str().len() > SOCKET_PATH_BYTES_MAX {
            let message =
                format!("socket path {} is longer than 107 bytes: choose a shorter --dir", longest.display());
            return Err(CliError::Usage(message));
        }
        match DataDir::open(path) {
            Ok(dir) => Ok(Self { dir }),
            Err(DataDirError::Locked { pid, .. }) => {
                let who = pid.map_or_else(String::new, |pid| format!(" (process {pid})"));
                Err(CliError::Failed(format!(
                    "another `shoal demo up` or `shoal demo down`{who} is running in {}: wait for it to \
                     finish",
                    path.display()
                )))
            }
            Err(error) => Err(CliError::failed(error)),
        }
    }

    pub(crate) fn root(&self) -> &Path {
        self.dir.path()
    }

    pub(crate) fn node_dir(&self, index: usize) -> PathBuf {
        self.dir.join(&local_dir::node_name(index))
    }

    pub(crate) fn socket(&self, index: usize) -> PathBuf {
        local_dir::socket(self.root(), index)
    }

    /// Returns the socket of a node's cluster endpoint, which the daemon creates by default.
    pub(crate) fn cluster_socket(&self, index: usize) -> PathBuf {
        self.node_dir(index).join("cluster.sock")
    }

    pub(crate) fn log(&self, index: usize) -> PathBuf {
        self.node_dir(index).join("node.log")
    }

    pub(crate) fn data(&self, index: usize) -> PathBuf {
        self.node_dir(index).join("data")
    }

    /// Returns a client for a node's API.
    pub(crate) fn client(&self, index: usize) -> Client {
        Client::new(Host::Unix(self.socket(index)))
    }

    /// Loads the cluster's saved state, or returns `None` if `up` has not started a cluster here.
    pub(crate) fn load(&self) -> Outcome<Option<ClusterRecord>> {
        use std::io::Read as _;
        let path = self.dir.join(RECORD);
        let broken = |why: String| {
            let message = format!(
                "failed to load the state file {}: {why}; stop the nodes manually and remove the \
                 file",
                path.display()
            );
            CliError::Failed(message)
        };
        let file = match std::fs::File::open(&path) {
            Ok(file) => file,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(broken(error.to_string())),
        };
        let mut text = String::new();
        file.take(RECORD_BYTES_MAX).read_to_string(&mut text).map_err(|e| broken(e.to_string()))?;
        let record: ClusterRecord = serde_json::from_str(&text).map_err(|e| broken(e.to_string()))?;
        if record.version != RECORD_VERSION || record.nodes.len() != usize::from(NODES) {
            return Err(broken("it was written by a different version of Shoal".into()));
        }
        Ok(Some(record))
    }

    /// Writes the record atomically.
    pub(crate) fn save(&self, record: &ClusterRecord) -> Outcome {
        let path = self.dir.join(RECORD);
        let text = serde_json::to_vec_pretty(record).map_err(CliError::failed)?;
        let write = || {
            let mut draft = Draft::create(&path, RECORD_MODE)?;
            draft.file().write_all(&text)?;
            draft.persist()
        };
        write().map_err(|e| CliError::Failed(format!("failed to write {}: {e}", path.display())))
    }

    /// Removes the cluster's files, and the directory if it is then empty.
    pub(crate) fn remove(self) -> Outcome {
        draft::remove_abandoned(&self.dir.join(RECORD));

        let mut to_remove: Vec<PathBuf> = (0..usize::from(NODES)).map(|index| self.node_dir(index)).collect();
        to_remove.extend([OLD_DRAFT, RECORD, "node.lock"].map(|name| self.dir.join(name)));
        for path in to_remove {
            let done =
                if path.is_dir() { std::fs::remove_dir_all(&path) } else { std::fs::remove_file(&path) };
            match done {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                    return Err(CliError::Failed(format!("failed to remove {}: {error}", path.display())));
                }
                _ => {}
            }
        }
        // This fails if the directory contains other files, which is fine.
        let _ = std::fs::remove_dir(self.root());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record() -> ClusterRecord {
        let mut nodes = vec![NodeRecord::default(); 3];
        nodes[1].process = Some(ProcessId { pid: 7, start_ticks: 9 });
        ClusterRecord {
            version: 1,
            port: 2377,
            metrics_port: 9421,
            engine: "process".into(),
            owns_gateway: false,
            nodes,
        }
    }

    #[test]
    fn record_round_trips_and_remove_deletes_directory() {
        let parent = tempfile::tempdir().expect("a temporary directory should be created");
        let root = parent.path().join("cluster");
        let layout = Layout::open(&root).expect("the directory should open");
        assert_eq!(layout.load().expect("a missing record should not be an error"), None);
        layout.save(&record()).expect("the record should be saved");
        std::fs::create_dir_all(layout.data(0)).expect("the directory should be created");
        assert_eq!(layout.load().expect("the record should load"), Some(record()));
        std::fs::write(root.join("cluster.json.shoal-partial-killed"), "").expect("a draft should be left");
        layout.remove().expect("the cluster files should be removed");
        assert!(!root.exists());
    }

    #[test]
    fn remove_keeps_unrelated_files() {
        let parent = tempfile::tempdir().expect("a temporary directory should be created");
        let layout = Layout::open(parent.path()).expect("the directory should open");
        std::fs::write(parent.path().join("mine"), "x").expect("the file should be written");
        layout.remove().expect("the cluster files should be removed");
        assert!(parent.path().join("mine").exists());
    }

    #[test]
    fn second_open_of_locked_directory_is_rejected() {
        let parent = tempfile::tempdir().expect("a temporary directory should be created");
        let _first = Layout::open(parent.path()).expect("the directory should open");
        let error = Layout::open(parent.path()).err().expect("the directory should be locked").to_string();
        assert!(error.contains("is running in"), "{error}");
    }

    #[test]
    fn corrupt_record_error_names_file() {
        let parent = tempfile::tempdir().expect("a temporary directory should be created");
        let layout = Layout::open(parent.path()).expect("the directory should open");
        std::fs::write(parent.path().join(RECORD), "{").expect("the file should be written");
        assert!(layout.load().expect_err("the corrupt file should be rejected").to_string().contains(RECORD));
    }

    #[test]
    fn directory_too_long_for_sockets_is_rejected() {
        let path = PathBuf::from(format!("/{}", "x".repeat(100)));
        assert_eq!(Layout::open(&path).err().expect("the long path should be rejected").code(), 2);
    }
}
