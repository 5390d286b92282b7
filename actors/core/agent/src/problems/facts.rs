//! The observations that a node makes without probing anything.

use std::time::Duration;

use shoal_model::Timestamp;
use shoal_model::host::Disk;
use shoal_model::units::format_duration;

use super::agreement::StateFindings;
use crate::port_errors::PortError;

/// The settings and files of a host.
#[derive(Debug, Clone, Default)]
pub struct HostStatus {
    /// `None` if it is unknown, or if tasks run as plain processes.
    pub forwards_ipv4: Option<bool>,
    /// The number of tracked connections, and its limit.
    pub tracked_connections: Option<(u64, u64)>,
    pub disks: Vec<Disk>,
    /// The TLS certificates that the operator has configured.
    pub certificates: Vec<Certificate>,
    pub corrupt_files: Vec<String>,
}

#[derive(Debug, Clone)]
pub struct Certificate {
    pub path: String,
    pub expiry: Result<Timestamp, String>,
}

/// The status of a member's components.
#[derive(Debug, Clone, Default)]
pub struct MemberStatus {
    /// Whether Raft writes are waiting for disk space.
    pub is_raft_blocked: bool,
    /// The number of [elections](super::Elections). Zero on a worker.
    pub recent_elections: usize,
    /// Empty on a worker.
    pub state: StateFindings,
    pub certificate_expiry: Timestamp,
    pub certificate_renewal: Timestamp,
    /// The latest expiry among the trusted root certificates.
    pub root_expiry: Option<Timestamp>,
    pub port_errors: Vec<PortError>,
    /// Why overlay networks are not set up.
    pub overlay_error: Option<String>,
    /// Why the DNS server does not listen, for each such address.
    pub dns_errors: Vec<String>,
    /// Why some clients cannot reach any published port.
    pub mesh_warning: Option<String>,
    /// `None` on a worker.
    pub backups: Option<BackupFacts>,
    /// Empty on a worker.
    pub lost_peers: Vec<LostPeer>,
}

/// A peer datacenter that does not respond to this manager.
#[derive(Debug, Clone)]
pub struct LostPeer {
    pub name: String,
    /// The error of the last attempt to connect. May be empty.
    pub error: String,
}

#[derive(Debug, Clone, Default)]
pub struct BackupFacts {
    pub directory: String,
    /// Whether the backup key exists. Without it, no backup is taken.
    pub has_key: bool,
    /// Time for which this manager has had the key since its start.
    pub time_with_key: Duration,
    /// `None` if automatic backups are turned off.
    pub interval: Option<Duration>,
    pub last_success: Option<Timestamp>,
    /// The error of the last attempt, if it failed.
    pub last_error: Option<String>,
}

impl BackupFacts {
    /// Describes the age of the last backup.
    pub(crate) fn summary(&self, now: Timestamp) -> String {
        let directory = &self.directory;
        match self.last_success {
            Some(at) => format!("the last backup in {directory} is {} old", format_duration(now.since(at))),
            None => format!("{directory} has no backup yet"),
        }
    }
}
