//! Shares the task runner's concurrency limits fairly between services.
//!
//! A step first waits in its service's lane. Only the step at the front of each lane waits for a
//! permit, so services take turns and a small one does not queue behind a large one.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use shoal_model::ServiceId;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, timeout_at};

/// Maximum time for which the first task of a large batch runs ahead of the others. Containers that
/// start together also finish together, so without this the service would have no task for longer.
pub(super) const HEAD_START: Duration = Duration::from_millis(500);

/// The lanes of the services that have tasks being created or started.
#[derive(Default)]
pub(super) struct Lanes(BTreeMap<ServiceId, Weak<Lane>>);

impl Lanes {
    /// Returns the service's lane. Each step must hold it until it ends.
    pub(super) fn of(&mut self, service: ServiceId) -> Arc<Lane> {
        self.0.get(&service).and_then(Weak::upgrade).unwrap_or_else(|| {
            self.0.retain(|_, lane| lane.strong_count() > 0);
            let lane = Arc::default();
            self.0.insert(service, Arc::downgrade(&lane));
            lane
        })
    }
}

#[derive(Default)]
pub(super) struct Lane {
    /// The queue for creations. Holds the time at which the first one began.
    prepares: Mutex<Option<Instant>>,
    starts: Mutex<()>,
    /// Set once a start has ended.
    has_started: watch::Sender<bool>,
}

impl Lane {
    /// Waits for a permit to create a container. If the service has more than `starts_max` steps,
    /// which cannot all start at once anyway, its first task gets a [`HEAD_START`].
    pub(super) async fn prepare(
        self: &Arc<Self>,
        gate: Arc<Semaphore>,
        starts_max: usize,
    ) -> Option<OwnedSemaphorePermit> {
        let mut first_began = self.prepares.lock().await;
        if let Some(since) = first_began.filter(|_| Arc::strong_count(self) > starts_max) {
            let _ = timeout_at(since + HEAD_START, self.has_started.subscribe().wait_for(|it| *it)).await;
        }
        let permit = gate.acquire_owned().await.ok();
        first_began.get_or_insert_with(Instant::now);
        permit
    }

    /// Waits for a permit to start a container.
    pub(super) async fn start(&self, gate: Arc<Semaphore>) -> Option<OwnedSemaphorePermit> {
        let _front = self.starts.lock().await;
        gate.acquire_owned().await.ok()
    }

    /// Ends the head start.
    pub(super) fn start_ended(&self) {
        self.has_started.send_replace(true);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::time::sleep;

    use super::*;

    const LARGE: ServiceId = ServiceId::from_u128(1);
    const SMALL: ServiceId = ServiceId::from_u128(2);
    const STEP: Duration = Duration::from_millis(100);

    #[tokio::test(start_paused = true)]
    async fn small_service_overtakes_large_one() {
        let (mut lanes, gate, began) = (Lanes::default(), Arc::new(Semaphore::new(1)), Instant::now());
        let starts = [LARGE; 20].into_iter().chain([SMALL]).map(|service| {
            let (lane, gate) = (lanes.of(service), Arc::clone(&gate));
            async move {
                let _permit = lane.start(gate).await;
                let waited = began.elapsed();
                sleep(STEP).await;
                waited
            }
        });
        assert_eq!(join_all(starts).await.pop(), Some(STEP * 2));
        let _lane = lanes.of(SMALL);
        assert_eq!(lanes.0.len(), 1, "unused lanes should be removed");
    }

    /// Returns how long each of `tasks` creations waits if the first task takes `first_takes`.
    async fn waits(tasks: usize, first_takes: Duration) -> Vec<Duration> {
        let (mut lanes, gate, began) = (Lanes::default(), Arc::new(Semaphore::new(20)), Instant::now());
        let prepares = (0..tasks).map(|_| {
            let (lane, gate) = (lanes.of(LARGE), Arc::clone(&gate));
            async move {
                let _permit = lane.prepare(gate, 2).await;
                let waited = began.elapsed();
                sleep(first_takes).await;
                lane.start_ended();
                waited
            }
        });
        join_all(prepares).await
    }

    #[tokio::test(start_paused = true)]
    async fn first_task_of_large_batch_gets_limited_head_start() {
        assert_eq!(waits(3, STEP).await, [Duration::ZERO, STEP, STEP]);
        assert_eq!(waits(3, HEAD_START * 9).await, [Duration::ZERO, HEAD_START, HEAD_START]);
        assert_eq!(waits(2, STEP).await, [Duration::ZERO; 2], "a small batch should start at once");
    }
}
