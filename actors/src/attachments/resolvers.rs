//! Updates the node's DNS server when a container on this host that is attached to an overlay
//! network changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use shoal_agent::task::Controller;
use shoal_model::{AttachmentId, Backoff};
use tokio::sync::Notify;

use crate::mesh::Mesh;

/// Maximum number of containers that are updated concurrently.
const UPDATES_MAX: usize = 16;
/// Initial and maximum delay before inspecting a container again.
const RETRY: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(30));

/// The attachments whose container may have changed. Each maps to the container's engine ID, or to
/// `None` if the attachment was released.
#[derive(Default)]
pub(super) struct ResolverQueue {
    changed: Mutex<BTreeMap<AttachmentId, Option<String>>>,
    wake: Notify,
}

impl ResolverQueue {
    /// Queues an update. It replaces any queued update for the same attachment.
    pub(super) fn push(&self, id: AttachmentId, engine_id: Option<&str>) {
        self.changed.lock().insert(id, engine_id.map(str::to_owned));
        self.wake.notify_one();
    }

    /// Processes the queue forever. The updates of one container run in order.
    pub(super) async fn run(&self, controller: Arc<dyn Controller>, mesh: Option<Arc<dyn Mesh>>) {
        let (mut active, mut updates) = (BTreeSet::new(), FuturesUnordered::new());
        loop {
            self.changed.lock().retain(|id, engine_id| {
                let begins = active.len() < UPDATES_MAX && active.insert(*id);
                if begins {
                    updates.push(self.update(&*controller, mesh.as_deref(), *id, engine_id.take()));
                }
                !begins
            });
            tokio::select! {
                biased;
                Some(id) = updates.next() => drop(active.remove(&id)),
                () = self.wake.notified() => {}
            }
        }
    }

    /// Inspects the container and updates the DNS server. Retries until the engine responds or a
    /// newer update is queued. Returns `id`.
    async fn update(
        &self,
        controller: &dyn Controller,
        mesh: Option<&dyn Mesh>,
        id: AttachmentId,
        engine_id: Option<String>,
    ) -> AttachmentId {
        let (Some(runtime), Some(mesh)) = (controller.standalone(), mesh) else { return id };
        let mut backoff = RETRY;
        let resolver = loop {
            let Some(engine_id) = &engine_id else { break None };
            match runtime.resolver(engine_id).await {
                Ok(resolver) => break Some(resolver),
                Err(error) => tracing::debug!(container = engine_id, %error, "failed to inspect container"),
            }
            tokio::time::sleep(backoff.next_delay()).await;
            if self.changed.lock().contains_key(&id) {
                return id;
            }
        };
        mesh.set_resolver(id, resolver);
        id
    }
}
