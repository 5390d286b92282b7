//! Keeps the source's indexes between rounds. Without an index, a round compares the files with a
//! listing from the target.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use shoal_model::NodeId;

use super::index::{INDEX_BYTES_MAX, Index};

/// Time after which the indexes of a replica that has had no round are freed.
const LIFETIME: Duration = Duration::from_secs(8 * 24 * 3600);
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

struct Cached {
    indexes: Vec<Arc<Index>>,
    used_at: Instant,
}

impl Cached {
    fn bytes(&self) -> usize {
        self.indexes.iter().map(|index| index.bytes()).sum()
    }
}

impl IndexCache {
    /// Removes and returns the indexes of the replica on `target`.
    pub(super) fn take(&mut self, volume: &str, target: NodeId) -> Vec<Arc<Index>> {
        let id = ReplicaId { volume: volume.to_owned(), target };
        self.entries.remove(&id).map(|cached| cached.indexes).unwrap_or_default()
    }

    pub(super) fn insert(&mut self, volume: String, target: NodeId, indexes: Vec<Arc<Index>>) {
        self.entries.insert(ReplicaId { volume, target }, Cached { indexes, used_at: Instant::now() });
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
