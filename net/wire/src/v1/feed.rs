//! The stream on which a node receives its copy of the catalog.

use serde::{Deserialize, Serialize};
pub use shoal_agent::feed::Update as FeedUpdate;

/// The first and only frame from the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedRequest {
    /// The manager closes the stream unless it has applied this log index, so that a manager that
    /// lags behind does not replace a newer copy.
    pub min_index: u64,
}
