//! The scaling algorithm and load history for a single service.

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::time::Duration;

use shoal_agent::metrics::{REPORT_INTERVAL, SAMPLE_INTERVAL};
use shoal_model::labels::ScaleOptions;
use shoal_model::{Metric, ScaleStatus, ServiceMode, Timestamp};

use super::latency::LatencyOverload;
use super::load::{ServiceLoad, TaskRequirement};
use super::projection;
use super::reason::{Decision, Reason};

/// Relative deviation that does not trigger scaling. Slightly above 10% because metrics are
/// rounded.
pub(super) const TOLERANCE: f64 = 0.1001;
/// Tolerance for growing soon after shrinking began. Higher, so that noise cannot cause a reversal.
const REVERSAL_TOLERANCE: f64 = 0.25;
/// Averaging window for the load. Also how long a burst's task requirement is kept.
const AVERAGING_WINDOW: Duration = Duration::from_secs(60);
/// Ratio of required to current tasks at which one sample counts as a burst (Knative's panic mode).
const BURST: f64 = 2.0;
/// HPA's stabilization window. A service shrinks to the highest requirement in this window, and
/// only with a full window of history.
const WINDOW: Duration = Duration::from_secs(300);
/// Stabilization window for a service that recently flapped.
const LONG_WINDOW: Duration = Duration::from_secs(1800);
/// Minimum time between reversals of the scaling direction. Growing again sooner counts as
/// flapping.
const REVERSAL_COOLDOWN: Duration = Duration::from_secs(600);
/// Time after the first scale-down for which the load is projected. Longer than
/// `REVERSAL_COOLDOWN`, because averages lag and noise obscures the minimum of the load.
const PROJECTION_HORIZON: Duration = Duration::from_secs(720);
/// How long overloads and flapping are remembered. Loads tend to repeat daily.
pub(super) const OVERLOAD_RETENTION: Duration = Duration::from_secs(24 * 3600);
/// How long a manually set replica count is kept.
const MANUAL_SCALE_HOLD: Duration = Duration::from_secs(300);
/// Idle time before scaling to zero: one minute without connections plus a 30 s grace period.
const IDLE: Duration = Duration::from_secs(90);
/// Maximum tasks added per step, unless doubling adds more.
const SCALE_UP_STEP_MAX: u64 = 4;

/// A task count recommended by one metric.
#[derive(Debug, Clone, Copy)]
pub(super) struct Recommendation {
    pub(super) tasks: u64,
    pub(super) signal: &'static str,
    /// Current value as a percentage of the metric's target.
    pub(super) percent: u64,
}

#[derive(Debug, Clone, Copy)]
struct PastRequirement {
    at: Timestamp,
    need: TaskRequirement,
    /// Task count recommended at that time, across all metrics.
    tasks: u64,
    /// One-minute average of the required tasks. Shows the trend without rounding or tolerance.
    level: f64,
    /// Requests per second across all tasks.
    requests: f64,
}

/// Direction of the most recent scaling.
#[derive(Debug, Clone, Copy, Default)]
enum Direction {
    #[default]
    Unchanged,
    /// Holds the time of the reversal, if the service was shrinking before.
    Growing(Option<Timestamp>),
    /// Holds the time of the first scale-down since the service last grew.
    Shrinking(Timestamp),
}

/// The leader's in-memory load history for one service, a few kilobytes in size. A new leader
/// starts without history.
#[derive(Debug, Clone, Default)]
pub struct Scaler {
    /// Results of past evaluations, oldest first.
    past: VecDeque<PastRequirement>,
    /// When the latest burst was detected, and the highest task requirement during it.
    burst: Option<(Timestamp, f64)>,
    direction: Direction,
    /// When the service last had to grow soon after it started to shrink.
    flapped_at: Option<Timestamp>,
    latency: LatencyOverload,
    /// When the service became idle.
    idle_since: Option<Timestamp>,
    /// Start of the idle timeout while no task is running: the last time a client waited or, if
    /// none has, the time when no running task was first seen.
    client_waited_at: Option<Timestamp>,
}

impl Scaler {
    /// Decides the service's replica count.
    ///
    /// Call this whenever new metrics arrive (every 3 s) and as soon as a client waits. Bursts are
    /// evaluated at that rate and everything else every 15 s. `options` must have been validated
    /// against the service's spec.
    pub fn decide(&mut self, options: &ScaleOptions, load: &ServiceLoad<'_>, now: Timestamp) -> Decision {
        let ServiceMode::Replicated { replicas: from } = load.service.spec.mode else {
            return Decision { from: 0, replicas: None, reason: Reason::Off { min: options.min } };
        };
        let (to, reason) = self.evaluate(options, load, from, now);
        Decision { from, replicas: (to != from).then_some(to), reason }
    }

