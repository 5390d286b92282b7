//! The interface that a node exposes to its API servers. The HTTP API depends only on these traits.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use shoal_agent::attach::AttachRequest;
use shoal_agent::doctor::NodeReport;
use shoal_agent::logs::LogQuery;
use shoal_agent::metrics::{Plot, Point};
use shoal_agent::metrics_cache::MetricsCache;
use shoal_agent::traffic::TrafficQuery;
use shoal_control::problems::problems;
use shoal_control::volume_protection::{BackupRun, PreflightPlan, Swap};
use shoal_model::grants::Grants;
use shoal_model::labels::Labels;
use shoal_model::problems::Problem;
use shoal_model::version::ShoalVersion;
use shoal_model::{
    Attachment, AttachmentId, Availability, BoxFuture, ClusterContainer, ClusterId, ClusterSpec,
    ClusterVolume, CreateRequest, EngineImage, FoundCopy, ImageUser, Network, NetworkId, NodeDescription,
    NodeId, ServiceId, Timestamp, UnlockKey,
};
use shoal_net::mesh::MeshStats;
use shoal_net::pki::peer::PeerToken;
use shoal_state::backup::{BackupKey, BackupName};
use shoal_state::notifications::Target;
use shoal_state::protection::{Destination, Restore};
use shoal_state::storage::{DataReader, DataWriter, PathOutcome, VolumeError, VolumeRemoval, VolumeStore};
use shoal_state::store::{Command, Event, State};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, watch};

use crate::backup::{Backup, BackupFile, BackupStatus, FileStream};
use crate::engine::{EngineConnection, ForwardRequest};
pub use crate::error::ApiError;
use crate::logs::LogResults;
use crate::peering::PeerStatus;
use crate::repository::{PathRestore, Repository};
pub use crate::socket_mounts::ApiSockets;
use crate::traffic::NodeTraffic;
pub use crate::uploads::{CopyError, UploadStore};

/// This node's cluster membership state, using Docker's terms.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum LocalState {
    #[default]
    Inactive,
    /// Joining, or resuming membership after a restart.
    Pending,
    Active,
    /// A manager that is waiting for the unlock key to decrypt its data directory.
    Locked,
    /// The node was removed from the cluster. It must leave and join again.
    Error,
}

/// This node's own status. The IDs, address and description are `None` outside a cluster.
#[derive(Debug, Clone, Default)]
pub struct Local {
    pub state: LocalState,
    /// The reason for the `Error` or `Locked` state, or the condition that delays startup.
    /// Otherwise empty.
    pub error: String,
    pub node_id: Option<NodeId>,
    pub cluster_id: Option<ClusterId>,
    /// Whether the node runs as a manager. It may not be a voter yet.
    pub is_manager: bool,
    /// The advertised address.
    pub addr: Option<SocketAddr>,
    /// The last known managers and their addresses.
    pub managers: Vec<(NodeId, String)>,
    /// The last reported description of the host and engine.
    pub description: Option<NodeDescription>,
}

/// Options for creating a cluster.
#[derive(Debug, Clone)]
pub struct InitOptions {
    /// New listen address as `host[:port]`. Defaults to the address that the node was started with.
    pub listen: Option<String>,
    /// Address advertised to other nodes. Detected automatically if `None`.
    pub advertise: Option<String>,
    pub spec: ClusterSpec,
    /// Whether this node accepts tasks.
    pub availability: Availability,
    /// Creates a new cluster from this node's state, to recover from a lost quorum.
    pub force_new_cluster: bool,
    /// Enables autolock with this key.
    pub unlock_key: Option<UnlockKey>,
}

/// Options for joining a cluster.
#[derive(Clone)]
pub struct JoinOptions {
    /// Manager addresses to contact, each as `host[:port]`.
    pub remotes: Vec<String>,
    pub token: String,
    /// New listen address as `host[:port]`. Defaults to the address that the node was started with.
    pub listen: Option<String>,
    /// Address advertised to other nodes. Detected automatically if `None`.
    pub advertise: Option<String>,
    /// Whether this node accepts tasks.
    pub availability: Availability,
}

/// Whether a read reflects all writes committed before the request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Freshness {
    /// Confirmed by a majority.
    Fresh,
    /// The read may be outdated, for the given reason.
    Stale(String),
}

