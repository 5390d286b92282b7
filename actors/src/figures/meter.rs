//! Where a node's figures come from.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use shoal_core::figures::{Figure, NodeFigures, Sample, TOLD_MAX};
use shoal_core::model::TaskId;

use super::disk_watch::DiskWatch;
use super::sampler::Sampler;
use super::traffic::Traffic;
use crate::engine::EngineDoor;
use crate::mesh::Mesh;
use crate::task_runner::RunningTask;

/// For the engine to name its folder; else it is asked again with the next sample.
const ENGINE_MAX: Duration = Duration::from_millis(500);

/// Figures that somebody else makes, for the simulator.
pub type GivenFigures = Arc<dyn Fn(&[RunningTask]) -> Option<NodeFigures> + Send + Sync>;

pub(crate) enum Meter {
    Host(Box<HostMeter>),
    Given(GivenFigures),
}

impl Meter {
    /// What the node and its tasks do now. None if that cannot be measured.
    pub(crate) async fn measure(&mut self, running: &[RunningTask]) -> Option<NodeFigures> {
        match self {
            Self::Host(host) => host.measure(running).await,
            Self::Given(figures) => figures(running),
        }
    }
}

/// Reads the kernel's files of this host.
pub(crate) struct HostMeter {
    /// None while it reads, on another thread.
    sampler: Option<Sampler>,
    traffic: Traffic,
    disks: DiskWatch,
    /// Until it has named its folder.
    engine: Option<Arc<dyn EngineDoor>>,
    mesh: Option<Arc<dyn Mesh>>,
    measured: Instant,
}

impl HostMeter {
    /// The disks of this folder and of the engine count.
    pub(crate) fn new(
        folder: PathBuf,
        engine: Option<Arc<dyn EngineDoor>>,
        mesh: Option<Arc<dyn Mesh>>,
    ) -> Self {
        Self {
            sampler: Some(Sampler::new(Path::new("/"))),
            traffic: Traffic::default(),
            disks: DiskWatch::new(vec![folder]),
            engine,
            mesh,
            measured: Instant::now(),
        }
    }

    async fn measure(&mut self, running: &[RunningTask]) -> Option<NodeFigures> {
        if let Some(engine) = self.engine.clone()
            && let Ok(Ok(folder)) = tokio::time::timeout(ENGINE_MAX, engine.data_folder()).await
        {
            self.engine = None;
            folder.into_iter().for_each(|folder| self.disks.add(folder));
        }
        let elapsed = self.measured.elapsed();
        self.measured = Instant::now();
        let stats = self.mesh.as_ref().map(|mesh| mesh.stats()).unwrap_or_default();
        let traffic = self.traffic.sample(&stats.ports, elapsed);
        // It reads many small files of the kernel.
        let mut sampler = self.sampler.take().unwrap_or_else(|| Sampler::new(Path::new("/")));
        let processes: Vec<_> = running.iter().map(|task| (task.id, task.pid)).collect();
        let measure = move || {
            let (node, tasks) = sampler.sample(&processes, Instant::now());
            (sampler, node, tasks)
        };
        let (sampler, node, tasks) = tokio::task::spawn_blocking(measure).await.ok()?;
        self.sampler = Some(sampler);
        let served = self.traffic.of_tasks(&stats.tasks, elapsed);
        let whole =
            |(id, used): (TaskId, Sample)| (id, served.get(&id).map_or(used, |served| used.or(served)));
        let tasks = tasks.into_iter().take(TOLD_MAX).map(whole).collect();
        let node = node.with(Figure::Disk, self.disks.look().unwrap_or(f32::NAN));
        Some(NodeFigures { node, tasks, traffic, ..NodeFigures::default() })
    }
}
