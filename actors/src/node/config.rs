//! The configuration that a node is started with.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use shoal_agent::task::Controller;
use shoal_model::NodeId;
use shoal_model::time_scale::TimeScale;
use shoal_net::gossip::{GossipConfig, Membership};
use shoal_raft::disk::Disk;

use crate::backup::BackupConfig;
use crate::clock::Clock;
use crate::discovery::ProbeCheck;
use crate::doctor::InspectHost;
use crate::engine::EngineConnector;
use crate::leader::autoscaler::FetchMetric;
use crate::leader::certificates::Acme;
use crate::leader::image_updates::LookUpImage;
use crate::leader::notifier::SendMessage;
use crate::logs::LogStore;
use crate::mesh::MeshFactory;
use crate::metrics::MetricsCallback;
use crate::repository::OpenRepository;
use crate::socket_mounts::ApiSockets;
use crate::task_runner::{Limits, TaskStore};

/// Creates a node's container runtime once its ID is known.
pub type ControllerFactory = Arc<dyn Fn(NodeId) -> Arc<dyn Controller> + Send + Sync>;

/// Creates a node's gossip membership once it is in a cluster.
pub type MembershipFactory = Arc<dyn Fn(GossipConfig) -> Arc<dyn Membership> + Send + Sync>;

/// Configuration of a node.
pub struct NodeConfig {
    /// The private data directory. The caller must hold its lock.
    pub data_dir: PathBuf,
    pub listen: SocketAddr,
    /// The advertise address, if the user set one.
    pub advertise: Option<String>,
    pub hostname: String,
    /// Engine labels.
    pub labels: BTreeMap<String, String>,
    pub controller: ControllerFactory,
    pub clock: Clock,
    /// Seed for the actors' random number generators.
    pub seed: u64,
    /// Creates a new cluster from this node's state, to recover from a lost quorum.
    pub force_new_cluster: bool,
    /// Endpoint configuration. All of the node's async tasks other than its actors run in its
    /// `scope`.
    pub socket: shoal_net::EndpointConfig,
    /// Replacements for the storage in the data directory.
    pub storage: Storage,
    pub backups: BackupConfig,
    /// Concurrency limits of the task runner.
    pub limits: Limits,
    /// Replacement for gossip, used in large simulations.
    pub membership: Option<MembershipFactory>,
    /// Creates the routing mesh and overlay networks. If `None`, the node carries no service
    /// traffic.
    pub mesh: Option<MeshFactory>,
    /// Gives managers access to this node's container engine.
    pub engine: Option<Arc<dyn EngineConnector>>,
    /// The API sockets that are mounted into a task in place of the engine's socket.
    pub api_sockets: Option<ApiSockets>,
    /// Runs the catalog's HTTP and TCP checks. If `None`, they are critical.
    pub probe: Option<ProbeCheck>,
    /// `None` if the node does not run on a real host.
    pub inspect_host: Option<InspectHost>,
    /// Obtains the certificates of the ingress. If `None`, this node obtains none while it leads.
    pub acme: Option<Arc<dyn Acme>>,
    /// If `None`, this node updates no images while it leads.
    pub look_up_image: Option<LookUpImage>,
    /// Opens the destination of backups. If `None`, this node cannot use one.
    pub open_repository: Option<OpenRepository>,
    /// The store into which the runtime copies the output of tasks. If `None`, no logs are retained.
    pub logs: Option<Arc<LogStore>>,
    /// Metrics configuration. If `None`, no metrics are collected.
    pub measures: Option<MetricsConfig>,
    /// Multiplier for heartbeats and timeouts. Must be the same on all nodes of the cluster.
    pub time_scale: TimeScale,
}

/// Configuration of metrics collection, autoscaling, self-healing and notifications.
#[derive(Clone)]
pub struct MetricsConfig {
    pub source: MetricsSource,
    /// Path of the metrics history file.
    pub file: PathBuf,
    /// Fetches external autoscaling metrics.
    pub query: FetchMetric,
    /// Delivers notifications.
    pub send_message: SendMessage,
}

/// The source of a node's metrics.
#[derive(Clone)]
pub enum MetricsSource {
    /// Measure the real host.
    Host {
        /// Disk usage is measured for this directory and for the engine's directory.
        dir: PathBuf,
    },
    /// Use metrics supplied by the simulator.
    Callback(MetricsCallback),
}

/// Replacements for the data directory's storage. The simulator uses them to control what survives
/// a crash.
#[derive(Clone, Default)]
pub struct Storage {
    /// Storage for the certificate and the node's saved state.
    pub files: Option<Arc<dyn Disk>>,
    pub raft: Option<Arc<dyn Disk>>,
    pub tasks: Option<Arc<dyn TaskStore>>,
}
