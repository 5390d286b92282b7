//! Lets jobs wait for the slots that [`Slots`] grants.

use std::time::Duration;

use shoal_control::volume_protection::{Owner, Pool, SlotId, Slots};
use shoal_state::protection::Wait;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::metrics::slots::SlotMetrics;

/// Interval at which the grants are reconsidered while a deletion waits.
const GRANT_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct SlotQueue {
    slots: watch::Sender<Slots>,
    created_at: Instant,
    metrics: SlotMetrics,
}

/// A slot, or a request for one. Dropping it releases either.
pub(super) struct Slot<'a> {
    queue: &'a SlotQueue,
    pool: Pool,
    id: SlotId,
}

impl SlotQueue {
    pub(super) fn new(metrics: SlotMetrics) -> Self {
        Self { slots: watch::Sender::new(Slots::default()), created_at: Instant::now(), metrics }
    }

    pub(super) fn request(&self, pool: Pool, owner: Owner) -> Slot<'_> {
        let mut id = SlotId::default();
        self.change(|slots, now| id = slots.request(pool, owner, now));
        Slot { queue: self, pool, id }
    }

    fn change(&self, change: impl FnOnce(&mut Slots, Duration)) {
        self.slots.send_modify(|slots| change(slots, self.created_at.elapsed()));
    }
}

impl Slot<'_> {
    pub(super) fn is_granted(&self) -> bool {
        self.wait().is_none()
    }

    fn wait(&self) -> Option<Wait> {
        self.queue.slots.borrow().wait_of(self.id)
    }

    /// Waits for the grant, and passes each reason for the wait to `report`.
    pub(super) async fn granted(&self, report: impl Fn(Wait)) {
        let mut changes = self.queue.slots.subscribe();
        while let Some(wait) = self.wait() {
            report(wait);

            let started_at = Instant::now();
            if timeout(GRANT_INTERVAL, changes.changed()).await.is_err() && self.pool == Pool::Deletion {
                self.queue.change(Slots::grant);
            }
            self.queue.metrics.waited(wait).inc_by(started_at.elapsed().as_secs_f64());
        }
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        self.queue.change(|slots, now| slots.release(self.id, now));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_the_time_before_a_grant_counts_as_waiting() {
        let metrics = SlotMetrics::default();
        let queue = SlotQueue::new(metrics.clone());
        let [first, second] = [(); 2].map(|()| queue.request(Pool::Listings, Owner::Cluster));

        let holding = async move {
            first.granted(|_| ()).await;
            tokio::time::sleep(Duration::from_secs(12)).await;
        };
        tokio::join!(holding, second.granted(|_| ()));
        assert_eq!(metrics.waited(Wait::Transfers).get() as u64, 12);
    }
}