/// A cluster container that an engine has created.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CreatedContainer {
    /// The committed record, with its node, engine ID and allocated ports.
    pub container: Arc<ClusterContainer>,
    /// The engine's warnings.
    pub warnings: Vec<String>,
}

/// Error returned by [`ContainerApi::create_container`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CreateError {
    #[error(transparent)]
    Api(#[from] ApiError),
    /// No node passes the filters. The message has the number of nodes that each filter rejected.
    #[error("{0}")]
    Unplaceable(String),
    /// The chosen node rejected the request. `status` is an HTTP status from 400 to 599.
    #[error("{message}")]
    Engine { status: u16, message: String },
    /// The chosen node or its engine is unavailable, so another node may succeed. If the container
    /// `may_exist`, the node removes it as an obsolete copy.
    #[error("{message}")]
    NodeFailed { node: NodeId, message: String, may_exist: bool },
}

/// A stream of committed state changes. It ends when the node stops being a manager, and does not
/// resume if the node becomes one again.
pub struct EventStream {
    events: broadcast::Receiver<Arc<[Event]>>,
    role: watch::Receiver<()>,
}

impl EventStream {
    /// Creates a stream that ends when the sender of `role` is dropped.
    #[must_use]
    pub fn new(events: broadcast::Receiver<Arc<[Event]>>, role: watch::Receiver<()>) -> Self {
        Self { events, role }
    }

    /// Returns the next batch of events. An empty batch means that a snapshot replaced the state.
    ///
    /// # Errors
    /// `Lagged` if batches were missed, after which the state must be read again. `Closed` at the
    /// end of the stream.
    pub async fn recv(&mut self) -> Result<Arc<[Event]>, RecvError> {
        tokio::select! {
            biased;
            Err(_) = self.role.changed() => Err(RecvError::Closed),
            received = self.events.recv() => received,
        }
    }

    /// Discards the batches that are waiting.
    pub fn skip_waiting(&mut self) {
        self.events = self.events.resubscribe();
    }
}

/// The operations that a node provides to its API servers. This trait has the node's lifecycle and
/// the cluster state, and each supertrait has one feature.
///
/// These traits return a [`BoxFuture`] instead of using `async_trait`. The lifetime bounds that the
/// macro adds keep the compiler from caching its proof that a node is `Send`, and repeating the
/// proof for each method nearly doubles the time to compile this crate.
pub trait NodeApi: ContainerApi + EngineApi + PeeringApi + BackupApi + MonitoringApi + 'static {
    /// Returns this node's own status.
    fn local(&self) -> Local;
    fn init(&self, options: InitOptions) -> BoxFuture<'_, Result<NodeId, ApiError>>;
    fn join(&self, options: JoinOptions) -> BoxFuture<'_, Result<NodeId, ApiError>>;
    /// Leaves the cluster. On a manager this fails without `force`.
    fn leave(&self, force: bool) -> BoxFuture<'_, Result<(), ApiError>>;
    /// Unlocks a locked manager so that it can finish starting.
    fn unlock(&self, key: UnlockKey) -> BoxFuture<'_, Result<(), ApiError>>;
    /// Marks a new unlock key as unread or read. This node keeps using the previous key until the
    /// new one is read, or for at most 5 seconds.
    fn set_unlock_key_unread(&self, _is_unread: bool) {}
    /// Gives this node new manager addresses. Returns the ID of the manager found at each address.
    fn set_managers(
        &self,
        remotes: Vec<String>,
    ) -> BoxFuture<'_, Result<Vec<(NodeId, SocketAddr)>, ApiError>>;
    /// Returns the local copy of the state immediately. It may be stale.
    fn state(&self) -> Result<State, ApiError>;
    /// Waits while this node is not a manager.
    fn until_manager(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {})
    }
    /// Performs a linearizable read. Falls back to the local state, marked as stale, if the read
    /// takes too long.
    fn read(&self) -> BoxFuture<'_, Result<(State, Freshness), ApiError>>;
    /// Commits a command through the leader and returns its index once it is applied locally. Times
    /// out after 4.5 s by default.
    fn propose(&self, command: Command) -> BoxFuture<'_, Result<u64, ApiError>>;
    /// Subscribes to future state changes, for as long as this node stays a manager.
    fn events(&self) -> Result<EventStream, ApiError>;

    /// Returns the problems in `state`, which this API has returned, most severe first. Needs no
    /// leader.
    fn problems(&self, state: &State, now: Timestamp) -> Vec<Problem> {
        problems(state, self.leader(), &self.node_metrics(), self.local().node_id, now)
    }

    fn leader(&self) -> Option<NodeId>;
    /// Returns the managers that the leader (or this node) reached recently, for `node ls`.
    fn reachable_managers(&self) -> Vec<NodeId>;

    /// Returns whether no member is known to run a version before `since`.
    fn members_run(&self, _since: ShoalVersion) -> bool {
        true
    }
}

