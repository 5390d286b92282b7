//! Computes how many tasks a service's load requires.

use std::time::Duration;

use shoal_agent::metrics::{SAMPLE_INTERVAL, Sample, is_current};
use shoal_faults::{Bug, is_injected};
use shoal_model::labels::{ScaleOptions, is_published};
use shoal_model::{Metric, NodeId, Service, Timestamp};

/// Warm-up period of a task, during which startup dominates its CPU usage and it gets little
/// traffic.
const WARM_UP_PERIOD: Duration = Duration::from_secs(30);
/// Age at which a sample is stale, after two missed samples.
const SAMPLE_AGE_MAX: Duration = SAMPLE_INTERVAL.saturating_mul(3);
/// Largest plausible metric value. Larger values are treated as missing.
const VALUE_MAX: f64 = 1e15;
/// Cap on a task's metric value as reported by a worker, as a multiple of the highest value on any
/// other node.
const WORKER_WEIGHT_MAX: f64 = 2.0;

/// The latest metrics of one task.
#[derive(Debug, Clone, Copy)]
pub struct TaskLoad {
    /// When the task started running, by a manager's clock.
    pub running_since: Timestamp,
    /// The latest sample and its arrival time, by this manager's clock.
    pub newest: Option<(Timestamp, Sample)>,
    /// The worker that runs and measures the task. `None` on a manager, whose samples are trusted.
    pub worker: Option<NodeId>,
}

/// Inputs for one service's scaling decision.
#[derive(Debug, Clone, Copy)]
pub struct ServiceLoad<'a> {
    pub service: &'a Service,
    /// Tasks that are running and meant to keep running, with or without metrics.
    pub tasks: &'a [TaskLoad],
    /// Latest external metric value for the whole service. `None` if unavailable or not configured.
    pub external: Option<f64>,
    /// Whether a client is waiting at a published port because no task is running.
    pub waiting: bool,
    /// Whether the service has live tasks that are not in `tasks`, because they are starting or on
    /// an unreachable node.
    pub has_pending_tasks: bool,
    /// When a user last changed the replica count.
    pub manually_scaled_at: Option<Timestamp>,
}

/// The number of tasks a load requires, as a range because some tasks may have no metrics.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct TaskRequirement {
    /// Lower bound, which assumes that tasks without metrics are idle.
    pub(super) low: f64,
    /// Upper bound, which assumes that tasks without metrics are at their target load.
    pub(super) high: f64,
}

/// The combined result of all metrics that are proportional to load.
#[derive(Debug, Default)]
pub(super) struct Measured {
    /// The highest requirement of any metric.
    pub(super) need: TaskRequirement,
    /// Name of the metric that requires the most tasks. `None` if no metric has data.
    pub(super) signal: Option<&'static str>,
    /// Largest number of tasks without data for any one metric.
    pub(super) missing: usize,
    /// Whether any metric has no data at all.
    pub(super) has_failed: bool,
}

impl Measured {
    fn add(&mut self, signal: &'static str, need: TaskRequirement) {
        if self.signal.is_none() || need.low > self.need.low {
            self.signal = Some(signal);
        }
        self.need = TaskRequirement { low: self.need.low.max(need.low), high: self.need.high.max(need.high) };
    }
}

fn plausible(value: f64) -> Option<f64> {
    (0.0..=VALUE_MAX).contains(&value).then_some(value)
}

impl TaskLoad {
    pub(super) fn is_warmed_up(&self, now: Timestamp) -> bool {
        self.running_since.pending_until(WARM_UP_PERIOD, now).is_none()
    }

    /// Returns the task's latest value of a metric. Returns `None` if the value is missing, stale
    /// or implausible, and for CPU during warm-up.
    pub(super) fn value(&self, metric: Metric, now: Timestamp) -> Option<f64> {
        let (_, sample) = self.newest.filter(|(at, _)| at.pending_until(SAMPLE_AGE_MAX, now).is_some())?;
        if metric == Metric::Cpu && !self.is_warmed_up(now) {
            return None;
        }
        plausible(sample.get(metric)?.into())
    }
}

