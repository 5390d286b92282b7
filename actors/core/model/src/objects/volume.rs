//! Named volumes: which nodes have them, and which node each service must use.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{CopyFault, FoundCopy, ImplicitMount, NodeId, VolumeClaim, VolumeStamp};
use crate::fields::Since;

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

/// An entry in a node's list of its volumes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedVolume {
    pub scope: VolumeScope,
    pub stamp: Option<VolumeStamp>,
}

impl From<VolumeScope> for ListedVolume {
    fn from(scope: VolumeScope) -> Self {
        Self { scope, stamp: None }
    }
}

/// A volume on one node, as reported by that node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeCopy {
    pub scope: VolumeScope,
    pub stamp: Option<VolumeStamp>,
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
    /// The data that the service must find there.
    pub claim: VolumeClaim,
    /// How the service mounts the volume, if its spec does not name it.
    #[serde(default, with = "Since::<4>")]
    pub implicit: Option<ImplicitMount>,
}

/// Everything the cluster knows about one volume name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    pub copies: BTreeMap<NodeId, VolumeCopy>,
    /// Pins by service name, so that they survive removing and redeploying a stack. The empty name
    /// is a pin that a user set before any service mounted the volume.
    pub pins: BTreeMap<String, VolumePin>,
}

impl Volume {
    /// Returns the mount that an implicit volume stands for.
    #[must_use]
    pub fn implicit(&self) -> Option<&ImplicitMount> {
        self.pins.values().find_map(|pin| pin.implicit.as_ref())
    }

    /// Returns the host directory that an implicit volume stands for.
    #[must_use]
    pub fn directory(&self) -> Option<&str> {
        self.implicit()?.directory()
    }

    /// Returns what `node` has last reported.
    #[must_use]
    pub fn found_on(&self, node: NodeId) -> FoundCopy {
        self.copies.get(&node).map_or(FoundCopy::Missing, |copy| FoundCopy::existing(copy.stamp))
    }

    /// Returns the claim of a service that starts to use the volume on `node`. It shares that of
    /// the services which are or were pinned there.
    #[must_use]
    pub fn claim_on(&self, node: NodeId) -> VolumeClaim {
        let shared = self.pins.values().find(|pin| pin.node == node);
        shared.map_or_else(|| VolumeClaim::to(self.found_on(node)), |pin| pin.claim)
    }

    /// Returns the stamped copies that no service is pinned to.
    pub fn unpinned_copies(&self) -> impl Iterator<Item = (NodeId, VolumeStamp)> {
        let unpinned =
            self.copies.iter().filter(|(node, _)| self.pins.values().all(|pin| pin.node != **node));
        unpinned.filter_map(|(node, copy)| Some((*node, copy.stamp?)))
    }

    /// Returns the node that has the latest generation of this data, if it is later than `stamp`.
    #[must_use]
    pub fn successor_of(&self, stamp: VolumeStamp) -> Option<NodeId> {
        let later =
            self.unpinned_copies().filter(|(_, it)| it.id == stamp.id && it.generation > stamp.generation);
        later.max_by_key(|(_, it)| it.version()).map(|(node, _)| node)
    }

    /// Returns why tasks must not use the copy on `node`, according to the nodes' reports.
    #[must_use]
    pub fn fault_on(&self, node: NodeId) -> Option<CopyFault> {
        let claim = self.claim_on(node);
        let successor = || claim.stamp.and_then(|stamp| self.successor_of(stamp));
        claim.check(self.found_on(node)).err().or_else(|| successor().map(|_| CopyFault::Outdated))
    }
}

/// Why a volume is pinned to a node, which decides the pin's claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum PinCause {
    /// The volume is new, so that the scheduler could choose any node. See
    /// [`VolumePin::is_provisional`].
    NewVolume,
    /// The node has the volume, or had it.
    Placement,
    /// A user has chosen the node's copy. Unless `is_forced` is set, the change is rejected if it
    /// would discard writes.
    User { is_forced: bool },
    /// A user has removed the node's copy. A new one replaces it, instead of an outdated one
    /// elsewhere.
    Removal,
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
    pub cause: PinCause,
}
