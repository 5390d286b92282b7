//! Shares the task runner's concurrency limits fairly between services.
//!
//! A step first waits in its service's lane. Only the step at the front of each lane waits for a
//! permit, so services take turns and a small one does not queue behind a large one.
//!
//! An image can make its start hang until the timeout, so one tenant gets only half of the starts.

use std::sync::Arc;
use std::time::Duration;

use shoal_model::ServiceId;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, timeout_at};

use crate::weak_map::WeakMap;

/// Maximum time for which the first task of a large batch runs ahead of the others. Containers that
/// start together also finish together, so without this the service would have no task for longer.
pub(super) const HEAD_START: Duration = Duration::from_millis(500);

/// The lanes of the services that have tasks being created or started.
#[derive(Default)]
pub(super) struct Lanes(WeakMap<ServiceId, Lane>);

impl Lanes {
    /// Returns the service's lane. Each step must hold it until it ends.
    pub(super) fn of(&mut self, service: ServiceId) -> Arc<Lane> {
        self.0.get_or_insert_with(service, Lane::default)
    }
}

/// The permits of the tenants that have tasks being started.
#[derive(Default)]
pub(super) struct TenantShares(WeakMap<String, Semaphore>);

impl TenantShares {
    /// Returns the tenant's part of `starts_max` concurrent starts.
    pub(super) fn of(&mut self, tenant: &str, starts_max: usize) -> Arc<Semaphore> {
        self.0.get_or_insert_with(tenant.to_owned(), || Semaphore::new(starts_max.div_ceil(2).max(1)))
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

    /// Waits for a permit of the tenant's `share`, and then for one to start a container.
    pub(super) async fn start(
        &self,
        share: Option<Arc<Semaphore>>,
        gate: Arc<Semaphore>,
    ) -> [Option<OwnedSemaphorePermit>; 2] {
        let _front = self.starts.lock().await;
        let own = match share {
            Some(share) => share.acquire_owned().await.ok(),
            None => None,
        };
        [own, gate.acquire_owned().await.ok()]
    }

    /// Ends the head start.
    pub(super) fn start_ended(&self) {
        self.has_started.send_replace(true);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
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
                let _permit = lane.start(None, gate).await;
                let waited = began.elapsed();
                sleep(STEP).await;
                waited
            }
        });
        assert_eq!(join_all(starts).await.pop(), Some(STEP * 2));
        let _lane = lanes.of(SMALL);
        assert_eq!(lanes.0.len(), 1, "unused lanes should be removed");
    }

    #[test]
    fn hanging_starts_of_one_tenant_leave_room_for_others() {
        let (mut shares, gate) = (TenantShares::default(), Arc::new(Semaphore::new(4)));
        let mut start = |tenant: Option<&str>| {
            let share = tenant.map(|tenant| shares.of(tenant, 4));
            Lane::default().start(share, Arc::clone(&gate)).now_or_never()
        };

        let hanging: Vec<_> = (0..4).filter_map(|_| start(Some("shop"))).collect();
        assert_eq!(hanging.len(), 2);
        assert!(start(None).is_some() && start(Some("blog")).is_some());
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
