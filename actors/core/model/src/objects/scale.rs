//! The record of a service's last autoscaling event.

use serde::{Deserialize, Serialize};

use super::Timestamp;

/// The most recent replica change made by the autoscaler.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScaleStatus {
    pub at: Timestamp,
    /// Replica count before the change.
    pub from: u64,
    pub to: u64,
    /// Human-readable reason.
    pub why: String,
}
