//! Compares the responses of a service's new and old tasks, as several nodes report them.
//!
//! A worker can invent any count for any task, so a sum that includes it proves nothing. Each node
//! is therefore also judged by its own counts, which no other node can change.

use std::time::Duration;

use shoal_agent::traffic::{Counts, Repeats, Responses};

use super::fault::TrafficFault;
use super::rules::{ErrorLimit, error_percent, fails_steadily, has_errors_of_several_clients};

/// Time for which every request to the new tasks must have failed.
const OUTAGE_MIN: Duration = Duration::from_secs(15);
/// Time for which an error delays the verdict, if more of them would fail it.
const SUSPICION_TIME: Duration = Duration::from_secs(12);
/// Number of rejected requests that fail a release, and the time that they must span.
const REJECTIONS_MIN: u32 = 3;
const REJECTION_TIME_MIN: Duration = Duration::from_secs(2);
/// Factor by which the error rate must rise.
const ERROR_FACTOR: f64 = 3.0;
/// A rise of the error rate that is always enough, because a high rate cannot triple.
const RISE_MAX: f64 = 0.4;
/// Added to the counts of the old tasks, so that a small sample does not pass for a low error rate.
/// Without any sample, half of the responses must be errors.
const PRIOR: Counts = Counts { successes: 15, errors: 3 };
/// Number of responses from which the other clients give a baseline without the worst one.
const BASELINE_RESPONSES_MIN: u64 = 20;

/// The result of a release's traffic check for one service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// Nothing speaks against the new tasks that run so far.
    Passed,
    /// More reports are needed. Once a new task runs, this lasts for a limited time.
    Pending,
    Failed(TrafficFault),
}

impl Verdict {
    const fn is_failed(&self) -> bool {
        matches!(self, Self::Failed(_))
    }

    pub(super) const fn pending_if(is_pending: bool) -> Self {
        if is_pending { Self::Pending } else { Self::Passed }
    }

    /// Returns the worse of two verdicts.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        match (&self, &other) {
            (Self::Failed(_), _) | (_, Self::Passed) => self,
            _ => other,
        }
    }
}

/// How far a node is believed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Trust {
    Manager,
    /// A worker that runs a new task. It could also fail the release by stopping that task.
    Host,
    Worker,
}

/// The responses that one ingress node reports.
pub(super) struct Sample {
    pub(super) trust: Trust,
    pub(super) old: Responses,
    pub(super) new: Responses,
}

/// Fails on confirmed errors. Errors that are not confirmed leave the verdict pending.
pub(super) fn compare(samples: &[Sample]) -> Verdict {
    let with = |trust| samples.iter().filter(move |sample| sample.trust == trust);
    let alone = |sample: &Sample| compare_part(&sample.old, &sample.new);

    let (old, new) = merge(with(Trust::Manager));
    let believed = with(Trust::Host).map(alone).fold(compare_part(&old, &new), Verdict::and);

    let workers = Vec::from_iter(with(Trust::Worker).map(alone));
    let suspicion = Verdict::pending_if(workers.iter().any(|it| *it != Verdict::Passed));
    let second_failure = workers.into_iter().filter(Verdict::is_failed).nth(1);

    compare_sum(samples).and(believed).and(second_failure.unwrap_or(suspicion))
}

/// Fails if the new tasks have accepted no request, and keep rejecting some that the old ones have served.
pub(super) fn judge_rejections(samples: &[Sample]) -> Verdict {
    let (workers, believed): (Vec<_>, Vec<_>) = samples.iter().partition(|it| it.trust == Trust::Worker);
    let believed = Responses::merged(believed.into_iter().map(|it| &it.new)).repeats;
    let all = Responses::merged(samples.iter().map(|it| &it.new)).repeats;

    // One worker may have all visitors, but cannot overrule what several clients get on other nodes.
    let accepting = workers.iter().filter(|it| it.new.repeats.has_accepted).count();
    if believed.has_accepted || accepting > usize::from(believed.has_several_clients) {
        return Verdict::Passed;
    }

    let is_lasting = |it: &Repeats| it.rejected >= REJECTIONS_MIN && it.span >= REJECTION_TIME_MIN;
    let is_confirmed =
        is_lasting(&believed) || workers.iter().filter(|it| is_lasting(&it.new.repeats)).count() > 1;
    if is_confirmed {
        return Verdict::Failed(TrafficFault::Rejections { status: all.status });
    }
    Verdict::pending_if(all.rejection_age.is_some_and(|age| age < SUSPICION_TIME))
}