/// Operations on cluster containers, and on the network attachments of standalone containers.
pub trait ContainerApi: Send + Sync {
    /// Requests network attachment changes for this node's standalone containers. Also available on
    /// workers. On return, host networking is set up for granted attachments and removed for ended
    /// ones.
    fn attach(&self, request: AttachRequest) -> BoxFuture<'_, Result<Vec<Arc<Attachment>>, ApiError>>;
    /// Like [`Self::attach`], for the containers of any node. Only managers can send the request to
    /// another node.
    fn attach_on(
        &self,
        _node: NodeId,
        _request: AttachRequest,
    ) -> BoxFuture<'_, Result<Vec<Arc<Attachment>>, ApiError>> {
        Box::pin(async move { Err(ApiError::NotManager) })
    }
    /// Asks the managers for a network that this worker has containers in. The result is cached.
    fn network(&self, _id: NetworkId) -> BoxFuture<'_, Result<Arc<Network>, ApiError>> {
        Box::pin(async move { Err(ApiError::NotInCluster) })
    }
    /// Asks the managers for the [warnings](shoal_agent::attach::warnings) about the names of one of
    /// this worker's containers.
    fn name_warnings(&self, _id: AttachmentId) -> BoxFuture<'_, Result<Vec<String>, ApiError>> {
        Box::pin(async move { Err(ApiError::NotInCluster) })
    }
    /// Reserves the name and ports of a pending `container`, waits for the scheduler to choose a
    /// node, and creates the container there. Any of `volumes` that do not exist yet are recorded
    /// together with the container.
    ///
    /// The operation continues if the returned future is dropped. After an error, the record is
    /// removed at once. If that removal fails, the leader removes the record after a timeout.
    fn create_container(
        &self,
        _container: ClusterContainer,
        _volumes: Vec<ClusterVolume>,
        _request: CreateRequest,
    ) -> BoxFuture<'_, Result<CreatedContainer, CreateError>> {
        Box::pin(async move { Err(ApiError::NotManager.into()) })
    }
    /// Makes `node` report the state of its containers now. On return, the local state includes the
    /// report.
    fn sync_containers(&self, _node: NodeId) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move { Err(ApiError::NotManager) })
    }
}

