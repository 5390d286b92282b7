//! Decides when a task on an unreachable node is replaced.
//!
//! Traffic leaves such a node at once, which is cheap to undo. A replacement can lose or fork data,
//! so its delay depends on what the task stores.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::mesh::{OptionsError, seconds};
use crate::model::limits::DURATION_MAX;
use crate::model::{Node, Service, ServiceMode, ServiceSpec, Task, UpdateOrder};
use crate::planted::{Bug, is_planted};
use crate::storage::{self, DISPOSABLE_LABEL, Storage, exclusive_volume, pinned_volumes};
use crate::store::State;

/// Label of a service, a node or the cluster, in this order of precedence: the time for which a
/// node must be down before a task is replaced, or `never`.
pub const DELAY_LABEL: &str = "shoal.failure.delay";
/// Service label: `true` if two tasks of one slot must never run at the same time.
pub const AT_MOST_ONE_LABEL: &str = "shoal.failure.at-most-one";
/// Node label: the time after which a drain stops waiting for replacements.
pub const DRAIN_DEADLINE_LABEL: &str = "shoal.drain.deadline";

const LABEL_PREFIXES: [&str; 2] = ["shoal.failure.", "shoal.drain."];

const REPLICATED_DELAY: Duration = Duration::from_secs(2);
const SINGLE_DELAY: Duration = Duration::from_secs(10);
const WRITER_DELAY: Duration = Duration::from_secs(15);

/// Time for which the first leader after a cold start waits for nodes that have not returned.
pub const COLD_START_GRACE: Duration = Duration::from_secs(60);
/// Added to the delay to get the lease. Covers the renewal interval and reconnecting, so that an
/// interruption shorter than the delay does not stop the task.
const LEASE_SLACK: Duration = Duration::from_secs(5);
/// Time for which the leader waits beyond a task's lease and stop grace period. Covers the restart
/// of a daemon and the engine's time to kill the container.
pub const FENCE_MARGIN: Duration = Duration::from_secs(5);

type Labels = BTreeMap<String, String>;

/// What happens to a task while its node is down.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FailurePolicy {
    ReplaceAfter(Duration),
    /// The task waits for the node of this volume.
    Pinned(String),
    /// The task belongs to a global service, or its delay is `never`.
    Keep,
}

impl FailurePolicy {
    #[must_use]
    pub fn of(state: &State, service: &Service, task: &Task, node: &Node) -> Self {
        if service.spec.mode.is_global() {
            return Self::Keep;
        }
        if let Some(volume) = pinned_volumes(state, service, task).into_iter().next() {
            return Self::Pinned(volume);
        }
        if is_planted(Bug::FailureDelayIgnored) {
            return Self::ReplaceAfter(Duration::ZERO);
        }
        let cluster = state.cluster().map(|cluster| &cluster.spec.labels);
        let mut scopes = [Some(&service.spec.labels), Some(&node.spec.labels), cluster].into_iter().flatten();
        scopes.find_map(|labels| delay(labels).ok().flatten()).unwrap_or_else(|| {
            Self::ReplaceAfter(match service.spec.mode {
                _ if Storage::of(task, &service.spec.labels).is_writable => WRITER_DELAY,
                ServiceMode::Replicated { replicas } if replicas > 1 => REPLICATED_DELAY,
                _ => SINGLE_DELAY,
            })
        })
    }
}

/// The lease that the labels of a service ask for. `None` unless it opts into at-most-one.
#[must_use]
pub fn lease(labels: &Labels) -> Option<Duration> {
    let delay = match delay(labels) {
        Ok(Some(FailurePolicy::ReplaceAfter(delay))) => delay,
        _ => SINGLE_DELAY,
    };
    (at_most_one(labels) == Ok(true)).then(|| delay.saturating_add(LEASE_SLACK))
}

/// Time from the loss of a node's session until an at-most-one task on it has certainly stopped.
#[must_use]
pub fn fence_time(task: &Task) -> Option<Duration> {
    let container = &task.spec.container;
    let lease = container.options.lease.filter(|_| !is_planted(Bug::LeaseNotAwaited))?;
    let time = lease.saturating_add(container.stop_grace());
    // The leader's clock runs up to 1/64 fast while it catches up with the wall clock.
    Some(time.saturating_add(time / 32).saturating_add(FENCE_MARGIN))
}

/// The drain deadline of a node, if it has a valid one.
#[must_use]
pub fn drain_deadline(node: &Node) -> Option<Duration> {
    duration(node.spec.labels.get(DRAIN_DEADLINE_LABEL)?)
}

