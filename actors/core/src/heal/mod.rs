//! What the cluster mends by itself, where people switch that on: by labels of services and nodes.
//!
//! - *Memory*: a task that is about to reach its limit gets a successor, which runs before the task ends.
//! - *Errors*: a release that fails more often than the one before it is rolled back.
//! - *Disks*: a node whose disk is nearly full takes no new tasks until there is room again.
//!
//! Each action is written down with its reason, has a rest after it, and is not repeated where it did not help. Nothing is done on figures that
//! are missing, nor against an update or a person.

mod call;
mod disk;
mod errors;
mod memory;
mod options;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use rand::RngCore;

use crate::figures::Board;
use crate::model::{ServiceId, Timestamp};
use crate::plan::Action;
use crate::store::State;

pub use call::{Message, News};
pub use disk::is_paused_for_disk;
pub use errors::{AnswerCounts, BEFORE, Comparison, watched};
pub use options::{DISK_LABEL, HEAL_LABELS, HealOptions, disk_limit};

/// Remembers since when something is wrong. It begins with a leader's term.
#[derive(Debug, Default)]
pub struct Healer {
    memory: memory::FullTasks,
}

impl Healer {
    /// What is to be done by the newest figures. `answers` has what clients got of the services that are [`watched`], as far as it is known.
    pub fn decide(
        &mut self,
        state: &State,
        board: &Board,
        answers: &BTreeMap<ServiceId, Comparison>,
        now: Timestamp,
        rng: &mut dyn RngCore,
    ) -> Vec<Action> {
        let mut actions = self.memory.decide(state, board, now, rng);
        actions.extend(errors::decide(state, answers, now));
        actions.extend(disk::decide(state, board));
        actions
    }
}
