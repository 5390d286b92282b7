//! Raft configuration.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use openraft::{Config, SnapshotPolicy};
use shoal_model::time_scale::TimeScale;
use shoal_model::{NodeId, UnlockKey};
use shoal_net::runtime::task_scope::Scope;

use super::error::StartError;
use super::transport::RaftTransport;
use crate::disk::Disk;

/// Heartbeat and election timeouts.
///
/// A failed leader is replaced after `election_timeout` plus two round trips with one durable write
/// each, which is about 0.6 s with the defaults.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Timing {
    /// Multiplier for all Raft timers. The durations in this struct already include it.
    pub time_scale: TimeScale,
    /// Interval between the leader's heartbeats. openraft's timer ticks at 1.5 times this value, so
    /// the actual interval is longer.
    pub heartbeat: Duration,
    /// Whether followers count any transport packet from the leader, such as a keep-alive, as proof
    /// that it is alive. This allows less frequent heartbeats.
    pub has_keep_alive: bool,
    /// Time after the leader's last message during which followers do not vote for another
    /// candidate.
    pub lease: Duration,
    /// Range of the election timeout, which is randomized for each attempt.
    pub election_timeout: (Duration, Duration),
    /// Time without responses from a majority after which the leader stops reporting itself as
    /// leader.
    pub quorum_lost: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self::at(TimeScale::DEFAULT)
    }
}

impl Timing {
    /// Returns the default timeouts multiplied by `time_scale`.
    #[must_use]
    pub fn at(time_scale: TimeScale) -> Self {
        Self {
            time_scale,
            heartbeat: time_scale.of(Duration::from_millis(50)),
            has_keep_alive: false,
            lease: time_scale.of(Duration::from_millis(350)),
            election_timeout: time_scale.both((Duration::from_millis(400), Duration::from_millis(550))),
            quorum_lost: time_scale.of(Duration::from_secs(1)),
        }
    }

    /// Adjusts the timing for a transport that sends keep-alive packets while idle.
    #[must_use]
    pub fn with_keep_alive(self) -> Self {
        Self {
            heartbeat: self.time_scale.of(Duration::from_millis(345)),
            has_keep_alive: true,
            quorum_lost: self.time_scale.of(Duration::from_millis(1_200)),
            ..self
        }
    }
}

/// Raft configuration of one manager.
#[derive(Clone)]
pub struct RaftConfig {
    pub node_id: NodeId,
    /// The node's advertised address.
    pub addr: String,
    /// Directory for the log, snapshot and keys.
    pub dir: PathBuf,
    /// Number of entries between snapshots, used until the cluster's settings are known.
    pub snapshot_interval: u64,
    /// Number of entries before the latest snapshot that are kept for slow followers, used until
    /// the cluster's settings are known.
    pub log_keep: u64,
    pub transport: Arc<dyn RaftTransport>,
    pub timing: Timing,
    /// Seed for election timeouts, or `None` for system randomness. Keys, salts and proposal IDs
    /// always use system randomness.
    pub seed: Option<u64>,
    /// Group in which all of Raft's async tasks are spawned. Aborting it simulates killing the
    /// process.
    pub tasks: Scope,
    /// Storage to use instead of `dir`.
    pub disk: Option<Arc<dyn Disk>>,
    /// Unlock key for the data keys, if autolock is on.
    pub unlock_key: Option<UnlockKey>,
    /// Makes this node the only manager, keeping its state. Used after a permanent loss of quorum.
    pub force_new_cluster: bool,
}

impl RaftConfig {
    #[must_use]
    pub fn new(node_id: NodeId, addr: String, dir: PathBuf, transport: Arc<dyn RaftTransport>) -> Self {
        Self {
            node_id,
            addr,
            dir,
            snapshot_interval: 10_000,
            log_keep: 500,
            transport,
            timing: Timing::default(),
            seed: None,
            tasks: Scope::new(),
            disk: None,
            unlock_key: None,
            force_new_cluster: false,
        }
    }

    /// Builds the openraft configuration. Its automatic elections, snapshots and purges are
    /// disabled because Shoal triggers them itself.
    pub(super) fn for_openraft(&self) -> Result<Config, StartError> {
        let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let (low, high) = self.timing.election_timeout;
        let too_rare = !self.timing.has_keep_alive && self.timing.heartbeat * 3 / 2 > self.timing.lease;
        if low >= high || self.timing.lease > low || too_rare {
            return Err(StartError::Settings(format!("inconsistent timeouts: {:?}", self.timing)));
        }
        let config = Config {
            cluster_name: "shoal".into(),
            heartbeat_interval: millis(self.timing.heartbeat),
            // With openraft's own elections disabled, these only determine the leader lease and the
            // timeout of vote requests.
            election_timeout_min: millis(self.timing.lease).saturating_sub(1),
            election_timeout_max: millis(self.timing.lease),
            max_payload_entries: 256,
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: u64::MAX / 2,
            enable_elect: false,
            ..Config::default()
        };
        config.validate().map_err(|error| StartError::Settings(error.to_string()))
    }
}
