//! Decides how many replicas a service should have, and remembers what that needs.

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::time::Duration;

use super::latency::LatencyMemory;
use super::load::{Need, ServiceLoad};
use super::options::ScaleOptions;
use super::outlook;
use super::reason::{Decision, Reason};
use crate::figures::{Figure, SAMPLE_EVERY, TELL_EVERY};
use crate::model::{ScaleStatus, ServiceMode, Timestamp};

/// Replicas stay if the need differs by no more; a little above a tenth, as figures are rounded.
pub(super) const TOLERANCE: f64 = 0.1001;
/// The same for growing soon after a turn to shrinking: noise is no reason to turn again.
const TURN_TOLERANCE: f64 = 0.25;
/// Over so long needs are averaged, and so long a burst lasts.
const AVERAGED: Duration = Duration::from_secs(60);
/// A newest sample that needs so many times what is there is a burst, which Knative calls panic.
const BURST: f64 = 2.0;
/// Replicas shrink to the highest need of so long, and only once needs have been known for as long: HPA's stabilization window.
const WINDOW: Duration = Duration::from_secs(300);
/// The same while the load is known to swing.
const LONG_WINDOW: Duration = Duration::from_secs(1800);
/// Between two turns from growing to shrinking or back. A service that has to grow again sooner flaps.
const CALM: Duration = Duration::from_secs(600);
/// For so long after the first step down no more tasks shall be needed: longer, as means lag and noise hides where a load was lowest.
const AHEAD: Duration = Duration::from_secs(720);
/// How long it is remembered what went wrong, by too few tasks. Loads repeat daily.
pub(super) const REMEMBERED: Duration = Duration::from_secs(24 * 3600);
/// A person's number stays for so long.
const PERSON: Duration = Duration::from_secs(300);
/// A service that nobody uses for so long sleeps: a minute without a connection, and half a minute of grace.
const IDLE: Duration = Duration::from_secs(90);
/// So many tasks may be added with each sample, or as many as there are if these are more.
const ADDED_MAX: u64 = 4;

/// How many tasks there should be by one kind of signal, and why.
#[derive(Debug, Clone, Copy)]
pub(super) struct Recommendation {
    pub(super) tasks: u64,
    pub(super) signal: &'static str,
    /// Of the signal's target.
    pub(super) percent: u64,
}

#[derive(Debug, Clone, Copy)]
struct PastNeed {
    at: Timestamp,
    need: Need,
    /// How many tasks were recommended then, by all signals.
    tasks: u64,
    /// The need by the mean of a minute: without rounding and tolerance it shows where the load goes.
    level: f64,
    /// A second, of all tasks.
    requests: f64,
}

/// Which way replicas went last.
#[derive(Debug, Clone, Copy, Default)]
enum Course {
    #[default]
    Unchanged,
    /// With the time of the turn, if they shrank before.
    Growing(Option<Timestamp>),
    /// With the time of the first step.
    Shrinking(Timestamp),
}

/// What the leader remembers of one service's load, in some kilobytes. A new leader begins with an empty one.
#[derive(Debug, Clone, Default)]
pub struct Scaler {
    /// Oldest first.
    past: VecDeque<PastNeed>,
    /// When the newest sample alone last needed twice what was there, and the most tasks that a sample has needed since.
    burst: Option<(Timestamp, f64)>,
    course: Course,
    /// When it last had to grow again soon after it began to shrink.
    flapped_at: Option<Timestamp>,
    latency: LatencyMemory,
    /// Since when nobody uses the service.
    idle_since: Option<Timestamp>,
    /// When a client was last known to wait for a task while none runs, or since when none runs.
    awaited_at: Option<Timestamp>,
}

impl Scaler {
    /// How many replicas the service should have. To be asked whenever there are new figures, every 3 s, and at once when a client waits: a burst is judged then, all
    /// else every 15 s.
    /// The options have to [fit](ScaleOptions::fit) the service.
    pub fn decide(&mut self, options: &ScaleOptions, load: &ServiceLoad<'_>, now: Timestamp) -> Decision {
        let ServiceMode::Replicated { replicas: from } = load.service.spec.mode else {
            return Decision { from: 0, replicas: None, reason: Reason::Off { min: options.min } };
        };
        let (to, reason) = self.judge(options, load, from, now);
        Decision { from, replicas: (to != from).then_some(to), reason }
    }

    /// Where this load leads, for who has not watched it.
    pub(super) fn preview(options: &ScaleOptions, load: &ServiceLoad<'_>, now: Timestamp) -> Decision {
        let mut scaler = Self::default();
        let decision = scaler.decide(options, load, now);
        match (&decision.reason, scaler.past.back()) {
            (Reason::Watching, Some(newest)) => {
                Decision { replicas: Some(newest.tasks), reason: Reason::IfItLasts, ..decision }
            }
            _ => decision,
        }
    }

