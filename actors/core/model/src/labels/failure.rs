//! The labels that decide when a task is replaced, and whether two of its copies may overlap.

use std::time::Duration;

use super::{AT_MOST_ONE, FAILURE_DELAY, Labels, STATIC_ADDRESSES, VOLUME_DISPOSABLE, exclusive_volume};
use crate::objects::{ServiceSpec, UpdateOrder};

/// How long a task stays on an unreachable node before it is replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureDelay {
    After(Duration),
    Never,
}

/// The default failure delay of a single replica or job without writable mounts.
pub const SINGLE_DELAY: Duration = Duration::from_secs(10);

/// Added to the failure delay to get the lease duration. Covers the renewal interval and
/// reconnecting, so that an interruption shorter than the delay does not stop the task.
const LEASE_SLACK: Duration = Duration::from_secs(5);

/// Returns how long a service's tasks may keep running without contact with the leader. Returns
/// `None` unless `labels` enable [`AT_MOST_ONE`].
#[must_use]
pub fn lease(labels: &Labels) -> Option<Duration> {
    let delay = match FAILURE_DELAY.stored(labels) {
        Some(FailureDelay::After(delay)) => delay,
        _ => SINGLE_DELAY,
    };
    AT_MOST_ONE.stored_or_default(labels).then(|| delay.saturating_add(LEASE_SLACK))
}

/// Names data that two tasks of one slot must not write to concurrently. A protected service has
/// some even if its spec does not show it.
fn exclusive_data(spec: &ServiceSpec) -> Option<String> {
    let named = exclusive_volume(spec).map(|volume| format!("volume {volume}"));
    named.or_else(|| super::ProtectionPolicy::of(&spec.labels).map(|_| "the protected data".to_owned()))
}

/// Returns a warning if start-first updates would make two tasks write to the same volume.
#[must_use]
pub fn start_first_warning(spec: &ServiceSpec) -> Option<String> {
    let data = exclusive_data(spec).filter(|_| starts_first(spec))?;
    Some(format!(
        "service {} uses start-first: during an update, the old and the new task both write to \
         {data}. Use stop-first unless the application supports this",
        spec.name
    ))
}

/// Returns whether updates or rollbacks of the service start the new task before stopping the old
/// one.
pub fn starts_first(spec: &ServiceSpec) -> bool {
    spec.update.iter().chain(&spec.rollback).any(|config| config.order == UpdateOrder::StartFirst)
}

/// Returns an error message if old and new tasks of this service must not run side by side: it sets
/// [`AT_MOST_ONE`] or an address, or it has a single-writer volume and its update order is not
/// start-first.
pub fn overlap_conflict(spec: &ServiceSpec) -> Option<String> {
    if lease(&spec.labels).is_some() {
        return Some(format!("conflicts with {AT_MOST_ONE}: remove one of the two labels"));
    }
    if !spec.task.static_addresses.is_empty() {
        return Some(format!("conflicts with {STATIC_ADDRESSES}: remove one of the two labels"));
    }
    let is_requested = spec.update.as_ref().is_some_and(|config| config.order == UpdateOrder::StartFirst);
    let data = exclusive_data(spec).filter(|_| !is_requested)?;
    Some(format!(
        "old and new tasks would both write to {data}: set the update order to start-first if \
         the application supports this, or list the volume in {VOLUME_DISPOSABLE}"
    ))
}
