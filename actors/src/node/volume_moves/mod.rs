//! Performs I/O for volume moves. The decisions are in [`shoal_core::storage`].
//!
//! - `leader`: the leader runs each move's jobs and commits their results.
//! - `node`: the source and the target execute the leader's calls. The data flows directly between
//!   them.

mod leader;
mod node;

use std::time::Duration;

use shoal_core::storage::VolumeError;

const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between a node's replies to a call in progress.
const REPLY_INTERVAL: Duration = Duration::from_secs(1);
/// Time without a reply after which the other node counts as unreachable.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

fn unavailable(error: impl std::fmt::Display) -> VolumeError {
    VolumeError::Unavailable(error.to_string())
}
