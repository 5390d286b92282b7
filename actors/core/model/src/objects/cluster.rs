//! The cluster object: its settings, CA and join tokens.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{AddressPools, ClusterId, Meta};

/// Sensitive bytes, redacted in `Debug` output.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret(#[serde(serialize_with = "serialize_bytes")] pub Vec<u8>);

/// Has the same encoding as a list of bytes, but does not visit each of them.
fn serialize_bytes<S: serde::Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(…)")
    }
}

/// Raft log and snapshot settings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftSpec {
    /// Number of log entries between snapshots.
    pub snapshot_interval: u64,
    /// Number of log entries kept after a snapshot so that slow followers can catch up.
    pub log_entries_for_slow_followers: u64,
    pub keep_old_snapshots: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DispatcherSpec {
    /// Interval between a node's heartbeats.
    pub heartbeat_period: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaSpec {
    /// Validity period of node certificates.
    pub node_cert_expiry: Duration,
}

/// User-configurable cluster settings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSpec {
    /// Always `default`, as with Docker.
    pub name: String,
    pub labels: BTreeMap<String, String>,
    /// Number of terminated tasks kept per slot.
    pub task_history_limit: u64,
    pub raft: RaftSpec,
    pub dispatcher: DispatcherSpec,
    pub ca: CaSpec,
    /// Default address pools for networks created without a subnet.
    pub address_pools: AddressPools,
    /// The `--data-path-port` of `swarm init`. It is reported, but has no effect on traffic.
    pub data_path_port: Option<u16>,
    /// Whether the predefined `ingress` network, which is not a stored object, was removed.
    pub is_ingress_removed: bool,
}

impl Default for ClusterSpec {
    fn default() -> Self {
        Self {
            name: "default".into(),
            labels: BTreeMap::new(),
            task_history_limit: 5,
            raft: RaftSpec {
                snapshot_interval: 10_000,
                log_entries_for_slow_followers: 500,
                keep_old_snapshots: 0,
            },
            dispatcher: DispatcherSpec { heartbeat_period: Duration::from_millis(150) },
            ca: CaSpec { node_cert_expiry: Duration::from_secs(90 * 24 * 3600) },
            address_pools: AddressPools::default(),
            data_path_port: None,
            is_ingress_removed: false,
        }
    }
}

/// The root certificate and its key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RootCa {
    /// Self-signed root certificate in DER format.
    pub cert_der: Vec<u8>,
    /// Private key in PKCS#8 DER format.
    pub key_der: Secret,
}

/// Secret tokens for joining the cluster, one per role.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinTokens {
    pub worker: String,
    pub manager: String,
}

impl fmt::Debug for JoinTokens {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JoinTokens(…)")
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    pub meta: Meta,
    pub id: ClusterId,
    pub spec: ClusterSpec,
    pub root_ca: RootCa,
    pub tokens: JoinTokens,
}
