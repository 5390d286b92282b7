//! The load of a service, and how many tasks it needs.

use std::time::Duration;

use super::options::{ScaleOptions, is_published};
use crate::figures::{Figure, SAMPLE_EVERY, Sample};
use crate::model::{Service, Timestamp};

/// A task that runs for less has not settled: its processor is busy with the start, and it has little of the traffic.
const SETTLED_AFTER: Duration = Duration::from_secs(30);
/// An older sample says nothing of now: two are missing since.
const SAMPLE_AGE_MAX: Duration = SAMPLE_EVERY.saturating_mul(3);
/// Nothing that is measured is larger: who says so lies.
const VALUE_MAX: f64 = 1e15;

/// A task's newest figures.
#[derive(Debug, Clone, Copy)]
pub struct TaskLoad {
    /// Since when it runs, by a manager's clock.
    pub runs_since: Timestamp,
    /// Its newest sample, and when that came, by this manager's clock.
    pub newest: Option<(Timestamp, Sample)>,
}

/// What is known of a service's load.
#[derive(Debug, Clone, Copy)]
pub struct ServiceLoad<'a> {
    pub service: &'a Service,
    /// All of its tasks that run and shall go on, with figures or without.
    pub tasks: &'a [TaskLoad],
    /// The newest number from outside, for all tasks together. None if it cannot be had, or none is asked for.
    pub outside: Option<f64>,
    /// Whether a client waits at one of its ports because no task runs.
    pub waiting: bool,
    /// Whether the clients of some node are not counted: there may be more, and are no fewer.
    pub is_partial: bool,
    /// When a person last changed its replicas.
    pub scaled_by_hand: Option<Timestamp>,
}

/// How many tasks a load needs. Between the two lies what tasks without figures might have to do.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Need {
    /// If they are idle.
    pub(super) low: f64,
    /// If each has as much to do as it should.
    pub(super) high: f64,
}

/// What the signals say that are proportional to load.
#[derive(Debug, Default)]
pub(super) struct Measured {
    /// Of the signal that needs most.
    pub(super) need: Need,
    /// The name of that signal. None if none says anything.
    pub(super) signal: Option<&'static str>,
    /// Tasks that have no figure for a signal.
    pub(super) missing: usize,
    /// Whether there is a signal that says nothing at all.
    pub(super) has_failed: bool,
}

impl Measured {
    fn add(&mut self, signal: &'static str, need: Need) {
        if self.signal.is_none() || need.low > self.need.low {
            self.signal = Some(signal);
        }
        self.need = Need { low: self.need.low.max(need.low), high: self.need.high.max(need.high) };
    }
}

fn plausible(value: f64) -> Option<f64> {
    (0.0..=VALUE_MAX).contains(&value).then_some(value)
}

impl TaskLoad {
    pub(super) fn has_settled(&self, now: Timestamp) -> bool {
        self.runs_since.waits(SETTLED_AFTER, now).is_none()
    }

    /// None if it is not known, or says nothing yet.
    pub(super) fn value(&self, figure: Figure, now: Timestamp) -> Option<f64> {
        let (_, sample) = self.newest.filter(|(at, _)| at.waits(SAMPLE_AGE_MAX, now).is_some())?;
        if figure == Figure::Cpu && !self.has_settled(now) {
            return None;
        }
        plausible(sample.get(figure)?.into())
    }
}

impl ServiceLoad<'_> {
    pub(super) fn outside(&self) -> Option<f64> {
        self.outside.and_then(plausible)
    }

    /// Whether a release is not done with.
    pub(super) fn awaits_update(&self) -> bool {
        self.service.update.as_ref().is_some_and(|update| !update.state.is_completed())
    }

    /// Whether nobody uses the service, as far as can be known: at published ports, and by the number from outside.
    pub(super) fn is_idle(&self, options: &ScaleOptions, now: Timestamp) -> bool {
        // Connections that come and go between two samples are only seen in their rate.
        let is_silent = |figure: &Figure| self.tasks.iter().all(|task| task.value(*figure, now) == Some(0.0));
        let without_clients = is_published(&self.service.spec)
            .then(|| [Figure::Connections, Figure::Requests].iter().all(is_silent));
        let without_work = options.outside.as_ref().map(|_| self.outside() == Some(0.0));
        let mut known = without_clients.into_iter().chain(without_work).peekable();
        !self.waiting && !self.is_partial && known.peek().is_some() && known.all(|is_silent| is_silent)
    }

    /// How many tasks the load needs, by all signals but latency.
    pub(super) fn measure(&self, options: &ScaleOptions, now: Timestamp) -> Measured {
        let mut measured = Measured::default();
        for figure in options.targets.keys().filter(|figure| **figure != Figure::Latency) {
            let values = || self.tasks.iter().filter_map(|task| task.value(*figure, now));
            let missing = self.tasks.len() - values().count();
            measured.missing = measured.missing.max(missing);
            match options.target(*figure, &self.service.spec) {
                Some(target) if missing < self.tasks.len() => {
                    let low = values().sum::<f64>() / target;
                    let is_unsure =
                        self.is_partial && matches!(figure, Figure::Connections | Figure::Requests);
                    let least = if is_unsure { self.tasks.len() as f64 } else { 0.0 };
                    measured.add(figure.name(), Need { low, high: (low + missing as f64).max(least) });
                }
                _ => measured.has_failed = true,
            }
        }
        if let Some(outside) = &options.outside {
            match self.outside().map(|value| value / outside.target) {
                Some(need) => measured.add("value", Need { low: need, high: need }),
                None => measured.has_failed = true,
            }
        }
        measured
    }
}
