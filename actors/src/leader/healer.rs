//! The leader's self-healing loop. It applies the rules that users have enabled and calls their
//! webhooks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rand::{RngCore as _, SeedableRng as _};
use rand_chacha::ChaCha12Rng;
use shoal_agent::metrics::{Plot, SAMPLE_INTERVAL, Subject};
use shoal_control::heal::{
    COMPARISON_WINDOW, Comparison, Healer, Message, ResponseCounts, WebhookNotifier, watched,
};
use shoal_model::{Backoff, BoxFuture, Metric, NodeId, ServiceId, Timestamp};
use shoal_net::runtime::task_scope::Scope;
use shoal_state::store::State;

use super::autoscaler::{Destinations, act, settled};
use super::term::while_leading;
use crate::clock::Clock;
use crate::metrics::Metrics;
use shoal_raft::RaftHandle;

/// Timeout for one webhook call.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of attempts to deliver a webhook.
const TRIES: u32 = 4;
const RETRY: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(16));

/// Delivers a webhook message.
pub type SendWebhook =
    Arc<dyn Fn(Message, Destinations) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// Applies the self-healing rules to the latest metrics while this manager is the leader.
pub(crate) struct HealerLoop {
    pub(crate) node: NodeId,
    pub(crate) raft: RaftHandle,
    pub(crate) clock: Clock,
    pub(crate) node_metrics: Arc<Metrics>,
    pub(crate) send_webhook: SendWebhook,
    /// Runs the webhook calls. They outlive a term, because the next leader does not repeat them.
    pub(crate) scope: Scope,
}

impl HealerLoop {
    pub(crate) async fn run(self, mut seeds: ChaCha12Rng) {
        while_leading(&self.raft, |term| self.run_term(term, seeds.next_u64())).await;
    }

    async fn run_term(&self, term: u64, seed: u64) {
        let (mut healer, mut rng) = (Healer::default(), ChaCha12Rng::seed_from_u64(seed));
        tokio::time::sleep_until(settled(&self.clock)).await;
        let mut notifier = WebhookNotifier::starting_at((self.clock)());
        loop {
            self.heal(term, &mut healer, &mut notifier, &mut rng).await;
            tokio::time::sleep_until(settled(&self.clock)).await;
        }
    }

    async fn heal(
        &self,
        term: u64,
        healer: &mut Healer,
        notifier: &mut WebhookNotifier,
        rng: &mut ChaCha12Rng,
    ) {
        let Self { node, raft, clock, node_metrics, send_webhook, scope } = self;
        let (state, cache) = (raft.state(), node_metrics.cache(clock()));
        let responses = compare(&state, node_metrics, clock()).await;
        for action in healer.decide(&state, &cache, &responses, clock(), rng) {
            act(raft, term, clock, action).await;
        }
        let state = raft.state();
        let alerts = cache.alerts(&state, Some(*node));
        let alerts = alerts.into_iter().map(|alert| (alert.id, alert.to_string())).collect();
        for message in notifier.take(&state, alerts, clock()) {
            scope.spawn(deliver(Arc::clone(send_webhook), message, Destinations::of(&state)));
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

async fn deliver(send_webhook: SendWebhook, message: Message, destinations: Destinations) {
    for nth in 0..TRIES {
        let result = tokio::time::timeout(SEND_TIMEOUT, send_webhook(message.clone(), destinations)).await;
        match result.unwrap_or_else(|_| Err("request timed out".to_owned())) {
            Ok(()) => return,
            Err(error) => {
                tracing::info!(service = message.service, error, "failed to deliver webhook");
            }
        }
        tokio::time::sleep(RETRY.delay_after(nth)).await;
    }
}
