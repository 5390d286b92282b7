//! Supplies the data plane with routes, with or without a leader: caches the leader's routes on
//! disk and removes the backends that this node cannot reach.

mod cache;
mod prober;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use shoal_agent::mesh::{Exclusions, LocalRoutes, Routes};
use shoal_model::time_scale::TimeScale;
use shoal_model::{Backoff, NodeId};
use tokio::sync::Notify;

use crate::cache_file::SAVE_BYTES_PER_SECOND;
use crate::mesh::Mesh;

pub(crate) use cache::{ROUTES_FILE, RouteCache};
pub(crate) use prober::{Prober, peer_status};

/// Delay that batches route changes into one cache write.
const SAVE_DELAY: Duration = Duration::from_millis(250);
const SAVE_RETRY_MAX: Duration = Duration::from_secs(30);
/// Timeout for the final write when the node stops.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The only source of routes for a node's [`Mesh`].
pub struct Routing {
    mesh: Arc<dyn Mesh>,
    /// The current routes. The lock is held while the mesh is updated, which keeps updates in
    /// order.
    routes: Mutex<LocalRoutes>,
    cache: RouteCache,
    /// Number of updates from leaders.
    version: AtomicU64,
    saved_version: AtomicU64,
    updated: Notify,
}

impl Routing {
    /// Starts serving the cached routes, if there are any.
    pub(crate) async fn start(mesh: Arc<dyn Mesh>, cache: RouteCache) -> Arc<Self> {
        let mut routes = LocalRoutes::default();
        if let Some(cached) = cache.load().await {
            tracing::info!(routes = cached.len(), "serving cached routes");
            mesh.set_routes(routes.update(Routes::Complete(cached)));
            // A proxy that has outlived the previous daemon may still assume a leader.
            mesh.set_exclusions(routes.exclusions());
        }
        Arc::new(Self {
            mesh,
            routes: Mutex::new(routes),
            cache,
            version: AtomicU64::new(0),
            saved_version: AtomicU64::new(0),
            updated: Notify::new(),
        })
    }

    /// Applies an update from the leader.
    pub(crate) fn update(&self, update: Routes) {
        let mut routes = self.routes.lock();
        self.mesh.set_routes(routes.update(update));
        self.version.fetch_add(1, Relaxed);
        self.updated.notify_one();
    }

    pub(crate) fn mesh(&self) -> &dyn Mesh {
        &*self.mesh
    }

    fn exclude(&self, exclusions: Exclusions) {
        let mut routes = self.routes.lock();
        let before = &routes.exclusions().nodes;
        for node in exclusions.nodes.difference(before) {
            tracing::warn!(%node, "peer does not respond to probes; avoiding its backends");
        }
        for node in before.difference(&exclusions.nodes) {
            tracing::info!(%node, "no longer avoiding the peer's backends");
        }
        if *routes.exclusions() != exclusions {
            self.mesh.set_exclusions(&exclusions);
        }
        if let Some(update) = routes.exclude(exclusions) {
            self.mesh.set_routes(update);
        }
    }

    /// Returns the nodes that have backends, with their addresses.
    pub(crate) fn backend_nodes(&self) -> BTreeMap<NodeId, SocketAddr> {
        let routes = self.routes.lock();
        routes.nodes().into_iter().filter_map(|(node, addr)| Some((node, addr.parse().ok()?))).collect()
    }

    pub(crate) fn unreachable_peers(&self) -> usize {
        self.routes.lock().exclusions().nodes.len()
    }

    /// Writes the cache after each update. Runs until it is cancelled.
    pub(crate) async fn run_cache_writer(self: Arc<Self>, time_scale: TimeScale) {
        loop {
            self.updated.notified().await;
            let mut backoff =
                Backoff::new(time_scale.of(SAVE_DELAY), SAVE_RETRY_MAX).with_growth_percent(400);
            let bytes = loop {
                tokio::time::sleep(backoff.next_delay()).await;
                match self.save().await {
                    Ok(bytes) => break bytes,
                    Err(error) => tracing::warn!(%error, "failed to write the route cache; retrying"),
                }
            };
            tokio::time::sleep(Duration::from_secs_f64(bytes as f64 / SAVE_BYTES_PER_SECOND)).await;
        }
    }

    /// Writes pending updates before the node stops.
    pub(crate) async fn flush(&self) {
        let saved = tokio::time::timeout(FLUSH_TIMEOUT, self.save()).await;
        if let Err(error) = saved.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            tracing::warn!(%error, "failed to write the route cache");
        }
    }

    /// Writes the cache if the routes have changed, and returns the number of bytes written.
    async fn save(&self) -> io::Result<usize> {
        let version = self.version.load(Relaxed);
        if version == self.saved_version.load(Relaxed) {
            return Ok(0);
        }
        let routes = self.routes.lock().routes().cloned().collect();
        let bytes = self.cache.save(routes).await?;
        self.saved_version.fetch_max(version, Relaxed);
        Ok(bytes)
    }
}