    /// Returns the decision that the current load leads to, without any history.
    pub(super) fn preview(options: &ScaleOptions, load: &ServiceLoad<'_>, now: Timestamp) -> Decision {
        let mut scaler = Self::default();
        let decision = scaler.decide(options, load, now);
        match (&decision.reason, scaler.past.back()) {
            (Reason::CollectingHistory, Some(newest)) => {
                Decision { replicas: Some(newest.tasks), reason: Reason::IfLoadPersists, ..decision }
            }
            _ => decision,
        }
    }

    /// Creates a scaler for a new leader from the service's last recorded scaling event. The event
    /// is assumed to have reversed the scaling direction.
    pub(super) fn from_status(newest: Option<&ScaleStatus>) -> Self {
        let direction = match newest {
            None => Direction::Unchanged,
            Some(change) if change.to > change.from => Direction::Growing(Some(change.at)),
            Some(change) => Direction::Shrinking(change.at),
        };
        Self { direction, ..Self::default() }
    }

    /// Records that a client is waiting for a task to start.
    pub(super) fn record_waiting_client(&mut self, now: Timestamp) {
        self.client_waited_at = Some(now);
    }

    /// Returns the desired replica count and the reason for it.
    fn evaluate(
        &mut self,
        options: &ScaleOptions,
        load: &ServiceLoad<'_>,
        replicas: u64,
        now: Timestamp,
    ) -> (u64, Reason) {
        let ScaleOptions { min, max, .. } = *options;
        // Clear the idle timer here and restore it below. The early returns do not check for
        // clients, so they must reset it.
        let idle_since = self.idle_since.take();
        let is_manually_scaled =
            load.manually_scaled_at.is_some_and(|at| at.pending_until(MANUAL_SCALE_HOLD, now).is_some());
        if replicas == 0 && min > 0 {
            return (0, Reason::Off { min });
        }
        if load.awaits_update() {
            return (replicas, Reason::Update);
        }
        if replicas < min || replicas > max {
            return (replicas.max(min).min(max), Reason::Limits { min, max });
        }
        if replicas == 0 {
            // After a manual scale to 0, a waiting client still wakes the service.
            return if is_manually_scaled && !load.waiting {
                (0, Reason::ManuallyScaled)
            } else {
                wake(options, load)
            };
        }
        // Check for clients on every call, even if the evaluation is skipped below, because each
        // report covers only its own interval.
        let is_idle = load.is_idle(options, now);
        let idle_since = idle_since.filter(|_| is_idle);
        // Evaluating more often would shorten the history and could double the replicas faster than
        // the metrics can follow. Bursts bypass the longer interval.
        let is_burst = || load.measure(options, now).need.low >= replicas as f64 * BURST;
        let evaluated_within =
            |time| self.past.back().is_some_and(|past| past.at.pending_until(time, now).is_some());
        if evaluated_within(REPORT_INTERVAL * 2 / 3)
            || evaluated_within(SAMPLE_INTERVAL * 2 / 3) && !is_burst()
        {
            self.idle_since = idle_since;
            return (replicas, Reason::AwaitingMetrics);
        }
        if load.tasks.is_empty() {
            // If the tasks keep failing after a scale-up from zero, scale back to zero instead of
            // retrying forever.
            let client_waited_at = *self.client_waited_at.get_or_insert(now);
            let has_work = options.external.is_some() && load.external() != Some(0.0);
            let is_idle_expired =
                min == 0 && !has_work && !is_manually_scaled && now.since(client_waited_at) >= IDLE;
            return if is_idle_expired { (0, Reason::Idle) } else { (replicas, Reason::NoTasks) };
        }
        self.client_waited_at = None;
        self.forget(now);
        let idle_since = idle_since.filter(|_| !self.past.is_empty()).unwrap_or(now);
        self.idle_since = is_idle.then_some(idle_since);
        // A lost report does not reset the idle timer, but scaling to zero requires current data.
        let sleeps = is_idle && now.since(idle_since) >= IDLE && load.is_traffic_current(now);
        let (to, reason) = self.follow_load(options, load, replicas, now);
        if is_manually_scaled {
            (replicas, Reason::ManuallyScaled)
        } else if min == 0 && sleeps {
            (0, Reason::Idle)
        } else {
            (to, reason)
        }
    }