/// Validates the failure policy and volume labels of a service.
///
/// # Errors
/// A label is unknown, has an invalid value, or contradicts the rest of the service.
pub fn validate_service(spec: &ServiceSpec) -> Result<(), OptionsError> {
    validate(&spec.labels, &[DELAY_LABEL, AT_MOST_ONE_LABEL])?;
    storage::validate(spec)?;
    if spec.mode.is_global() {
        let label = [DELAY_LABEL, AT_MOST_ONE_LABEL].into_iter().find(|it| spec.labels.contains_key(*it));
        let problem = "not supported for global services, whose tasks never move: remove the label";
        return label.map_or(Ok(()), |label| Err(OptionsError::new(label, problem)));
    }
    if at_most_one(&spec.labels)? && starts_first(spec) {
        let problem = "conflicts with the order start-first: use stop-first for updates and rollbacks";
        return Err(OptionsError::new(AT_MOST_ONE_LABEL, problem));
    }
    Ok(())
}

/// Validates the failure policy and drain labels of a node.
///
/// # Errors
/// A label is unknown or has an invalid value.
pub fn validate_node(labels: &Labels) -> Result<(), OptionsError> {
    validate(labels, &[DELAY_LABEL, DRAIN_DEADLINE_LABEL])?;
    match labels.get(DRAIN_DEADLINE_LABEL).filter(|text| duration(text).is_none()) {
        None => Ok(()),
        Some(text) => Err(OptionsError::new(
            DRAIN_DEADLINE_LABEL,
            format!("invalid duration {text:?}: expected a value such as 30s or 5m"),
        )),
    }
}

/// Validates the failure policy labels of the cluster.
///
/// # Errors
/// A label is unknown or has an invalid value.
pub fn validate_cluster(labels: &Labels) -> Result<(), OptionsError> {
    validate(labels, &[DELAY_LABEL])
}

/// A warning for a service whose updates run two tasks on the same volume.
#[must_use]
pub fn start_first_warning(spec: &ServiceSpec) -> Option<String> {
    let volume = exclusive_volume(spec).filter(|_| starts_first(spec))?;
    Some(format!(
        "service {} uses start-first: during an update, the old and the new task both write to volume \
         {volume}. Use stop-first unless the application supports this",
        spec.name
    ))
}

/// Whether updates or rollbacks of the service start the new task before stopping the old one.
pub(crate) fn starts_first(spec: &ServiceSpec) -> bool {
    spec.update.iter().chain(&spec.rollback).any(|config| config.order == UpdateOrder::StartFirst)
}

/// Why the cluster must not run a second task in a slot on its own initiative, if so.
pub(crate) fn overlap_conflict(spec: &ServiceSpec) -> Option<String> {
    if lease(&spec.labels).is_some() {
        return Some(format!("conflicts with {AT_MOST_ONE_LABEL}: remove one of the two labels"));
    }
    let is_requested = spec.update.as_ref().is_some_and(|config| config.order == UpdateOrder::StartFirst);
    let volume = exclusive_volume(spec).filter(|_| !is_requested)?;
    Some(format!(
        "old and new tasks would both write to volume {volume}: set the update order to start-first if \
         the application supports this, or list the volume in {DISPOSABLE_LABEL}"
    ))
}

fn validate(labels: &Labels, known: &[&str]) -> Result<(), OptionsError> {
    let is_ours = |key: &&String| LABEL_PREFIXES.iter().any(|prefix| key.starts_with(prefix));
    if let Some(key) = labels.keys().filter(is_ours).find(|key| !known.contains(&key.as_str())) {
        return Err(OptionsError::new(key, format!("unknown label: expected {}", known.join(" or "))));
    }
    delay(labels).map(drop)
}

fn duration(text: &str) -> Option<Duration> {
    seconds(text).filter(|duration| *duration <= DURATION_MAX)
}

fn delay(labels: &Labels) -> Result<Option<FailurePolicy>, OptionsError> {
    let Some(text) = labels.get(DELAY_LABEL) else { return Ok(None) };
    match duration(text) {
        Some(delay) => Ok(Some(FailurePolicy::ReplaceAfter(delay))),
        None if text == "never" => Ok(Some(FailurePolicy::Keep)),
        None => Err(OptionsError::new(
            DELAY_LABEL,
            format!("invalid delay {text:?}: expected a duration such as 30s or 5m, or \"never\""),
        )),
    }
}

fn at_most_one(labels: &Labels) -> Result<bool, OptionsError> {
    labels.get(AT_MOST_ONE_LABEL).map_or(Ok(false), |text| {
        let problem = || format!("invalid value {text:?}: expected true or false");
        text.parse().map_err(|_| OptionsError::new(AT_MOST_ONE_LABEL, problem()))
    })
}