impl ServiceLoad<'_> {
    pub(super) fn external(&self) -> Option<f64> {
        self.external.and_then(plausible)
    }

    /// Returns whether the service has an unfinished rollout.
    pub(super) fn awaits_update(&self) -> bool {
        self.service.update.as_ref().is_some_and(|update| !update.state.is_completed())
    }

    /// Returns whether the service is known to be unused, based on traffic at its published ports
    /// and on its external metric.
    pub(super) fn is_idle(&self, options: &ScaleOptions, now: Timestamp) -> bool {
        // Connections that open and close between two samples show up only in the request rate.
        let is_silent = |metric: &Metric| self.tasks.iter().all(|task| task.value(*metric, now) == Some(0.0));
        let without_clients = is_published(&self.service.spec)
            .then(|| [Metric::Connections, Metric::Requests].iter().all(is_silent));
        let without_work = options.external.as_ref().map(|_| self.external() == Some(0.0));
        let mut known = without_clients.into_iter().chain(without_work).peekable();
        !self.waiting && known.peek().is_some() && known.all(|is_silent| is_silent)
    }

    /// Returns whether every task's traffic report is up to date. Always true for a service without
    /// published ports.
    pub(super) fn is_traffic_current(&self, now: Timestamp) -> bool {
        !is_published(&self.service.spec)
            || self.tasks.iter().all(|task| task.newest.is_some_and(|(at, _)| is_current(at, now)))
    }

    /// Returns each task's value of a metric, capped so that one worker cannot inflate the load of
    /// a service that also runs elsewhere. Values up to `floor` are never capped.
    pub(super) fn capped(&self, metric: Metric, floor: f64, now: Timestamp) -> Vec<Option<f64>> {
        let values = || self.tasks.iter().map(|task| task.value(metric, now));
        let known =
            || self.tasks.iter().zip(values()).filter_map(|(task, value)| Some((task.worker, value?)));
        // Only the node with the highest value can exceed the cap.
        let busiest = known().max_by(|a, b| a.1.total_cmp(&b.1)).and_then(|(worker, _)| worker);
        let runs_all = !self.has_pending_tasks && self.tasks.iter().all(|task| task.worker == busiest);
        if busiest.is_none() || runs_all || is_injected(Bug::WorkerLoadUncapped) {
            return values().collect();
        }
        let others = known().filter(|(worker, _)| *worker != busiest).map(|(_, value)| value);
        let cap = floor.max(others.fold(0.0, f64::max) * WORKER_WEIGHT_MAX);
        values().map(|value| Some(value?.min(cap))).collect()
    }

    /// Computes the required task count from all metrics except latency.
    pub(super) fn measure(&self, options: &ScaleOptions, now: Timestamp) -> Measured {
        let mut measured = Measured::default();
        for metric in options.targets.keys().filter(|metric| **metric != Metric::Latency) {
            let values = || self.tasks.iter().filter_map(|task| task.value(*metric, now));
            let missing = self.tasks.len() - values().count();
            measured.missing = measured.missing.max(missing);
            match options.target(*metric, &self.service.spec) {
                Some(target) if missing < self.tasks.len() => {
                    // Cap only the lower bound, which drives scaling up. Capping the upper bound
                    // would make a service with an uneven load shrink.
                    let low = self.capped(*metric, target, now).into_iter().flatten().sum::<f64>() / target;
                    let high = values().sum::<f64>() / target + missing as f64;
                    measured.add(metric.name(), TaskRequirement { low, high });
                }
                _ => measured.has_failed = true,
            }
        }
        if let Some(external) = &options.external {
            match self.external().map(|value| value / external.target) {
                Some(need) => measured.add("value", TaskRequirement { low: need, high: need }),
                None => measured.has_failed = true,
            }
        }
        measured
    }
}