    /// Returns the replica count that the load requires, limited to the maximum step size.
    fn follow_load(
        &mut self,
        options: &ScaleOptions,
        load: &ServiceLoad<'_>,
        replicas: u64,
        now: Timestamp,
    ) -> (u64, Reason) {
        let newest = load.measure(options, now);
        let average = self.average(newest.need, now);
        let by_load = newest.signal.map(|signal| self.recommend(signal, newest.need, average, replicas, now));
        let target = options.targets.get(&Metric::Latency);
        let by_latency = target.map(|target| self.latency.recommend(*target, load, replicas, now));
        let is_latency_known = by_latency.is_none_or(|known| known.is_some());
        let gap = || match newest.missing {
            _ if options.external.is_some() && load.external().is_none() => Reason::NoValue,
            missing if is_latency_known => Reason::NoMetrics { missing, tasks: load.tasks.len() },
            _ => Reason::NoMetrics { missing: load.tasks.len(), tasks: load.tasks.len() },
        };
        let recommended = by_load.into_iter().chain(by_latency.flatten());
        let Some(highest) = recommended.max_by_key(|one| one.tasks) else { return (replicas, gap()) };
        let tasks = highest.tasks.max(options.min).max(1).min(options.max);
        let has_failed = newest.has_failed || !is_latency_known;
        // If a metric has no data, assume that the previous requirement still holds.
        let before = self.past.back().filter(|_| has_failed).map_or(0, |past| past.tasks);
        let requests = load.tasks.iter().filter_map(|task| task.value(Metric::Requests, now)).sum();
        self.past.push_back(PastRequirement {
            at: now,
            need: newest.need,
            tasks: tasks.max(before),
            level: average.high,
            requests,
        });
        let because = Reason::Load { signal: highest.signal, percent: highest.percent };
        let needs_fewer = newest.need.low < replicas as f64 * (1.0 - TOLERANCE);
        match tasks.cmp(&replicas) {
            Ordering::Greater => {
                self.grows(now);
                (tasks.min(replicas + replicas.max(SCALE_UP_STEP_MAX)), because)
            }
            Ordering::Equal if highest.tasks > tasks => {
                (replicas, Reason::Limits { min: options.min, max: options.max })
            }
            Ordering::Equal if newest.missing > 0 && needs_fewer => (replicas, gap()),
            Ordering::Equal => (replicas, because),
            Ordering::Less if has_failed => (replicas, gap()),
            Ordering::Less => self.shrink(replicas, now),
        }
    }

    /// Recommends a task count from the average or burst load of all metrics except latency.
    fn recommend(
        &mut self,
        signal: &'static str,
        newest: TaskRequirement,
        average: TaskRequirement,
        replicas: u64,
        now: Timestamp,
    ) -> Recommendation {
        let there = replicas as f64;
        let above = if self.has_just_shrunk(now) { REVERSAL_TOLERANCE } else { TOLERANCE };
        let (fewer, more) = (there * (1.0 - TOLERANCE), there * (1.0 + above));
        // New tasks have no metrics at first, so keep using the peak requirement until the burst
        // ends.
        let burst = self
            .burst
            .filter(|(at, _)| at.pending_until(AVERAGING_WINDOW, now).is_some() && newest.high >= fewer);
        let since = if newest.low >= there * BURST { Some(now) } else { burst.map(|(since, _)| since) };
        self.burst = since.map(|since| (since, burst.map_or(0.0, |(_, need)| need).max(newest.low)));
        let (low, high) = match self.burst {
            Some((_, need)) => (need, need.max(there)),
            // The first samples of a new leader may be a peak that the average would hide.
            None if self.has_just_shrunk(now) && !self.has_full_average(now) => (there, there),
            // Do not grow for a load that has already passed.
            None => (average.low.min(newest.low), average.high),
        };
        let need = if low > more {
            low
        } else if high < fewer {
            high
        } else {
            there
        };
        Recommendation { tasks: tasks_for(need), signal, percent: percent(low / there) }
    }

