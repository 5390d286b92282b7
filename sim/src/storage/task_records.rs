//! A node's task store on a simulated disk. Saves are atomic, incur the disk's latency and fail
//! while the disk is full.

use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::Arc;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use shoal_actors::task_runner::{Change, MemoryTaskStore, StoreError, StoredTask, TaskStore};
use shoal_model::BoxFuture;

use crate::storage::disk::SimDisk;

#[derive(Default)]
struct RecordsState {
    /// The durable contents.
    store: MemoryTaskStore,
    /// Batches of changes being written, by sequence number.
    in_progress: BTreeMap<u64, Vec<Change>>,
    number: u64,
    /// The backing disk and the RNG that decides which changes a crash loses. If `None`, saves
    /// complete immediately.
    disk: Option<(SimDisk, ChaCha8Rng)>,
}

/// A simulated task store. Clones share the same state, which survives node crashes.
#[derive(Clone, Default)]
pub struct Records(Arc<Mutex<RecordsState>>);

fn error(reason: impl ToString) -> StoreError {
    StoreError { path: "tasks".into(), message: reason.to_string() }
}

impl Records {
    pub fn set_disk(&self, disk: SimDisk, seed: u64) {
        self.lock().disk = Some((disk, ChaCha8Rng::seed_from_u64(seed ^ 0x7ec0)));
    }

    fn lock(&self) -> MutexGuard<'_, RecordsState> {
        self.0.lock()
    }

    /// Simulates a crash. Each in-flight batch is either applied in full or lost.
    pub fn crash(&self) {
        let mut inner = self.lock();
        for changes in std::mem::take(&mut inner.in_progress).into_values() {
            // Batches persist in order, so if one batch is lost, all later batches are lost too.
            if !inner.disk.as_mut().is_some_and(|(_, rng)| rng.random_bool(0.5)) {
                break;
            }
            inner.store.apply(changes);
        }
    }

    pub fn wipe(&self) {
        let mut inner = self.lock();
        inner.store = MemoryTaskStore::default();
        inner.in_progress.clear();
    }
}

impl TaskStore for Records {
    fn load(&self) -> BoxFuture<'_, Result<Vec<StoredTask>, StoreError>> {
        let store = self.lock().store.clone();
        Box::pin(async move { store.load().await })
    }

    fn save(&self, changes: Vec<Change>) -> BoxFuture<'_, Result<(), StoreError>> {
        let records = self.clone();
        Box::pin(async move {
            let (number, takes) = {
                let mut inner = records.lock();
                let Some((disk, _)) = &inner.disk else {
                    inner.store.apply(changes);
                    return Ok(());
                };
                let takes = disk.durable().map_err(error)?;
                inner.number += 1;
                let number = inner.number;
                inner.in_progress.insert(number, changes);
                (number, takes)
            };
            tokio::time::sleep(takes).await;
            let mut inner = records.lock();
            let changes = inner.in_progress.remove(&number).ok_or_else(|| error("the machine went down"))?;
            inner.store.apply(changes);
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use shoal_actors::task_runner::RedbTaskStore;
    use shoal_model::{TaskId, TaskStatus};

    use super::*;
    use crate::sample;

    fn put(number: u128) -> Change {
        Change::Put(Box::new(StoredTask {
            task: Arc::new(sample::task(number)),
            status: TaskStatus::default(),
        }))
    }

    fn on_disk(seed: u64) -> (Records, SimDisk) {
        let (records, millis) = (Records::default(), Duration::from_millis(5));
        let disk = SimDisk::new(seed, (millis, millis));
        records.set_disk(disk.clone(), seed);
        (records, disk)
    }

    async fn ids(store: &dyn TaskStore) -> Vec<u128> {
        let mut ids: Vec<u128> =
            store.load().await.unwrap().iter().map(|stored| stored.task.id.as_u128()).collect();
        ids.sort_unstable();
        ids
    }

    async fn assert_contract(store: &dyn TaskStore) {
        assert!(ids(store).await.is_empty());
        store.save(vec![put(1), put(2), put(1)]).await.unwrap();
        store
            .save(vec![Change::Remove(TaskId::from_u128(1)), put(3), Change::Remove(TaskId::from_u128(9))])
            .await
            .unwrap();
        assert_eq!(ids(store).await, [2, 3]);
    }

    #[tokio::test]
    async fn real_and_simulated_stores_behave_alike() {
        let dir = tempfile::tempdir().unwrap();
        assert_contract(&RedbTaskStore::open(&dir.path().join("tasks.redb")).unwrap()).await;
        assert_contract(&Records::default()).await;
        assert_contract(&on_disk(1).0).await;
    }

    #[tokio::test(start_paused = true)]
    async fn save_is_atomic_across_crash() {
        let mut ends = std::collections::BTreeSet::new();
        for seed in 0..20 {
            let (records, _) = on_disk(seed);
            records.save(vec![put(1)]).await.unwrap();
            let saving = tokio::spawn({
                let records = records.clone();
                async move { records.save(vec![put(2), Change::Remove(TaskId::from_u128(1))]).await }
            });
            tokio::time::sleep(Duration::from_millis(1)).await;
            records.crash();
            assert!(saving.await.unwrap().is_err());
            ends.insert(ids(&records).await);
        }
        assert_eq!(ends.into_iter().collect::<Vec<_>>(), [vec![1], vec![2]]);
    }

    #[tokio::test(start_paused = true)]
    async fn save_fails_while_disk_is_full() {
        let (records, disk) = on_disk(1);
        disk.set_full(true);
        assert!(records.save(vec![put(1)]).await.is_err());
        assert!(ids(&records).await.is_empty());
        disk.set_full(false);
        records.save(vec![put(1)]).await.unwrap();
        assert_eq!(ids(&records).await, [1]);
    }
}
