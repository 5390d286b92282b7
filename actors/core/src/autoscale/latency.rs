//! How many tasks a service needs for its latency.
//!
//! Latency hardly changes with the load until a task has too much of it, and then it leaps. So it says that tasks are too few, but neither by how
//! many nor that they are too many:
//!
//! - Above its target it asks for as many more as it is above, up to half of what is there, and for no more until these have settled.
//! - Well below its target, at 70 %, it lets go of a tenth, but one at least. As each step down takes 5 min, its effect is seen before the next one.
//! - It lets go of none with which each task would get nearly as many requests as were too many within the last day: otherwise a steady load would
//!   make the service shrink and grow again and again.

use super::load::ServiceLoad;
use super::scaler::{REMEMBERED, Recommendation, TOLERANCE, percent, tasks_for};
use crate::figures::{Figure, SAMPLE_EVERY};
use crate::model::Timestamp;

/// Seconds between two samples.
const PERIOD: f64 = SAMPLE_EVERY.as_secs() as f64;
const GROWTH_MAX: f64 = 1.5;
/// Of the target: what is below is well below it.
const LOW: f64 = 0.7;
/// By fewer requests between two samples nothing grows: one slow answer at night is no load.
const REQUESTS_MIN: f64 = 10.0;
/// Of the requests that were too many; less of them if they were far too many.
const SAFE: f64 = 0.8;

/// What is remembered of a service's latency.
#[derive(Debug, Clone, Default)]
pub(super) struct LatencyMemory {
    /// When the latency was last above its target, and how many requests a second a task can have, to judge by what it had then.
    safe: Option<(Timestamp, f64)>,
}

impl LatencyMemory {
    /// How many tasks are known to be needed for so many requests a second.
    pub(super) fn need(&self, requests: f64, now: Timestamp) -> f64 {
        let safe = self.safe.filter(|(at, _)| at.waits(REMEMBERED, now).is_some());
        safe.map_or(0.0, |(_, safe)| requests / safe)
    }

    /// How many tasks a service with so many replicas, one at least, should have for this latency in seconds. None if it is not known.
    pub(super) fn recommend(
        &mut self,
        target: f64,
        load: &ServiceLoad<'_>,
        replicas: u64,
        now: Timestamp,
    ) -> Option<Recommendation> {
        let rates: Vec<f64> =
            load.tasks.iter().filter_map(|task| task.value(Figure::Requests, now)).collect();
        let requests: f64 = rates.iter().sum();
        let (mut answers, mut waited) = (0.0, 0.0);
        for task in load.tasks {
            let Some(latency) = task.value(Figure::Latency, now) else { continue };
            // A task with a latency has answered once at least since the sample before.
            let rate = task.value(Figure::Requests, now).unwrap_or_default().max(1.0 / PERIOD);
            answers += rate;
            waited += rate * latency;
        }
        let is_quiet = requests * PERIOD < REQUESTS_MIN;
        if rates.is_empty() || answers == 0.0 && !is_quiet {
            return None;
        }
        let ratio = if answers == 0.0 { 0.0 } else { waited / answers / target };
        let tasks = if ratio > 1.0 + TOLERANCE && !is_quiet {
            let growth = ratio.min(GROWTH_MAX);
            self.safe = Some((now, requests / rates.len() as f64 * SAFE.min(1.0 / growth)));
            let settled = load.tasks.iter().filter(|task| task.has_settled(now)).count() as f64;
            tasks_for(settled * growth).max(replicas)
        } else if ratio > LOW {
            replicas
        } else {
            let least = tasks_for(self.need(requests, now));
            (replicas - (replicas / 10).max(1)).max(least).min(replicas)
        };
        Some(Recommendation { tasks, signal: Figure::Latency.name(), percent: percent(ratio) })
    }
}
