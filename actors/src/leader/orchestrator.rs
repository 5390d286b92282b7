//! The orchestrator actor, which creates and stops tasks to match the service specifications.
//!
//! [`Orchestrator`] makes the decisions, and [`LeaderActor`] proposes them to Raft.
//! [`ContainerReconciler`] is its counterpart for cluster containers.

use rand::Rng;
use shoal_control::containers::ContainerReconciler;
use shoal_control::orchestrator::Orchestrator;
use shoal_model::Timestamp;
use shoal_state::plan::Plan;
use shoal_state::store::{Event, State};

use super::actor::{LeaderActor, Reconciler};

/// Creates and stops tasks. It is idle unless this manager is the leader.
pub type OrchestratorActor = LeaderActor<Orchestrator>;

impl Reconciler for Orchestrator {
    const NAME: &'static str = "orchestrator";
    type Inputs = ();

    fn from_state(state: &State, since: Timestamp, (): &()) -> Self {
        Self::new(state, since)
    }

    fn observe(&mut self, state: &State, event: &Event) {
        Self::observe(self, state, event);
    }

    fn decide(&mut self, state: &State, now: Timestamp, rng: &mut dyn Rng) -> Plan {
        Self::decide(self, state, now, rng)
    }
}

impl Reconciler for ContainerReconciler {
    const NAME: &'static str = "container_reconciler";
    type Inputs = ();

    fn from_state(state: &State, since: Timestamp, (): &()) -> Self {
        Self::new(state, since)
    }

    fn observe(&mut self, state: &State, event: &Event) {
        Self::observe(self, state, event);
    }

    fn decide(&mut self, state: &State, now: Timestamp, _: &mut dyn Rng) -> Plan {
        Self::decide(self, state, now)
    }
}
