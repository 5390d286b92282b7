//! Sources of a node's metrics.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use shoal_agent::metrics::Sample;
use shoal_agent::metrics_cache::{NodeMetrics, REPORT_ITEMS_MAX};
use shoal_agent::port_errors::{INGRESS_NAME, PortError};
use shoal_agent::traffic::{PortCheck, PortWatch, RouteReport};
use shoal_model::{Metric, TaskId};
use shoal_net::mesh::PortStats;

use super::disk_watch::DiskWatch;
use super::sampler::Sampler;
use super::traffic::Traffic;
use crate::engine::EngineConnector;
use crate::mesh::Mesh;
use crate::task_runner::RunningTask;

/// Timeout for querying the engine's data directory. The query is retried with the next sample.
const ENGINE_TIMEOUT: Duration = Duration::from_millis(500);

/// A callback that supplies metrics, used by the simulator.
pub type MetricsCallback = Arc<dyn Fn(&[RunningTask]) -> Option<NodeMetrics> + Send + Sync>;

pub(crate) enum MetricsReader {
    Host(Box<HostReader>),
    Callback(MetricsCallback),
}

impl MetricsReader {
    /// Returns the current metrics of the node and its tasks, or `None` if measuring fails.
    pub(crate) async fn measure(&mut self, running: &[RunningTask]) -> Option<NodeMetrics> {
        match self {
            Self::Host(host) => host.measure(running).await,
            Self::Callback(node_metrics) => node_metrics(running),
        }
    }
}

/// Summarizes the ports that this node cannot serve.
#[must_use]
pub fn port_errors(ports: &[PortStats]) -> Vec<PortError> {
    PortError::summarize(ports.iter().filter(|port| !port.error.is_empty()).map(|port| PortError {
        service: port.service.clone(),
        protocol: port.protocol,
        port: port.published,
        more: 0,
        cause: port.error.clone(),
    }))
}

/// Measures this host by reading `/proc` and `/sys`.
pub(crate) struct HostReader {
    /// The sampler, or `None` while it is in use on a blocking thread.
    sampler: Option<Sampler>,
    traffic: Traffic,
    ports: PortWatch,
    disks: DiskWatch,
    /// The engine to query for its data directory. Cleared once the engine has responded.
    engine: Option<Arc<dyn EngineConnector>>,
    mesh: Option<Arc<dyn Mesh>>,
    measured: Instant,
}

impl HostReader {
    /// Creates a reader that reports disk usage for `dir` and the engine's data directory.
    pub(crate) fn new(
        dir: PathBuf,
        is_disk_full: Arc<AtomicBool>,
        engine: Option<Arc<dyn EngineConnector>>,
        mesh: Option<Arc<dyn Mesh>>,
    ) -> Self {
        Self {
            sampler: Some(Sampler::new(Path::new("/"))),
            traffic: Traffic::default(),
            ports: PortWatch::default(),
            disks: DiskWatch::new(dir, is_disk_full),
            engine,
            mesh,
            measured: Instant::now(),
        }
    }

    async fn measure(&mut self, running: &[RunningTask]) -> Option<NodeMetrics> {
        if let Some(engine) = self.engine.clone()
            && let Ok(Ok(dir)) = tokio::time::timeout(ENGINE_TIMEOUT, engine.data_root()).await
        {
            self.engine = None;
            self.disks.set_engine_directory(dir);
        }
        let elapsed = self.measured.elapsed();
        self.measured = Instant::now();
        let stats = self.mesh.as_ref().map(|mesh| mesh.stats()).unwrap_or_default();
        // The traffic of the ingress is counted by service, and not for its ports.
        let ports = stats.ports.iter().filter(|port| port.service != INGRESS_NAME).chain(&stats.routes);
        let traffic = self.traffic.sample(ports, elapsed);
        // Sampling reads many small kernel files, so it runs on a blocking thread.
        let mut sampler = self.sampler.take().unwrap_or_else(|| Sampler::new(Path::new("/")));
        let processes: Vec<_> = running.iter().map(|task| (task.id, task.pid)).collect();
        let measure = move || {
            let (node, tasks) = sampler.sample(&processes, Instant::now());
            (sampler, node, tasks)
        };
        let (sampler, node, mut tasks) = tokio::task::spawn_blocking(measure).await.ok()?;
        let oom_kills = sampler.oom_kills();
        self.sampler = Some(sampler);
        for (id, served) in self.traffic.of_tasks(&stats.tasks, elapsed) {
            if running.iter().any(|task| task.id == id) {
                let used = tasks.entry(id).or_default();
                *used = used.or(&served);
            }
        }
        let ports = self.check_ports(running, &tasks, elapsed).await?;
        let tasks = tasks.into_iter().take(REPORT_ITEMS_MAX).collect();
        let node = node.with(Metric::Disk, self.disks.check().unwrap_or(f32::NAN));
        let blocked_paths = self.mesh.as_ref().map(|mesh| mesh.blocked_paths()).unwrap_or_default();
        Some(NodeMetrics {
            node,
            tasks,
            oom_kills,
            traffic,
            port_errors: port_errors(&stats.ports),
            routes: Some(
                RouteReport { responses: stats.responses, ports, outliers: stats.outliers, blocked_paths }
                    .bounded(),
            ),
            ..NodeMetrics::default()
        })
    }

    /// Checks that the running tasks listen on their published ports and those of their routes.
    async fn check_ports(
        &mut self,
        running: &[RunningTask],
        samples: &BTreeMap<TaskId, Sample>,
        elapsed: Duration,
    ) -> Option<Vec<PortCheck>> {
        let pids: BTreeMap<_, _> = running.iter().map(|task| (task.id, task.pid)).collect();
        let mut ports = self.mesh.as_ref().map(|mesh| mesh.served_ports()).unwrap_or_default();
        ports.retain(|(task, _)| pids.contains_key(task));
        ports.extend(running.iter().flat_map(|task| task.host_ports.iter().map(|port| (task.id, *port))));
        ports.sort_unstable();
        ports.dedup();

        let refusing = samples.iter().filter(|(_, sample)| sample.get(Metric::Refused) > Some(0.0));
        let refusing: BTreeSet<_> = refusing.map(|(task, _)| *task).collect();

        let mut watch = std::mem::take(&mut self.ports);
        let check = move || {
            let listeners = |task: TaskId| shoal_net::listeners(*pids.get(&task)?);
            let checks = watch.check(&ports, elapsed, |task| refusing.contains(&task), listeners);
            (watch, checks)
        };
        let (watch, checks) = tokio::task::spawn_blocking(check).await.ok()?;
        self.ports = watch;
        Some(checks)
    }
}
