//! Performs I/O for this node's volumes. The decisions are in [`shoal_state::storage`].
//!
//! - `watch`: lists the volumes for the leader.
//! - `transfers`: the source and the target of a move execute the leader's calls. The data flows
//!   directly between them.

mod transfers;
mod watch;

pub(crate) use transfers::VolumeTransfers;
pub(crate) use watch::watch_volumes;

use std::time::Duration;

use shoal_state::storage::VolumeError;

pub(crate) const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between a node's replies to a call in progress.
pub(crate) const REPLY_INTERVAL: Duration = Duration::from_secs(1);
/// Time without a reply after which the other node counts as unreachable.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) fn unavailable(error: impl std::fmt::Display) -> VolumeError {
    VolumeError::Unavailable(error.to_string())
}
