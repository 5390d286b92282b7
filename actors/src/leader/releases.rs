//! The actor that carries out the releases of stacks.

use std::sync::Arc;

use rand::Rng;
use shoal_control::releases::{LabelCache, decide_with};
use shoal_model::Timestamp;
use shoal_state::plan::Plan;
use shoal_state::store::{Event, State};

use super::actor::Reconciler;
use super::preparations::SharedResults;
use crate::clock::Clock;
use crate::metrics::Metrics;

/// The source of the metrics by which the traffic of new tasks is checked.
#[derive(Clone)]
pub(crate) struct TrafficSource {
    pub(crate) node_metrics: Arc<Metrics>,
    /// The clock by which metrics expire, which can differ from the leader's.
    pub(crate) clock: Clock,
}

#[derive(Clone)]
pub(crate) struct ReleaseInputs {
    pub(crate) traffic: Option<TrafficSource>,
    pub(crate) prepared: SharedResults,
}

pub(crate) struct ReleaseReconciler {
    since: Timestamp,
    inputs: ReleaseInputs,
    labels: LabelCache,
}

impl Reconciler for ReleaseReconciler {
    const NAME: &'static str = "release_reconciler";
    type Inputs = ReleaseInputs;

    fn from_state(_: &State, since: Timestamp, inputs: &Self::Inputs) -> Self {
        Self { since, inputs: inputs.clone(), labels: LabelCache::default() }
    }

    fn observe(&mut self, _: &State, _: &Event) {}

    fn decide(&mut self, state: &State, now: Timestamp, _: &mut dyn Rng) -> Plan {
        // Every commit causes a pass, and most need no copy of the metrics.
        let traffic = self.inputs.traffic.as_ref().filter(|_| state.releases().unfinished().next().is_some());
        let cache = traffic.map(|it| it.node_metrics.cache((it.clock)()));
        let prepared = self.inputs.prepared.lock().clone();

        decide_with(&mut self.labels, state, cache.as_ref(), Some(&prepared), self.since, now)
    }
}
