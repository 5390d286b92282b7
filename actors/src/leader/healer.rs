//! The leader's self-healing loop. It applies the rules that users have enabled.

use std::collections::BTreeMap;
use std::sync::Arc;

use rand::{Rng as _, SeedableRng as _};
use rand_chacha::ChaCha12Rng;
use shoal_agent::metrics::{Plot, SAMPLE_INTERVAL, Subject};
use shoal_control::heal::{COMPARISON_WINDOW, Comparison, Healer, ResponseCounts, watched};
use shoal_model::{Metric, ServiceId, Timestamp};
use shoal_state::store::State;

use super::autoscaler::{act, settled};
use super::term::while_leading;
use crate::clock::Clock;
use crate::metrics::Metrics;
use shoal_raft::RaftHandle;

/// Applies the self-healing rules to the latest metrics while this manager is the leader.
pub(crate) struct HealerLoop {
    pub(crate) raft: RaftHandle,
    pub(crate) clock: Clock,
    pub(crate) node_metrics: Arc<Metrics>,
}

impl HealerLoop {
    pub(crate) async fn run(self, mut seeds: ChaCha12Rng) {
        while_leading(&self.raft, |term| self.run_term(term, seeds.next_u64())).await;
    }

    async fn run_term(&self, term: u64, seed: u64) {
        let (mut healer, mut rng) = (Healer::default(), ChaCha12Rng::seed_from_u64(seed));
        let Self { raft, clock, node_metrics } = self;
        loop {
            tokio::time::sleep_until(settled(clock)).await;
            let (state, cache) = (raft.state(), node_metrics.cache(clock()));
            let responses = compare(&state, node_metrics, clock()).await;
            for action in healer.decide(&state, &cache, &responses, clock(), &mut rng) {
                act(raft, term, clock, action).await;
            }
        }
    }
}

/// Returns response and error counts from before and after each watched rollout, based on this
/// manager's metrics history.
async fn compare(
    state: &State,
    node_metrics: &Arc<Metrics>,
    now: Timestamp,
) -> BTreeMap<ServiceId, Comparison> {
    let mut found = BTreeMap::new();
    for (service, _, deployed_at) in watched(state, now) {
        let subject = Subject::Service(service.id);
        let begin = Timestamp(deployed_at.0.saturating_sub(COMPARISON_WINDOW.as_millis() as u64));
        let comparison = Comparison {
            // The sample that contains the start of the update may include errors caused by the
            // update, so the earlier period ends one sample before the update.
            before: counts(node_metrics, subject, begin, deployed_at.minus(SAMPLE_INTERVAL)).await,
            since: counts(node_metrics, subject, deployed_at, now).await,
        };
        found.insert(service.id, comparison);
    }
    found
}

async fn counts(
    node_metrics: &Arc<Metrics>,
    subject: Subject,
    from: Timestamp,
    to: Timestamp,
) -> ResponseCounts {
    let count = async |metric| {
        // Request enough points so that no samples are merged.
        let plot = Plot { subject, metric, from, to, points_max: 1_000 };
        let points = node_metrics.read(plot).await.unwrap_or_default();
        points.iter().map(|point| f64::from(point.mean) * SAMPLE_INTERVAL.as_secs_f64()).sum()
    };
    ResponseCounts { responses: count(Metric::Responses).await, errors: count(Metric::Errors).await }
}