    fn average(&self, newest: TaskRequirement, now: Timestamp) -> TaskRequirement {
        let recent = self.past.iter().rev().take_while(|past| now.since(past.at) < AVERAGING_WINDOW);
        let (mut sum, mut count) = (newest, 1.0);
        for PastRequirement { need, .. } in recent {
            sum = TaskRequirement { low: sum.low + need.low, high: sum.high + need.high };
            count += 1.0;
        }
        TaskRequirement { low: sum.low / count, high: sum.high / count }
    }

    fn has_full_average(&self, now: Timestamp) -> bool {
        self.past.front().is_some_and(|oldest| now.since(oldest.at) + SAMPLE_INTERVAL >= AVERAGING_WINDOW)
    }

    fn has_just_shrunk(&self, now: Timestamp) -> bool {
        matches!(self.direction, Direction::Shrinking(since) if since.pending_until(REVERSAL_COOLDOWN, now).is_some())
    }

    fn grows(&mut self, now: Timestamp) {
        if self.has_just_shrunk(now) {
            self.flapped_at = Some(now);
        }
        self.direction = Direction::Growing(match self.direction {
            Direction::Unchanged => None,
            Direction::Growing(reversed_at) => reversed_at,
            Direction::Shrinking(_) => Some(now),
        });
    }

    /// Shrinks to the highest requirement in the stabilization window, but not below the projected
    /// load. Requires a full window of history.
    fn shrink(&mut self, replicas: u64, now: Timestamp) -> (u64, Reason) {
        let has_flapped =
            self.flapped_at.is_some_and(|at| at.pending_until(OVERLOAD_RETENTION, now).is_some());
        let window = if has_flapped { LONG_WINDOW } else { WINDOW };
        let recent = self.past.iter().filter(|past| now.since(past.at) <= window);
        let highest = recent.map(|past| past.tasks).max().unwrap_or(replicas);
        let is_known = self.past.front().is_some_and(|oldest| now.since(oldest.at) >= WINDOW);
        let needed = Reason::Stabilizing { minutes: window.as_secs() / 60 };
        if highest >= replicas {
            return (replicas, needed);
        }
        if !is_known {
            return (replicas, Reason::CollectingHistory);
        }
        let since = match self.direction {
            Direction::Growing(Some(at)) if at.pending_until(REVERSAL_COOLDOWN, now).is_some() => {
                return (replicas, Reason::RecentlyScaledUp);
            }
            Direction::Shrinking(since) => since,
            Direction::Growing(_) | Direction::Unchanged => now,
        };
        let level = |past: &PastRequirement| past.level.max(self.latency.need(past.requests, now));
        let levels = self.past.iter().rev().map(|past| (now.since(past.at), level(past)));
        let expected = since
            .pending_until(PROJECTION_HORIZON, now)
            .map_or(0, |end| tasks_for(projection::highest(levels, end.since(now))));
        if expected < replicas {
            self.direction = Direction::Shrinking(since);
        }
        if expected > highest { (expected.min(replicas), Reason::LoadMayReturn) } else { (highest, needed) }
    }

    #[cfg(test)]
    pub(super) fn history_len(&self) -> usize {
        self.past.len()
    }

    /// Drops old history. Clears all of it after a gap in the metrics or if the clock went
    /// backwards.
    fn forget(&mut self, now: Timestamp) {
        if self.past.back().is_some_and(|newest| newest.at > now || now.since(newest.at) >= AVERAGING_WINDOW)
        {
            self.past.clear();
        }
        while self.past.front().is_some_and(|oldest| now.since(oldest.at) > LONG_WINDOW) {
            self.past.pop_front();
        }
    }
}

/// Scales a service up from zero if a client is waiting or the external metric shows work.
fn wake(options: &ScaleOptions, load: &ServiceLoad<'_>) -> (u64, Reason) {
    let value =
        options.external.as_ref().map(|external| load.external().map(|value| value / external.target));
    match value {
        _ if load.waiting => (1, Reason::ClientWaiting),
        None => (0, Reason::ScaledToZero),
        Some(None) => (0, Reason::NoValue),
        Some(Some(need)) => match tasks_for(need).min(SCALE_UP_STEP_MAX).min(options.max) {
            0 => (0, Reason::ScaledToZero),
            tasks => (tasks, Reason::WorkWaiting),
        },
    }
}

/// Rounds `need` up to whole tasks, ignoring floating-point error.
pub(super) fn tasks_for(need: f64) -> u64 {
    (need * (1.0 - 1e-6)).ceil() as u64
}

pub(super) fn percent(ratio: f64) -> u64 {
    (ratio * 100.0).round() as u64
}
