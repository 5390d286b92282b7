//! The mark of a one-off job. [`crate::one_off`] derives such jobs from services.

use serde::{Deserialize, Serialize};

/// Marks a job that runs one command with the settings of another service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OneOff {
    /// The name of that service. Before its first release, it does not exist.
    pub parent: String,
    pub purpose: Purpose,
}

/// Why a one-off job exists, which determines when it starts and when it is removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Purpose {
    /// A `pre_start` step, which its release removes.
    PreStart,
    /// A command that starts once its client has attached, and is removed if the client disappears.
    Attached,
    /// A command without a client, which is removed after it has ended.
    Detached,
}
