//! The components that run on every member.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use shoal_agent::task::{Controller, EngineHealth};
use shoal_control::dispatcher::VolumeList;
use shoal_model::NodeDescription;
use tokio::sync::watch;

use crate::attachments::Attachments;
use crate::backup::report::LocalRecovery;
use crate::containers::LocalContainers;
use crate::discovery::DiscoveryClient;
use crate::doctor::MemberDoctor;
use crate::engine::Engines;
use crate::images::{Images, TransferStats};
use crate::ingress::LocalIngress;
use crate::logs::ClusterLogs;
use crate::mesh::Mesh;
use crate::metrics::HistoryReader;
use crate::routing::Routing;
use crate::task_runner::{TaskRunnerHandle, TaskStore};
use crate::traffic::TrafficReader;
use crate::volumes::VolumeTransfers;

/// The routing mesh and its source of routes. Both are `None` if the node carries no traffic.
#[derive(Default)]
pub(crate) struct DataPlane {
    pub(crate) mesh: Option<Arc<dyn Mesh>>,
    pub(crate) routing: Option<Arc<Routing>>,
    pub(crate) ingress: Option<Arc<LocalIngress>>,
}

/// The container runtime, the task runner, and the latest observations of the engine.
pub(crate) struct Runtime {
    pub(crate) controller: Arc<dyn Controller>,
    pub(crate) runner: TaskRunnerHandle,
    pub(crate) store: Arc<dyn TaskStore>,
    pub(crate) health: watch::Receiver<Option<EngineHealth>>,
    /// Set by the metrics recorder, and reported with the health.
    pub(crate) is_disk_full: Arc<AtomicBool>,
    pub(crate) description: watch::Receiver<NodeDescription>,
    pub(crate) volumes: watch::Receiver<Option<VolumeList>>,
    pub(crate) image_transfers: Arc<TransferStats>,
}

/// The components to which a member passes the requests of the API and of other nodes.
pub(crate) struct Components {
    pub(crate) attachments: Arc<Attachments>,
    pub(crate) containers: Arc<LocalContainers>,
    pub(crate) volumes: Arc<VolumeTransfers>,
    pub(crate) engines: Arc<Engines>,
    pub(crate) images: Arc<Images>,
    pub(crate) recovery: LocalRecovery,
    pub(crate) discovery: Arc<DiscoveryClient>,
    pub(crate) metrics: HistoryReader,
    pub(crate) traffic: TrafficReader,
    pub(crate) logs: Arc<ClusterLogs>,
    pub(crate) doctor: Arc<MemberDoctor>,
}
