//! The scheduler actor, which assigns pending tasks to nodes.
//!
//! [`Scheduler`] makes the decisions, and [`LeaderActor`] proposes them to Raft.

use rand::Rng;
use shoal_control::scheduler::Scheduler;
use shoal_model::Timestamp;
use shoal_state::plan::Plan;
use shoal_state::store::{Event, State};

use super::actor::{LeaderActor, Reconciler};

/// Assigns tasks to nodes. It is idle unless this manager is the leader.
pub type SchedulerActor = LeaderActor<Scheduler>;

impl Reconciler for Scheduler {
    const NAME: &'static str = "scheduler";
    type Inputs = ();

    fn from_state(state: &State, _: Timestamp, (): &()) -> Self {
        Self::indexed(state)
    }

    fn observe(&mut self, state: &State, event: &Event) {
        Self::observe(self, state, event);
    }

    fn decide(&mut self, state: &State, now: Timestamp, _: &mut dyn Rng) -> Plan {
        Self::decide(self, state, now)
    }
}
