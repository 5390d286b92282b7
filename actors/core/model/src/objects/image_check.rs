//! The replicated state of a service's image updates.

use serde::{Deserialize, Serialize};

use super::{Digest, Timestamp};

/// The last comparison of a service's image with its tag in the registry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageCheck {
    /// The time of the lookup. Before the first one, the time at which the schedule began.
    pub at: Timestamp,
    pub result: ImageCheckResult,
    /// Digests that are not applied again, oldest first. They outlast the retained releases.
    pub tried: Vec<Digest>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImageCheckResult {
    #[default]
    Current,
    LookupFailed {
        cause: String,
        /// The number of consecutive failures.
        attempts: u32,
    },
    Changed(ImageUpdate),
}

/// A new digest. It is obsolete once the service has another tag, or a digest other than `from`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageUpdate {
    pub tag: String,
    pub from: Digest,
    pub to: Digest,
    pub phase: ImageUpdatePhase,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImageUpdatePhase {
    /// Only reported.
    Available,
    /// Waits for a recovery point, or for another deployment.
    Pending,
    /// Was deployed, by this update or earlier.
    Tried,
    /// Could not start. The next check tries again.
    Failed(String),
}
