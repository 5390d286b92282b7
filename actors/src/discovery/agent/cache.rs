//! The last known catalog on disk, from which a restarted node serves DNS until it reaches a
//! manager.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_agent::feed::{Key, Subscriber, Update, View};
use shoal_model::NodeId;
use shoal_raft::disk::Disk;
use tokio::sync::watch;

use crate::cache_file::{self, SAVE_BYTES_PER_SECOND};

pub(crate) const CATALOG_FILE: &str = "catalog.bin";
/// Minimum interval between two writes.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
const SAVE_RETRY: Duration = Duration::from_secs(30);

/// A view, and the log index that it matches.
pub(super) type Received = (View, u64);

#[derive(Serialize, Deserialize)]
enum Stored {
    V1 { node: NodeId, updates: Vec<Update> },
}

pub(crate) struct CatalogCache {
    pub(crate) disk: Arc<dyn Disk>,
    /// This node's ID. A cache written under another ID may belong to another cluster.
    pub(crate) node: NodeId,
}

impl CatalogCache {
    pub(crate) async fn load(&self) -> Option<Received> {
        let Stored::V1 { node, updates } = cache_file::load(&*self.disk, CATALOG_FILE).await?;
        let (mut view, index) = (View::default(), updates.last()?.completes?);
        updates.into_iter().for_each(|update| view.apply(update));
        (node == self.node).then_some((view, index))
    }

    /// Writes the view without the checks, which may contain secrets. Returns the size in bytes.
    async fn save(&self, (view, index): Received) -> io::Result<usize> {
        let mut updates = Subscriber::new(self.node).updates(&view, index);
        for update in &mut updates {
            update.changes.retain(|(key, _)| !matches!(key, Key::Check(..)));
        }
        cache_file::save(&*self.disk, CATALOG_FILE, Stored::V1 { node: self.node, updates }).await
    }

    /// Writes the cache after each change. It is never created while the Consul API is off.
    pub(super) async fn run_writer(&self, mut received: watch::Receiver<Option<Received>>, mut saved: View) {
        while received.changed().await.is_ok() {
            let newest = received.borrow_and_update().clone();
            let Some((view, index)) = newest.filter(|(view, _)| *view != saved) else { continue };
            let pause = match self.save((view.clone(), index)).await {
                Ok(bytes) => {
                    saved = view;
                    Duration::from_secs_f64(bytes as f64 / SAVE_BYTES_PER_SECOND)
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to write the catalog cache; retrying");
                    received.mark_changed();
                    SAVE_RETRY
                }
            };
            tokio::time::sleep(pause.max(SAVE_INTERVAL)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use shoal_agent::feed::Record;
    use shoal_raft::disk::FileDisk;

    use super::*;

    #[tokio::test]
    async fn catalog_is_loaded_without_checks_and_only_by_the_node_that_saved_it() {
        let dir = tempfile::tempdir().unwrap();
        let cache = |node| CatalogCache {
            disk: Arc::new(FileDisk::open(dir.path()).unwrap()),
            node: NodeId::from_u128(node),
        };
        let add = |mut view: View, key, record| {
            view.apply(Update { changes: vec![(key, Some(Arc::new(record)))], completes: None });
            view
        };
        let public = add(View::default(), Key::Datacenter, Record::Text("dc1".into()));
        let check = Key::Check(NodeId::from_u128(1), "c".into());
        cache(1).save((add(public.clone(), check, Record::Check(Arc::default())), 7)).await.unwrap();
        assert_eq!(cache(1).load().await, Some((public, 7)));
        assert_eq!(cache(2).load().await, None);
    }
}
