//! Latency-based scaling.
//!
//! Latency is nearly flat until a task is overloaded and then rises sharply. It shows that there
//! are too few tasks, but not how many are missing or whether there are too many. So:
//!
//! - Above the target, the service grows in proportion to the excess, by at most 50%, and not again
//!   until the new tasks have warmed up.
//! - At or below 70% of the target, it shrinks by 10%, and by at least one task. Each step down
//!   takes 5 minutes, so its effect is visible before the next.
//! - It keeps enough tasks to stay safely below the per-task request rate of the last overload, for
//!   one day. Otherwise a steady load would make the service oscillate.

use shoal_agent::metrics::SAMPLE_INTERVAL;
use shoal_model::{Metric, Timestamp};

use super::load::ServiceLoad;
use super::scaler::{OVERLOAD_RETENTION, Recommendation, TOLERANCE, percent, tasks_for};

/// Seconds between two samples.
const PERIOD: f64 = SAMPLE_INTERVAL.as_secs() as f64;
const GROWTH_MAX: f64 = 1.5;
/// Fraction of the target latency at or below which the service may shrink.
const SCALE_DOWN_LATENCY_FRACTION: f64 = 0.7;
/// Minimum requests per sample period for scaling up, so that one slow response on a quiet service
/// is ignored.
const REQUESTS_MIN: f64 = 10.0;
/// Fraction of the request rate at the last overload that is considered safe. A smaller fraction is
/// used after a severe overload.
const SAFE_RATE_FRACTION: f64 = 0.8;

/// Record of a service's most recent latency overload.
#[derive(Debug, Clone, Default)]
pub(super) struct LatencyOverload {
    /// When latency last exceeded its target, and the safe requests per second per task derived
    /// from it.
    safe: Option<(Timestamp, f64)>,
}

impl LatencyOverload {
    /// Returns the number of tasks needed to serve `requests` per second at the safe rate, or 0 if
    /// there was no recent overload.
    pub(super) fn need(&self, requests: f64, now: Timestamp) -> f64 {
        let safe = self.safe.filter(|(at, _)| at.pending_until(OVERLOAD_RETENTION, now).is_some());
        safe.map_or(0.0, |(_, safe)| requests / safe)
    }

    /// Recommends a task count for a latency `target` in seconds. `replicas` must be at least 1.
    /// Returns `None` if the latency is unknown.
    pub(super) fn recommend(
        &mut self,
        target: f64,
        load: &ServiceLoad<'_>,
        replicas: u64,
        now: Timestamp,
    ) -> Option<Recommendation> {
        let task_rates = load.capped(Metric::Requests, 1.0 / PERIOD, now);
        let rates: Vec<f64> = task_rates.iter().copied().flatten().collect();
        let requests: f64 = rates.iter().sum();
        let (mut responses, mut waited) = (0.0, 0.0);
        for (latency, rate) in load.capped(Metric::Latency, target, now).into_iter().zip(task_rates) {
            let Some(latency) = latency else { continue };
            // A task that reports a latency has served at least one request since the previous
            // sample.
            let rate = rate.unwrap_or_default().max(1.0 / PERIOD);
            responses += rate;
            waited += rate * latency;
        }
        let is_quiet = requests * PERIOD < REQUESTS_MIN;
        if rates.is_empty() || responses == 0.0 && !is_quiet {
            return None;
        }
        let ratio = if responses == 0.0 { 0.0 } else { waited / responses / target };
        let tasks = if ratio > 1.0 + TOLERANCE && !is_quiet {
            let growth = ratio.min(GROWTH_MAX);
            self.safe = Some((now, requests / rates.len() as f64 * SAFE_RATE_FRACTION.min(1.0 / growth)));
            let settled = load.tasks.iter().filter(|task| task.is_warmed_up(now)).count() as f64;
            tasks_for(settled * growth).max(replicas)
        } else if ratio > SCALE_DOWN_LATENCY_FRACTION {
            replicas
        } else {
            let least = tasks_for(self.need(requests, now));
            (replicas - (replicas / 10).max(1)).max(least).min(replicas)
        };
        Some(Recommendation { tasks, signal: Metric::Latency.name(), percent: percent(ratio) })
    }
}
