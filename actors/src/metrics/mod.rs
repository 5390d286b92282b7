//! Metrics collection. Each node measures itself and its tasks, stores the history on its own disk,
//! and sends the latest samples to every manager. Any manager can therefore report service usage,
//! and a new leader has metrics immediately.

mod alert_watch;
pub mod definitions;
mod disk_watch;
pub mod history;
mod meter;
pub mod problems;
pub(crate) mod procedures;
mod reader;
mod recorder;
mod sampler;
pub(crate) mod slots;
mod traffic;

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use parking_lot::Mutex;
use shoal_agent::metrics::{Plot, Point};
use shoal_agent::metrics_cache::{MetricsCache, NodeMetrics};
use shoal_agent::problems::ProblemReport;
use shoal_agent::public_names::PublicNames;
use shoal_model::{NodeId, Timestamp};

use crate::metrics::history::History;

pub(crate) use disk_watch::starts_on_full_disk;
pub(crate) use meter::{HostReader, MetricsReader};
pub use meter::{MetricsCallback, port_errors};
pub(crate) use reader::HistoryReader;
pub(crate) use recorder::{Recorder, until_next};

/// Maximum number of time series stored on a node's disk. There is one series for the node, one per
/// task and, on a manager, one per service. Each series takes up to 900 KiB.
const SERIES_MAX: usize = 512;

/// Maximum number of points returned for one chart.
const POINTS_MAX: usize = 1_000;

/// This node's metrics history and, on a manager, the cluster-wide metrics cache.
#[derive(Debug)]
pub struct Metrics {
    /// The history file, or `None` if it could not be opened.
    history: Option<Mutex<History>>,
    /// If set, no other threads are used, so that simulations stay deterministic.
    is_simulated: bool,
    /// The latest metrics from each node. Only filled on managers.
    cache: Mutex<MetricsCache>,
    /// The latest disk usage of this node, or 0 if it is unknown.
    disk_used_percent: AtomicU8,
}

impl Metrics {
    /// Opens the history file. On failure the node continues without history, because autoscaling
    /// and full-disk detection still need current metrics.
    pub(crate) fn open(file: &Path, is_simulated: bool) -> Arc<Self> {
        let history = History::open(file, SERIES_MAX).inspect_err(|error| {
            tracing::warn!(%error, file = %file.display(), "failed to open metrics history; history is disabled until the next restart");
        });
        Arc::new(Self {
            history: history.ok().map(Mutex::new),
            is_simulated,
            cache: Mutex::default(),
            disk_used_percent: AtomicU8::new(0),
        })
    }

    pub(crate) fn disk_used_percent(&self) -> u8 {
        self.disk_used_percent.load(Ordering::Relaxed)
    }

    /// Runs blocking `work` on the history file. Returns the default value if there is no history.
    async fn with_history<T: Default + Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&mut History) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let this = Arc::clone(self);
        let work = move || {
            this.history.as_ref().map_or_else(|| Ok(T::default()), |history| work(&mut history.lock()))
        };
        crate::blocking::unblock(!self.is_simulated, work).await.map_err(io::Error::other)?
    }

    /// Returns the latest metrics of all nodes, excluding stale ones.
    #[must_use]
    pub fn cache(&self, now: Timestamp) -> MetricsCache {
        let mut cache = self.cache.lock();
        cache.forget(now);
        cache.clone()
    }

    /// Caches metrics received from another node.
    pub(crate) fn take(&self, node: NodeId, node_metrics: NodeMetrics, now: Timestamp) {
        if !self.cache.lock().take(node, node_metrics, now) {
            tracing::debug!(%node, "rejected invalid metrics from node");
        }
    }

    /// Caches the problems that a node has found in itself.
    pub(crate) fn take_problems(&self, node: NodeId, report: ProblemReport, now: Timestamp) {
        self.cache.lock().take_problems(node, report, now);
    }

    pub(crate) fn change_public_names(&self, change: impl FnOnce(&mut PublicNames)) {
        change(self.cache.lock().public_names_mut());
    }

    /// Reads a metric's history from this node's disk.
    pub(crate) async fn read(self: &Arc<Self>, plot: Plot) -> io::Result<Vec<Point>> {
        let points_max = (plot.points_max as usize).min(POINTS_MAX);
        self.with_history(move |history| {
            history.read(plot.subject, plot.metric, plot.from, plot.to, points_max)
        })
        .await
    }
}
