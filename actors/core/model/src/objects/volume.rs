//! Named volumes: which nodes have them, and which node each service must use.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::NodeId;

/// Where the data of a named volume is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeScope {
    /// On the node. A volume of the same name on another node has different data.
    Local,
    /// Outside the engine: a network file system, a volume plugin, or a bound host directory.
    Shared,
}

/// File system types of the `local` driver whose data does not belong to one node.
const SHARED_TYPES: [&str; 9] =
    ["nfs", "cifs", "smb", "ceph", "glusterfs", "fuse", "lustre", "9p", "virtiofs"];

impl VolumeScope {
    /// Classifies a volume by its driver and driver options. An empty driver means `local`.
    ///
    /// Returns `None` for a tmpfs volume, which keeps no data.
    #[must_use]
    pub fn of<'a>(driver: &str, option: impl Fn(&str) -> Option<&'a str>) -> Option<Self> {
        if !matches!(driver, "" | "local") {
            return Some(Self::Shared);
        }
        let kind = option("type").unwrap_or_default();
        let mut flags = option("o").unwrap_or_default().split(',').map(str::trim);
        let is_shared = SHARED_TYPES.iter().any(|shared| kind.starts_with(shared))
            || flags.any(|flag| matches!(flag, "bind" | "rbind") || flag.starts_with("addr="));
        (kind != "tmpfs").then_some(if is_shared { Self::Shared } else { Self::Local })
    }
}

/// A volume on one node, as reported by that node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeCopy {
    pub scope: VolumeScope,
    /// Name of the global or multi-replica service whose task created this copy, if any. Such a
    /// copy started out empty, so it holds no earlier data of another service.
    pub created_by: Option<String>,
}

/// Pins a service's tasks to the node that has the data of a local volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumePin {
    pub node: NodeId,
    /// Hostname of the node, for messages after the node has been removed.
    pub hostname: String,
    /// Whether the scheduler chose the node for a new volume that the node has not reported yet.
    pub is_provisional: bool,
    /// Whether the node had the volume and has stopped reporting it.
    pub is_deleted: bool,
}

/// Everything the cluster knows about one volume name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    pub copies: BTreeMap<NodeId, VolumeCopy>,
    /// Pins by service name, so that they survive removing and redeploying a stack. The empty name
    /// is a pin that a user set before any service mounted the volume.
    pub pins: BTreeMap<String, VolumePin>,
}

/// Changes the pin of one service on one volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinChange {
    pub volume: String,
    pub service: String,
    /// The node that the volume is expected to be pinned to now. The change is rejected if the
    /// actual pin differs.
    pub from: Option<NodeId>,
    /// The node to pin the volume to, or `None` to remove the pin.
    pub to: Option<NodeId>,
    /// Whether the volume is new, so that the scheduler could choose any node. See
    /// [`VolumePin::is_provisional`].
    pub is_new_volume: bool,
}
