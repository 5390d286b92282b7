//! Performs I/O for this node's volumes. The decisions are in [`shoal_state::storage`].
//!
//! - `watch`: lists the volumes for the leader.
//! - `transfers`: nodes execute the managers' calls. The data of moves and rounds flows directly
//!   between them.
//! - `caller`: the managers' side of these calls.
//! - `drills`: the calls that test backups, and their cleanup.
//! - `removal`: a manager deletes a volume on all nodes.
//! - `streams`: connects the stores to streams and channels.

mod caller;
mod drills;
mod removal;
mod streams;
mod transfers;
mod watch;

pub(crate) use caller::VolumeCaller;
pub(crate) use drills::NodeDrills;
pub(crate) use streams::{ArchivePart, CallData, ChannelWriter};
pub(crate) use transfers::VolumeTransfers;
pub(crate) use watch::watch_volumes;

use std::time::Duration;

use shoal_state::storage::VolumeError;

const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between a node's replies to a call in progress.
const REPLY_INTERVAL: Duration = Duration::from_secs(1);
/// Time without a reply after which the other node counts as unreachable.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which the other side may be silent or not read data. It can spend minutes on flushing
/// its disk.
pub(crate) const DATA_TIMEOUT: Duration = Duration::from_secs(600);

pub(crate) fn unavailable(error: impl std::fmt::Display) -> VolumeError {
    VolumeError::Unavailable(error.to_string())
}
