//! A node's part in volume moves.

use parking_lot::Mutex;
use shoal_core::model::{MoveId, NodeId};
use shoal_core::storage::CopyPass;
use shoal_wire::v1::VolumeTicket;
use tokio::time::Instant;

/// The leader's permission for one node to read one pass of a volume.
pub(crate) struct VolumeGrant {
    pub(crate) pass: CopyPass,
    pub(crate) target: NodeId,
    pub(crate) ticket: VolumeTicket,
    pub(crate) expires_at: Instant,
}

#[derive(Default)]
pub(crate) struct VolumeTransfers {
    /// A node is the source of one move at a time, so it has at most one grant.
    pub(crate) grant: Mutex<Option<VolumeGrant>>,
    /// The volumes that the latest move has published here. A new leader repeats their last steps.
    pub(crate) published: Mutex<Vec<(MoveId, String)>>,
}
