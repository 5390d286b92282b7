//! A node's part in volume moves.

use parking_lot::Mutex;
use shoal_core::model::{MoveId, NodeId};
use shoal_core::storage::CopyPass;
use shoal_wire::v1::VolumeTicket;
use tokio::time::Instant;

/// The leader's permission for one node to read one pass of a volume.
pub(in crate::node) struct VolumeGrant {
    pub(in crate::node) pass: CopyPass,
    pub(in crate::node) target: NodeId,
    pub(in crate::node) ticket: VolumeTicket,
    pub(in crate::node) expires_at: Instant,
}

#[derive(Default)]
pub(in crate::node) struct VolumeTransfers {
    /// A node is the source of one move at a time, so it has at most one grant.
    pub(in crate::node) grant: Mutex<Option<VolumeGrant>>,
    /// The volumes that the latest move has published here. A new leader repeats their last steps.
    pub(in crate::node) published: Mutex<Vec<(MoveId, String)>>,
}