    /// Go on from the newest change by load that is written down, which may have been a turn.
    pub(super) fn begun(newest: Option<&ScaleStatus>) -> Self {
        let course = match newest {
            None => Course::Unchanged,
            Some(change) if change.to > change.from => Course::Growing(Some(change.at)),
            Some(change) => Course::Shrinking(change.at),
        };
        Self { course, ..Self::default() }
    }

    /// A client waits for a task that is on its way.
    pub(super) fn awaited(&mut self, now: Timestamp) {
        self.awaited_at = Some(now);
    }

    /// The replicas that there should be, and why.
    fn judge(
        &mut self,
        options: &ScaleOptions,
        load: &ServiceLoad<'_>,
        replicas: u64,
        now: Timestamp,
    ) -> (u64, Reason) {
        let ScaleOptions { min, max, .. } = *options;
        // Who used the service while its figures were not looked at is not known.
        let idle_since = self.idle_since.take();
        let is_chosen = load.scaled_by_hand.is_some_and(|at| at.waits(PERSON, now).is_some());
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
            // Who scales it to 0 puts it to sleep: that is nothing to the next client.
            return if is_chosen && !load.waiting { (0, Reason::Person) } else { wake(options, load) };
        }
        // Who asks more often would have a short memory, and might double more often than figures can follow. A burst does not wait.
        let is_burst = || load.measure(options, now).need.low >= replicas as f64 * BURST;
        let judged_within = |time| self.past.back().is_some_and(|past| past.at.waits(time, now).is_some());
        if judged_within(TELL_EVERY * 2 / 3) || judged_within(SAMPLE_EVERY * 2 / 3) && !is_burst() {
            self.idle_since = idle_since;
            return (replicas, Reason::NextFigures);
        }
        if load.tasks.is_empty() {
            // One that was woken, and fails again and again, would go on with that for ever.
            let awaited_at = *self.awaited_at.get_or_insert(now);
            let has_work = options.outside.is_some() && load.outside() != Some(0.0);
            let is_forgotten = min == 0 && !has_work && !is_chosen && now.since(awaited_at) >= IDLE;
            return if is_forgotten { (0, Reason::Idle) } else { (replicas, Reason::NoTasks) };
        }
        self.awaited_at = None;
        self.forget(now);
        let idle_since = idle_since.filter(|_| !self.past.is_empty()).unwrap_or(now);
        self.idle_since = load.is_idle(options, now).then_some(idle_since);
        let (to, reason) = self.follow_load(options, load, replicas, now);
        if is_chosen {
            (replicas, Reason::Person)
        } else if min == 0 && self.idle_since.is_some_and(|since| now.since(since) >= IDLE) {
            (0, Reason::Idle)
        } else {
            (to, reason)
        }
    }

    /// The replicas that the load asks for, as far as they may change at once.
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
        let target = options.targets.get(&Figure::Latency);
        let by_latency = target.map(|target| self.latency.recommend(*target, load, replicas, now));
        let is_latency_known = by_latency.is_none_or(|known| known.is_some());
        let gap = || match newest.missing {
            _ if options.outside.is_some() && load.outside().is_none() => Reason::NoValue,
            missing if is_latency_known => Reason::NoFigures { missing, tasks: load.tasks.len() },
            _ => Reason::NoFigures { missing: load.tasks.len(), tasks: load.tasks.len() },
        };
        let recommended = by_load.into_iter().chain(by_latency.flatten());
        let Some(highest) = recommended.max_by_key(|one| one.tasks) else { return (replicas, gap()) };
        let tasks = highest.tasks.max(options.min).max(1).min(options.max);
        let has_failed = newest.has_failed || !is_latency_known;
        // What a silent signal needs is not known: it is taken to need what was needed before.
        let before = self.past.back().filter(|_| has_failed).map_or(0, |past| past.tasks);
        let requests = load.tasks.iter().filter_map(|task| task.value(Figure::Requests, now)).sum();
        self.past.push_back(PastNeed {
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
                (tasks.min(replicas + replicas.max(ADDED_MAX)), because)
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

    /// How many tasks there should be by all signals but latency, on average or in a burst.
    fn recommend(
        &mut self,
        signal: &'static str,
        newest: Need,
        average: Need,
        replicas: u64,
        now: Timestamp,
    ) -> Recommendation {
        let there = replicas as f64;
        let above = if self.has_just_shrunk(now) { TURN_TOLERANCE } else { TOLERANCE };
        let (fewer, more) = (there * (1.0 - TOLERANCE), there * (1.0 + above));
        // Tasks that were added for a burst say nothing for a while, so what it needed is remembered, unless it is over.
        let burst = self.burst.filter(|(at, _)| at.waits(AVERAGED, now).is_some() && newest.high >= fewer);
        let since = if newest.low >= there * BURST { Some(now) } else { burst.map(|(since, _)| since) };
        self.burst = since.map(|since| (since, burst.map_or(0.0, |(_, need)| need).max(newest.low)));
        let (low, high) = match self.burst {
            Some((_, need)) => (need, need.max(there)),
            // Nothing grows by a load that has gone.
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

    fn average(&self, newest: Need, now: Timestamp) -> Need {
        let recent = self.past.iter().rev().take_while(|past| now.since(past.at) < AVERAGED);
        let (mut sum, mut count) = (newest, 1.0);
        for PastNeed { need, .. } in recent {
            sum = Need { low: sum.low + need.low, high: sum.high + need.high };
            count += 1.0;
        }
        Need { low: sum.low / count, high: sum.high / count }
    }

    fn has_just_shrunk(&self, now: Timestamp) -> bool {
        matches!(self.course, Course::Shrinking(since) if since.waits(CALM, now).is_some())
    }

    fn grows(&mut self, now: Timestamp) {
        if self.has_just_shrunk(now) {
            self.flapped_at = Some(now);
        }
        self.course = Course::Growing(match self.course {
            Course::Unchanged => None,
            Course::Growing(turned_at) => turned_at,
            Course::Shrinking(_) => Some(now),
        });
    }

    /// Down to what was needed within the last minutes, if that is known, and to no less than the next ones may need.
    fn shrink(&mut self, replicas: u64, now: Timestamp) -> (u64, Reason) {
        let swings = self.flapped_at.is_some_and(|at| at.waits(REMEMBERED, now).is_some());
        let window = if swings { LONG_WINDOW } else { WINDOW };
        let recent = self.past.iter().filter(|past| now.since(past.at) <= window);
        let highest = recent.map(|past| past.tasks).max().unwrap_or(replicas);
        let is_known = self.past.front().is_some_and(|oldest| now.since(oldest.at) >= WINDOW);
        let needed = Reason::HighestNeed { minutes: window.as_secs() / 60 };
        if highest >= replicas {
            return (replicas, needed);
        }
        if !is_known {
            return (replicas, Reason::Watching);
        }
        let since = match self.course {
            Course::Growing(Some(at)) if at.waits(CALM, now).is_some() => {
                return (replicas, Reason::JustGrown);
            }
            Course::Shrinking(since) => since,
            Course::Growing(_) | Course::Unchanged => now,
        };
        let level = |past: &PastNeed| past.level.max(self.latency.need(past.requests, now));
        let levels = self.past.iter().rev().map(|past| (now.since(past.at), level(past)));
        let expected =
            since.waits(AHEAD, now).map_or(0, |end| tasks_for(outlook::highest(levels, end.since(now))));
        if expected < replicas {
            self.course = Course::Shrinking(since);
        }
        if expected > highest { (expected.min(replicas), Reason::MayReturn) } else { (highest, needed) }
    }

    #[cfg(test)]
    pub(super) fn remembered(&self) -> usize {
        self.past.len()
    }

    /// A gap in the figures begins the window anew, and so does a clock that was set back.
    fn forget(&mut self, now: Timestamp) {
        if self.past.back().is_some_and(|newest| newest.at > now || now.since(newest.at) >= AVERAGED) {
            self.past.clear();
        }
        while self.past.front().is_some_and(|oldest| now.since(oldest.at) > LONG_WINDOW) {
            self.past.pop_front();
        }
    }
}

/// Wake a service without tasks if somebody needs it.
fn wake(options: &ScaleOptions, load: &ServiceLoad<'_>) -> (u64, Reason) {
    let value = options.outside.as_ref().map(|outside| load.outside().map(|value| value / outside.target));
    match value {
        _ if load.waiting => (1, Reason::ClientWaits),
        None => (0, Reason::Asleep),
        Some(None) => (0, Reason::NoValue),
        Some(Some(need)) => match tasks_for(need).min(ADDED_MAX).min(options.max) {
            0 => (0, Reason::Asleep),
            tasks => (tasks, Reason::WorkWaits),
        },
    }
}

/// So many tasks are enough. What figures lose by rounding is no need for one more.
pub(super) fn tasks_for(need: f64) -> u64 {
    (need * (1.0 - 1e-6)).ceil() as u64
}

pub(super) fn percent(ratio: f64) -> u64 {
    (ratio * 100.0).round() as u64
}
