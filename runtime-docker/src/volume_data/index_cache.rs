//! Keeps the source's indexes between rounds. Without an index, a round compares the files with a
//! listing from the target.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use shoal_model::NodeId;

use super::index::{INDEX_BYTES_MAX, Index};
use super::reserve::Reserve;
use super::root::Root;

/// Time after which the indexes of a replica that has had no round are freed.
const LIFETIME: Duration = Duration::from_secs(8 * 24 * 3600);
/// Time without a round after which indexes stop holding disk space. A source is not told when a
/// volume's protection ends.
const SPACE_LIFETIME: Duration = Duration::from_secs(2 * 3600);
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum size of all indexes.
const BYTES_MAX: usize = 2 * INDEX_BYTES_MAX;

#[derive(Default)]
pub(super) struct IndexCache {
    entries: BTreeMap<ReplicaId, Cached>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct ReplicaId {
    volume: String,
    target: NodeId,
}

#[derive(Clone)]
struct Cached {
    /// The volume's directory.
    root: Root,
    indexes: Vec<Arc<Index>>,
    used_at: Instant,
}

impl Cached {
    fn bytes(&self) -> usize {
        self.indexes.iter().map(|index| index.bytes()).sum()
    }

    /// Returns whether the volume is still copied, still exists, and has enough free space.
    fn may_hold_space(&self) -> bool {
        self.used_at.elapsed() < SPACE_LIFETIME
            && self.root.open().and_then(|root| Reserve::REPLICA.require(&root.0, 0)).is_ok()
    }
}

impl IndexCache {
    /// Removes and returns the indexes of the replica on `target`.
    pub(super) fn take(&mut self, volume: &str, target: NodeId) -> Vec<Arc<Index>> {
        let id = ReplicaId { volume: volume.to_owned(), target };
        self.entries.remove(&id).map(|cached| cached.indexes).unwrap_or_default()
    }

    pub(super) fn insert(&mut self, volume: String, target: NodeId, root: Root, indexes: Vec<Arc<Index>>) {
        self.entries.insert(ReplicaId { volume, target }, Cached { root, indexes, used_at: Instant::now() });
    }

    /// Calls [`Self::release_space`] regularly, for as long as the cache exists.
    pub(super) async fn watch_space(cache: Weak<Mutex<Self>>) {
        while let Some(cache) = cache.upgrade() {
            let _ = tokio::task::spawn_blocking(move || Self::release_space(&cache)).await;
            tokio::time::sleep(SPACE_CHECK_INTERVAL).await;
        }
    }

    /// Frees the disk space that indexes may no longer hold. It blocks, but not the cache.
    pub(super) fn release_space(cache: &Mutex<Self>) {
        let mut holders: Vec<_> = cache.lock().entries.values().cloned().collect();
        holders.retain(|it| it.indexes.iter().any(|index| index.holds_space()) && !it.may_hold_space());

        for index in holders.iter().flat_map(|it| &it.indexes) {
            index.release_space();
        }
    }

    /// Frees old indexes, and then the largest until all fit into the limit.
    pub(super) fn evict(&mut self) {
        self.entries.retain(|_, cached| cached.used_at.elapsed() < LIFETIME);

        let mut sizes: Vec<_> =
            self.entries.iter().map(|(id, cached)| (cached.bytes(), id.clone())).collect();
        sizes.sort();

        let mut total = 0;
        for (bytes, id) in sizes {
            total += bytes;
            if total > BYTES_MAX {
                self.entries.remove(&id);
            }
        }
    }
}