/// Access to the container engines of the cluster.
pub trait EngineApi: Send + Sync {
    /// Connects to a node's container engine. Only managers can connect to other nodes' engines.
    fn engine_of(&self, node: NodeId) -> BoxFuture<'_, Result<EngineConnection, ApiError>>;
    /// Like [`Self::engine_of`], but with small buffers, because the logs of many tasks are read at
    /// once.
    fn log_engine_of(&self, node: NodeId) -> BoxFuture<'_, Result<EngineConnection, ApiError>> {
        Box::pin(self.engine_of(node))
    }
    /// Connects to a TCP port of a task on any node. Only managers can do this.
    fn connect_port(
        &self,
        _node: NodeId,
        _request: ForwardRequest,
    ) -> BoxFuture<'_, Result<EngineConnection, ApiError>> {
        Box::pin(async { Err(ApiError::NotManager) })
    }
    /// Returns the sockets that containers get instead of the engine's.
    fn api_sockets(&self) -> Option<ApiSockets> {
        None
    }
    /// Returns access to the data of this node's local volumes.
    fn volume_store(&self) -> Result<Arc<dyn VolumeStore>, ApiError> {
        Err(ApiError::NotInCluster)
    }
    /// Writes the copy of a volume on any node as a tar archive. Only managers can do this.
    fn export_volume<'a>(
        &'a self,
        _node: NodeId,
        _volume: String,
        _is_live: bool,
        _writer: &'a mut dyn DataWriter,
    ) -> BoxFuture<'a, Result<(), VolumeError>> {
        Box::pin(async move { Err(VolumeError::Unavailable(ApiError::NotManager.to_string())) })
    }
    /// Creates a volume on a node from a tar archive, and waits until the state has it.
    fn import_volume<'a>(
        &'a self,
        _node: NodeId,
        _volume: String,
        _labels: Labels,
        _reader: &'a mut dyn DataReader,
    ) -> BoxFuture<'a, Result<(), VolumeError>> {
        Box::pin(async move { Err(VolumeError::Unavailable(ApiError::NotManager.to_string())) })
    }
    /// Returns the disk space of a node's copy of a volume in bytes, if the node reports it in time.
    fn measure_volume(&self, _node: NodeId, _volume: String) -> BoxFuture<'_, Option<u64>> {
        Box::pin(async { None })
    }
    /// Deletes the data of a volume, and then its pins. Fails if it is in use, or has other copies
    /// than the confirmed ones.
    fn remove_volume<'a>(&'a self, _confirmed: &'a VolumeRemoval) -> BoxFuture<'a, Result<(), VolumeError>> {
        Box::pin(async move { Err(VolumeError::Unavailable(ApiError::NotManager.to_string())) })
    }
    /// Tells the leader that a user has removed this node's copy of a volume, so that its services
    /// may start with a new one.
    fn volume_removed(&self, _name: &str, _copy: FoundCopy) {}
    /// Returns the content of the stacks' uploads.
    ///
    /// # Errors
    /// Fails unless this node is a manager.
    fn upload_store(&self) -> Result<Arc<dyn UploadStore>, ApiError> {
        Err(ApiError::NotManager)
    }
    /// Looks up an image name in the engine of `node`, or in the managers' engines if `node` is
    /// `None`. An image that `user` may not run counts as absent.
    fn find_image<'a>(
        &'a self,
        name: &'a str,
        node: Option<NodeId>,
        user: &'a ImageUser,
    ) -> BoxFuture<'a, Result<Option<EngineImage>, ApiError>>;
}

/// Operations on peer datacenters.
pub trait PeeringApi: Send + Sync {
    /// Redeems a peering token at its issuer and adds the issuer as a peer with these exports.
    /// `None` keeps the exports of an existing peer.
    fn add_peer(
        &self,
        _token: PeerToken,
        _exports: Option<Arc<Grants>>,
    ) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move { Err(ApiError::NotManager) })
    }
    /// Returns this manager's view of the peer datacenters.
    fn peer_statuses(&self) -> Vec<PeerStatus> {
        Vec::new()
    }
}