/// Judges all nodes together, because each may have too few requests. A failure must also show
/// without any one worker, unless no request has succeeded on the other nodes.
fn compare_sum(samples: &[Sample]) -> Verdict {
    let is_contradicted = |worker: usize| {
        let (old, new) = merge(samples.iter().take(worker).chain(samples.iter().skip(worker + 1)));
        new.total().successes > 0 && !compare_responses(&old, &new).is_failed()
    };
    let mut workers = samples.iter().enumerate().filter(|(_, sample)| sample.trust != Trust::Manager);

    let (old, new) = merge(samples.iter());
    match compare_responses(&old, &new) {
        Verdict::Failed(_) if workers.any(|(worker, _)| is_contradicted(worker)) => Verdict::Pending,
        verdict => verdict,
    }
}

/// Judges some of the nodes. One client is not enough, because it can choose a node that has no
/// other visitors.
fn compare_part(old: &Responses, new: &Responses) -> Verdict {
    match compare_responses(old, new) {
        Verdict::Failed(_) if !has_errors_of_several_clients(new) => Verdict::Pending,
        verdict => verdict,
    }
}

/// Returns the responses of the old and of the new tasks.
fn merge<'a>(samples: impl Iterator<Item = &'a Sample> + Clone) -> (Responses, Responses) {
    (Responses::merged(samples.clone().map(|it| &it.old)), Responses::merged(samples.map(|it| &it.new)))
}

/// Returns the counts of the old tasks. One client's errors must not excuse those of the new ones.
fn baseline_counts(old: &Responses) -> Counts {
    let (all, others) = (old.total(), old.without_worst_client());
    let is_skewed =
        others.responses() >= BASELINE_RESPONSES_MIN && error_percent(others) < error_percent(all);
    if is_skewed { others } else { all }
}

fn compare_responses(old: &Responses, new: &Responses) -> Verdict {
    let (before, since) = (baseline_counts(old), new.total());
    // A release must be able to replace tasks that already fail, even if it does not repair them.
    if fails_steadily(old, Duration::ZERO) || before.successes == 0 && before.errors > 0 {
        return Verdict::Passed;
    }

    let errors = f64::from(before.errors) + f64::from(PRIOR.errors);
    let baseline = errors / (before.responses() + PRIOR.responses()) as f64;
    let limit = ErrorLimit::relative_to(baseline, ERROR_FACTOR).at_most(baseline + RISE_MAX);

    let is_worse = limit.affects_several_clients(new);
    if is_worse && limit.is_exceeded(since.errors.into(), since.responses() as f64) {
        let percent = error_percent(since).unwrap_or_default();
        return Verdict::Failed(TrafficFault::MoreErrors { percent, percent_before: error_percent(before) });
    }

    // If most requests failed before, the rare successes may just not have reached a new task yet.
    let expects_success = before.errors <= before.successes;
    if expects_success && fails_steadily(new, OUTAGE_MIN) {
        return Verdict::Failed(TrafficFault::MoreErrors {
            percent: 100,
            percent_before: error_percent(before),
        });
    }

    let is_fresh = |age: Option<Duration>| age.is_some_and(|age| age < SUSPICION_TIME);
    let has_only_failed = expects_success && since.successes == 0 && is_fresh(new.last_failure_age());
    Verdict::pending_if(has_only_failed || is_worse && is_fresh(new.error_age))
}
