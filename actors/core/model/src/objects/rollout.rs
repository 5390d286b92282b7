//! State of canary and blue-green rollouts, in which two revisions of a service run side by side.

use serde::{Deserialize, Serialize};

use super::{Task, Timestamp};

/// The progress of a canary or blue-green rollout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RolloutStage {
    /// New tasks are added in steps and share traffic with the old ones.
    Canary {
        /// Number of canary steps that have been promoted.
        promoted: u32,
    },
    /// All canary steps are complete. The remaining tasks are replaced by a normal rolling update.
    Promoted,
    /// The new tasks are being started while the old ones receive all traffic.
    BlueLive {
        /// Whether traffic may switch as soon as the new tasks are running.
        promoted: bool,
    },
    /// The new tasks receive all traffic. The old ones are kept for a while to allow an instant
    /// rollback.
    GreenLive {
        /// When traffic was switched.
        since: Timestamp,
    },
}

/// A rollout in which two revisions of a service run side by side.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollout {
    /// First spec version of the old revision (inclusive).
    pub old_from: u64,
    /// End of the old revision's spec versions (exclusive).
    pub old_until: u64,
    /// The [`Service::task_spec_version`](super::Service::task_spec_version) of the new revision.
    pub revision: u64,
    pub stage: RolloutStage,
}

/// A task's role during a rollout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RolloutRole {
    /// The old revision in a canary rollout.
    Stable,
    Canary,
    /// The old revision in a blue-green rollout.
    Blue,
    /// The new revision in a blue-green rollout.
    Green,
}

impl RolloutRole {
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Stable => "stable",
            Self::Canary => "canary",
            Self::Blue => "blue",
            Self::Green => "green",
        }
    }
}

impl Rollout {
    /// Returns whether the task belongs to the old revision.
    #[must_use]
    pub const fn is_old(&self, task: &Task) -> bool {
        self.old_from <= task.spec_version && task.spec_version < self.old_until
    }

    /// Returns whether the old revision must keep running because the new one has not taken over
    /// yet.
    #[must_use]
    pub const fn keeps_old(&self) -> bool {
        matches!(self.stage, RolloutStage::Canary { .. } | RolloutStage::BlueLive { .. })
    }

    /// Returns whether the task gets no traffic because it belongs to the inactive revision of a
    /// blue-green rollout.
    #[must_use]
    pub const fn withholds(&self, task: &Task) -> bool {
        match self.stage {
            RolloutStage::Canary { .. } | RolloutStage::Promoted => false,
            RolloutStage::BlueLive { .. } => !self.is_old(task),
            RolloutStage::GreenLive { .. } => self.is_old(task),
        }
    }

    /// Returns the task's role, or `None` once the canary is fully promoted.
    #[must_use]
    pub const fn role_of(&self, task: &Task) -> Option<RolloutRole> {
        Some(match (self.stage, self.is_old(task)) {
            (RolloutStage::Promoted, _) => return None,
            (RolloutStage::Canary { .. }, true) => RolloutRole::Stable,
            (RolloutStage::Canary { .. }, false) => RolloutRole::Canary,
            (RolloutStage::BlueLive { .. } | RolloutStage::GreenLive { .. }, true) => RolloutRole::Blue,
            (RolloutStage::BlueLive { .. } | RolloutStage::GreenLive { .. }, false) => RolloutRole::Green,
        })
    }
}

/// How far a promotion advances the rollout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Promote {
    /// To the next step that needs promotion.
    Next,
    /// To completion.
    All,
}