/// Backups and restores.
pub trait BackupApi: Send + Sync {
    /// Returns this manager's backups and the result of its last attempt. Needs no quorum.
    fn backups(&self) -> BoxFuture<'_, Result<BackupStatus, ApiError>> {
        Box::pin(async move { Err(ApiError::NotManager) })
    }
    /// Writes and verifies a backup. Without a quorum, it has this manager's last known state.
    fn create_backup(&self) -> BoxFuture<'_, Result<(BackupFile, Freshness), ApiError>> {
        Box::pin(async move { Err(ApiError::NotManager) })
    }
    /// Returns the size and encrypted content of one of this manager's backups, if it exists.
    fn read_backup(&self, _name: BackupName) -> BoxFuture<'_, Result<Option<(u64, FileStream)>, ApiError>> {
        Box::pin(async move { Err(ApiError::NotManager) })
    }
    /// Decrypts and verifies a backup. Available on every node, also outside a cluster.
    fn open_backup(&self, _file: FileStream, _key: BackupKey) -> BoxFuture<'_, Result<Backup, ApiError>> {
        Box::pin(async move { Err(ApiError::NotManager) })
    }
    /// Makes this node the only manager of the cluster in `backup`. The node must be one of its
    /// workers or in no cluster. On return, the cluster accepts writes.
    fn restore(
        &self,
        _backup: Backup,
        _advertise: Option<String>,
    ) -> BoxFuture<'_, Result<NodeId, ApiError>> {
        Box::pin(async move { Err(ApiError::AlreadyMember) })
    }
    /// Makes this node leave its working cluster for the restored one that is calling it.
    fn follow_restore(&self) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move { Err(ApiError::NotInCluster) })
    }
    /// Returns the repository at a destination. Available on every node, also outside a cluster.
    fn open_repository(
        &self,
        _destination: &Destination,
        _key: &BackupKey,
    ) -> Result<Box<dyn Repository>, ApiError> {
        Err(ApiError::NotManager)
    }
    /// Creates the repository at a destination, and checks that all ready managers can use it.
    fn check_destination(
        &self,
        _destination: Destination,
        _key: BackupKey,
    ) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move { Err(ApiError::NotManager) })
    }
    /// Restores one file or directory, and counts the bytes that have arrived.
    fn restore_path<'a>(
        &'a self,
        _restore: &'a PathRestore,
        _bytes: &'a Arc<AtomicU64>,
    ) -> BoxFuture<'a, Result<PathOutcome, ApiError>> {
        Box::pin(async move { Err(ApiError::NotManager) })
    }
    /// Does the leader's part of a restore up to its takeover, for a cluster that cannot store restores
    /// yet. Counts the bytes that have arrived.
    fn download_restore<'a>(
        &'a self,
        _restore: &'a Restore,
        _bytes: &'a Arc<AtomicU64>,
    ) -> BoxFuture<'a, Result<Option<Swap>, ApiError>> {
        Box::pin(async move { Err(ApiError::NotManager) })
    }
    /// Runs a command on a temporary copy of a backup, and returns its exit code. `output` gets the parts of
    /// [`OutputStream`](shoal_state::storage::OutputStream).
    fn run_on_backup<'a>(
        &'a self,
        _run: BackupRun,
        _bytes: &'a Arc<AtomicU64>,
        _output: &'a mut dyn DataWriter,
    ) -> BoxFuture<'a, Result<i64, ApiError>> {
        Box::pin(async move { Err(ApiError::NotManager) })
    }
    /// Has a node check that it can take over volumes and run their tasks.
    fn preflight(&self, _plan: PreflightPlan) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move { Err(ApiError::NotManager) })
    }
    /// Returns why nodes have not reported to a restored cluster. Only the leader knows this.
    fn recovery_problems(&self) -> BTreeMap<NodeId, String> {
        BTreeMap::new()
    }
}

/// Diagnostics, statistics and metrics.
pub trait MonitoringApi: Send + Sync {
    /// Runs the checks of `shoal doctor` on this node. Unless `is_local` is set, a manager also
    /// runs them on all other nodes, and checks the public names again. Needs no leader.
    fn diagnose(&self, _is_local: bool) -> BoxFuture<'_, Vec<NodeReport>> {
        Box::pin(async move { Vec::new() })
    }
    /// Returns this node's routing mesh ports and their traffic statistics.
    fn mesh(&self) -> MeshStats;
    /// Returns this manager's cache of the latest metrics from all nodes.
    fn node_metrics(&self) -> MetricsCache;
    /// Fetches the external autoscaling metric of each service from its URL. URLs that return no
    /// number within 2 s are omitted.
    fn external_metrics(&self, urls: Vec<(ServiceId, String)>) -> BoxFuture<'_, BTreeMap<ServiceId, f64>>;
    /// Returns up to a month of metrics history for a service, node or task. The history is read
    /// from the node that stores it, which may be another node.
    fn history(&self, plot: Plot) -> BoxFuture<'_, Result<Vec<Point>, ApiError>>;
    /// Sends a test message from this manager to a target, which need not be stored. A failed
    /// delivery is [`ApiError::Invalid`], with its cause.
    fn test_target(&self, _target: Arc<Target>) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move { Err(ApiError::NotManager) })
    }
    /// Asks `nodes` for the connections of their tasks, or for the paths of their requests. The reports are
    /// untrusted.
    fn traffic(&self, _nodes: Vec<NodeId>, _query: TrafficQuery) -> BoxFuture<'_, Vec<NodeTraffic>> {
        Box::pin(async move { Vec::new() })
    }
    /// Searches the logs that the nodes have retained. A node that is not a manager has no results.
    fn search_logs(&self, _query: LogQuery) -> LogResults {
        Box::pin(futures_util::stream::empty())
    }
}
