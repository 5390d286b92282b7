//! The inputs of the lifecycle loop.

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use shoal_agent::node_lifecycle::DesiredMembership;
use tokio::sync::Notify;

/// Inputs of the lifecycle loop, mainly the role that the leader last assigned to this node.
#[derive(Debug, Default)]
pub(crate) struct LifecycleInputs {
    pub(crate) wanted: Mutex<Option<DesiredMembership>>,
    pub(crate) is_leaving: AtomicBool,
    /// Whether a Raft log may remain on disk although Raft is stopped.
    pub(crate) keeps_log: AtomicBool,
    pub(crate) changed: Notify,
}

impl LifecycleInputs {
    /// Records the role or removal that the leader reported, and wakes the loop.
    pub(crate) fn set(&self, wanted: DesiredMembership) {
        *self.wanted.lock() = Some(wanted);
        self.changed.notify_one();
    }

    /// Records whether a Raft log may remain on disk while Raft is stopped.
    pub(crate) fn set_keeps_log(&self, keeps: bool) {
        self.keeps_log.store(keeps, Ordering::Release);
    }

    /// Sets whether the node is leaving. A leaving node does not request to become a voter again.
    pub(crate) fn set_leaving(&self, leaving: bool) {
        self.is_leaving.store(leaving, Ordering::Release);
    }
}
