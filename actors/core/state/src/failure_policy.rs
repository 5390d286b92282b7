//! Decides when a task on an unreachable node is replaced.
//!
//! Traffic to such a node stops at once, which is cheap to undo. Replacing a task can lose data or
//! leave two diverging copies, so the delay depends on the task's storage.

use std::time::Duration;

use shoal_faults::{Bug, is_injected};
use shoal_model::labels::{DRAIN_DEADLINE, FAILURE_DELAY, FailureDelay, Labels, SINGLE_DELAY, Storage};
use shoal_model::{ClusterContainer, Node, Service, ServiceMode, Task};

use crate::storage::pinned_volumes;
use crate::store::State;

const REPLICATED_DELAY: Duration = Duration::from_secs(2);
const WRITER_DELAY: Duration = Duration::from_secs(15);

/// Time for which the first leader after a cold start (a restart of the whole cluster) waits for
/// nodes to reconnect before it replaces their tasks.
pub const COLD_START_GRACE: Duration = Duration::from_secs(60);
/// Time for which the leader waits beyond a task's lease and stop grace period. Covers the restart
/// of a daemon and the engine's time to kill the container.
pub const FENCE_MARGIN: Duration = Duration::from_secs(5);

/// Policy for replacing a task while its node is down.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FailurePolicy {
    ReplaceAfter(Duration),
    /// The task is not replaced, because the named local volume is on that node.
    Pinned(String),
    /// The task is not replaced, because its service is global, its failure delay is `never`, or it
    /// has a writable mount on a node in maintenance.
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
        if node.in_maintenance() && Storage::of(task, &service.spec.labels).is_writable {
            return Self::Keep;
        }
        Self::configured(state, &service.spec.labels, node).unwrap_or_else(|| {
            Self::ReplaceAfter(match service.spec.mode {
                _ if Storage::of(task, &service.spec.labels).is_writable => WRITER_DELAY,
                ServiceMode::Replicated { replicas } if replicas > 1 => REPLICATED_DELAY,
                _ => SINGLE_DELAY,
            })
        })
    }

    /// Returns the policy of a cluster container that can run on another node.
    #[must_use]
    pub fn of_container(state: &State, container: &ClusterContainer, node: &Node) -> Self {
        let default = if container.spec.has_writable_mount { WRITER_DELAY } else { SINGLE_DELAY };
        Self::configured(state, &container.spec.labels, node).unwrap_or(Self::ReplaceAfter(default))
    }

    /// Returns the policy that is set in `labels`, or else on the node or the cluster.
    fn configured(state: &State, labels: &Labels, node: &Node) -> Option<Self> {
        if is_injected(Bug::FailureDelayIgnored) {
            return Some(Self::ReplaceAfter(Duration::ZERO));
        }
        let cluster = state.cluster().map(|cluster| &cluster.spec.labels);
        let mut scopes = [Some(labels), Some(&node.spec.labels), cluster].into_iter().flatten();
        scopes.find_map(|labels| FAILURE_DELAY.stored(labels)).map(|delay| match delay {
            FailureDelay::After(delay) => Self::ReplaceAfter(delay),
            FailureDelay::Never => Self::Keep,
        })
    }
}

/// Returns the time from when `node` was marked down until a task or container with the failure
/// delay `delay` is replaced.
#[must_use]
pub fn replacement_delay(node: &Node, delay: Duration) -> Duration {
    let grace = node.status.is_missing_after_cold_start().then_some(COLD_START_GRACE);
    delay.max(grace.unwrap_or_default()).saturating_add(node.status.replacement_wait)
}

/// Returns the time from the loss of a node's session until an at-most-one task on it has certainly
/// stopped.
#[must_use]
pub fn fence_time(task: &Task) -> Option<Duration> {
    let lease = task.spec.lease.filter(|_| !is_injected(Bug::LeaseNotAwaited))?;
    let time = lease.saturating_add(task.spec.container.stop_grace());
    // The leader's clock runs up to 1/64 fast while it catches up with the wall clock. Add twice
    // that as a margin.
    Some(time.saturating_add(time / 32).saturating_add(FENCE_MARGIN))
}

/// Returns the drain deadline of a node, if it has a valid one.
#[must_use]
pub fn drain_deadline(node: &Node) -> Option<Duration> {
    DRAIN_DEADLINE.stored(&node.spec.labels)
}
