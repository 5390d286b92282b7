//! The standalone containers that have network attachments on this host.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use shoal_model::AttachmentId;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::resolvers::ResolverQueue;

/// How long attachments are polled at the short interval after an attach request, because the
/// request may be granted late. `FAST_POLL_AT_START` is the corresponding period after the daemon
/// starts. It covers requests that were sent before the restart.
const FAST_POLL_PERIOD: Duration = Duration::from_secs(600);
const FAST_POLL_AT_START: Duration = Duration::from_secs(120);

/// A standalone container with a network attachment on this host.
#[derive(Default)]
pub(super) struct Held {
    /// The container ID. Empty until the container is created.
    pub(super) container: String,
    /// Whether host networking is set up for the attachment.
    pub(super) ready: bool,
}

/// This node's local state for attached standalone containers.
pub(super) struct Attached {
    /// Attachments known on this host.
    held: Mutex<BTreeMap<AttachmentId, Held>>,
    /// Until this time, the managers may have granted attachments that this node has not seen, so
    /// attachments are polled at the short interval.
    start_fast_poll: Mutex<Instant>,
    /// Wakes the reconciliation loop.
    wake: Arc<Notify>,
    pub(super) resolvers: ResolverQueue,
}

impl Attached {
    pub(super) fn new(wake: Arc<Notify>) -> Self {
        let start_fast_poll = Mutex::new(Instant::now() + FAST_POLL_AT_START);
        Self { held: Mutex::default(), start_fast_poll, wake, resolvers: ResolverQueue::default() }
    }

    pub(super) fn is_uncertain(&self) -> bool {
        *self.start_fast_poll.lock() > Instant::now()
    }

    /// Switches to the short reconciliation interval, because an attach request may be granted at
    /// any time.
    pub(super) fn start_fast_poll(&self) {
        let now = Instant::now();
        let mut until = self.start_fast_poll.lock();
        if std::mem::replace(&mut *until, now + FAST_POLL_PERIOD) <= now {
            // Wake the loop only if it was using the long interval.
            self.wake.notify_one();
        }
    }

    pub(super) fn held(&self) -> MutexGuard<'_, BTreeMap<AttachmentId, Held>> {
        self.held.lock()
    }

    /// Records the engine ID of an attachment's container, and updates its DNS configuration.
    pub(super) fn set_container(&self, id: AttachmentId, container: &str) {
        let mut held = self.held();
        container.clone_into(&mut held.entry(id).or_default().container);
        self.resolvers.push(id, Some(container));
    }

    /// Updates the DNS configuration of the container with this engine ID, if it has an attachment.
    pub(super) fn update_resolver(&self, container: &str) {
        let held = self.held();
        if let Some((id, _)) =
            held.iter().find(|(_, held)| !container.is_empty() && held.container == container)
        {
            self.resolvers.push(*id, Some(container));
        }
    }

    /// Triggers a reconciliation if the changed container has an attachment.
    pub(super) fn changed(&self, container: &str) {
        if self.held().values().any(|held| held.container == container) {
            self.wake.notify_one();
        }
    }
}
