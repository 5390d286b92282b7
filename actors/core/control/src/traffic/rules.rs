//! The thresholds that separate a failure from a few errors, or from one client's errors.

use std::time::Duration;

use shoal_agent::traffic::{Counts, Responses};

/// Minimum number of errors for a rollback. Fewer are not statistically significant.
const ROLLBACK_ERRORS_MIN: f64 = 20.0;
/// Minimum baseline error rate, used if the previous revision had a lower one.
const BASELINE_MIN: f64 = 0.01;
/// Minimum number of errors of other nodes or clients that confirm those of one.
const CONFIRMING_ERRORS_MIN: f64 = 5.0;
/// Minimum number of separate failures that make traffic steady.
const FAILURES_MIN: usize = 5;

/// An error rate that counts as a failure.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ErrorLimit(f64);

impl ErrorLimit {
    pub(super) const HALF: Self = Self(0.5);

    /// Returns the limit for a revision whose predecessor had the error rate `baseline`.
    pub(crate) fn relative_to(baseline: f64, factor: f64) -> Self {
        Self(baseline.max(BASELINE_MIN) * factor)
    }

    /// Returns this limit, or the error rate `share` if that is lower.
    pub(super) fn at_most(self, share: f64) -> Self {
        Self(self.0.min(share))
    }

    /// Returns whether the errors reach the limit, and are enough for a rollback.
    pub(crate) fn is_exceeded(self, errors: f64, responses: f64) -> bool {
        errors >= ROLLBACK_ERRORS_MIN && self.is_confirmed(errors, responses)
    }

    /// Returns whether a part of the responses also reaches the limit.
    pub(crate) fn is_confirmed(self, errors: f64, responses: f64) -> bool {
        errors >= CONFIRMING_ERRORS_MIN && errors >= responses * self.0
    }

    /// Returns whether the limit is reached both with and without the client that has the most
    /// errors.
    pub(super) fn affects_several_clients(self, responses: &Responses) -> bool {
        let reaches = |counts: Counts| self.is_confirmed(counts.errors.into(), counts.responses() as f64);
        reaches(responses.total()) && reaches(responses.without_worst_client())
    }
}

/// Returns whether requests have kept failing for `duration`, without any success.
pub(super) fn fails_steadily(responses: &Responses, duration: Duration) -> bool {
    let ages = &responses.failure_ages;
    let span = ages.iter().max().zip(ages.iter().min()).map(|(first, last)| first.saturating_sub(*last));
    ages.len() >= FAILURES_MIN && span >= Some(duration)
}

pub(super) fn has_errors_of_several_clients(responses: &Responses) -> bool {
    responses.without_worst_client().errors > 0
}

/// Returns the percentage of errors, or `None` without responses.
pub(super) fn error_percent(counts: Counts) -> Option<u64> {
    (u64::from(counts.errors) * 100).checked_div(counts.responses())
}
