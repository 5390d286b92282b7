//! Self-healing rules, enabled by `shoal.heal.*` labels on services and nodes.
//!
//! - *Memory*: a task that is about to reach its limit is replaced, normally by starting the new
//!   task first.
//! - *Errors*: a revision with a much higher error rate than the previous one is rolled back.
//! - *Disk*: a node whose disk is nearly full gets no new tasks until space is freed.
//!
//! Each action is recorded in the audit log with its reason. Cooldowns, retry limits and hysteresis
//! keep the rules from looping, and no rule acts on missing metrics.

mod disk;
mod errors;
mod memory;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use rand::Rng;
use shoal_agent::metrics_cache::MetricsCache;
use shoal_model::{ServiceId, Timestamp};
use shoal_state::plan::Action;
use shoal_state::store::State;

pub use disk::is_paused_for_disk;
pub use errors::{COMPARISON_WINDOW, Comparison, ResponseCounts, watched};

/// Evaluates the self-healing rules and holds their state. Created for each leader term.
#[derive(Debug, Default)]
pub struct Healer {
    memory: memory::HighUsageTasks,
    responses: errors::NodeCounts,
}

impl Healer {
    /// Returns the actions to take for the latest metrics. `responses` holds the available response
    /// counts of the [`watched`] services.
    pub fn decide(
        &mut self,
        state: &State,
        cache: &MetricsCache,
        responses: &BTreeMap<ServiceId, Comparison>,
        now: Timestamp,
        rng: &mut dyn Rng,
    ) -> Vec<Action> {
        let mut actions = self.memory.decide(state, cache, now, rng);
        self.responses.record(state, cache, now);
        actions.extend(errors::decide(state, &self.responses, responses, now));
        actions.extend(disk::decide(state, cache));
        actions
    }
}
