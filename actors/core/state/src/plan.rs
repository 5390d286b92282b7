//! The common output of all decision functions: writes, their reasons, and the next wake-up time.

use shoal_model::Timestamp;

use crate::store::{Expect, Write};

/// A group of writes that is applied atomically.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Step {
    pub expects: Vec<Expect>,
    pub writes: Vec<Write>,
}

/// An automatic change triggered by metrics. It is rejected if an object it depends on changes
/// concurrently.
#[derive(Debug, Clone, PartialEq)]
pub struct Action {
    pub step: Step,
    /// Log message that names the affected object, the action and the reason.
    pub log_message: String,
}

/// The output of a decision function.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Plan {
    /// Independent steps, most urgent first. The calling actor may batch them.
    pub steps: Vec<Step>,
    /// Human-readable reasons, one line each.
    pub reasons: Vec<String>,
    /// Time at which to re-evaluate, even if the state has not changed.
    pub wake_at: Option<Timestamp>,
}

impl Plan {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.steps.is_empty()
    }

    /// Adds a step with no preconditions.
    pub fn write(&mut self, write: Write) {
        self.steps.push(Step { expects: Vec::new(), writes: vec![write] });
    }

    /// Schedules a re-evaluation at `at`, unless an earlier one is already scheduled.
    pub fn wake(&mut self, at: Timestamp) {
        self.wake_at = Some(self.wake_at.map_or(at, |known| known.min(at)));
    }

    /// Merges another plan into this one.
    pub fn absorb(&mut self, other: Self) {
        self.steps.extend(other.steps);
        self.reasons.extend(other.reasons);
        if let Some(at) = other.wake_at {
            self.wake(at);
        }
    }

    #[must_use]
    pub fn explain(&self) -> String {
        self.reasons.join("\n")
    }
}
