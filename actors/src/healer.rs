//! The leader's self-healing loop. It applies the rules that users have enabled and calls their
//! webhooks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rand::SeedableRng as _;
use rand_chacha::ChaCha12Rng;
use shoal_core::heal::{
    COMPARISON_WINDOW, Comparison, Healer, Message, ResponseCounts, WebhookNotifier, watched,
};
use shoal_core::metrics::{Plot, SAMPLE_INTERVAL, Subject};
use shoal_core::model::{Backoff, BoxFuture, Metric, NodeId, ServiceId, Timestamp};
use shoal_core::store::State;

use crate::autoscaler::{Destinations, act, settled};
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

/// Applies the self-healing rules to the latest metrics while this manager is the leader. Runs
/// until its task is aborted.
pub(crate) async fn run(
    raft: RaftHandle,
    node: NodeId,
    node_metrics: Arc<Metrics>,
    clock: Clock,
    send_webhook: SendWebhook,
    seed: u64,
) {
    let (mut healer, mut term) = (Healer::default(), None);
    let mut rng = ChaCha12Rng::seed_from_u64(seed);
    let mut notifier = WebhookNotifier::default();
    let mut webhook_calls = tokio::task::JoinSet::new();
    loop {
        tokio::time::sleep_until(settled(&clock)).await;
        while webhook_calls.try_join_next().is_some() {}
        let leads = raft.leads();
        if leads != term {
            (healer, term, notifier) = (Healer::default(), leads, WebhookNotifier::starting_at(clock()));
        }
        if term.is_none() {
            continue;
        }
        let (state, cache) = (raft.state(), node_metrics.cache(clock()));
        let responses = compare(&state, &node_metrics, clock()).await;
        for action in healer.decide(&state, &cache, &responses, clock(), &mut rng) {
            act(&raft, term, &clock, action).await;
        }
        let state = raft.state();
        let alerts = cache.alerts(&state, Some(node));
        let alerts = alerts.into_iter().map(|alert| (alert.id, alert.to_string())).collect();
        for message in notifier.take(&state, alerts, clock()) {
            webhook_calls.spawn(deliver(Arc::clone(&send_webhook), message, Destinations::of(&state)));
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
