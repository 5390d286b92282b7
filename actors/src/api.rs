//! What the front doors may ask of a node. The HTTP API is written against this trait alone.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use async_trait::async_trait;
use shoal_core::attach::AttachRequest;
use shoal_core::figures::{Board, Plot, Point};
use shoal_core::model::{
    Attachment, Availability, ClusterId, ClusterSpec, NodeDescription, NodeId, ServiceId, UnlockKey,
};
use shoal_core::store::{ApplyError, Command, Event, State};
use shoal_net::mesh::MeshStats;
use tokio::sync::broadcast;

use crate::engine::EngineConnection;

/// Whether this node is part of a cluster, in Docker's words.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum LocalState {
    #[default]
    Inactive,
    /// Joining, or resuming its membership after a start.
    Pending,
    Active,
    /// A manager whose data folder takes the unlock key first.
    Locked,
    /// Was a member, and cannot be one now (removed, certificate expired): leave, then join again.
    Error,
}

/// What a node knows of itself. While it is no member, ids, address and description are none.
#[derive(Debug, Clone, Default)]
pub struct Local {
    pub state: LocalState,
    /// Why the state is `Error` or `Locked`, or what a start waits for; else empty.
    pub error: String,
    pub node_id: Option<NodeId>,
    pub cluster_id: Option<ClusterId>,
    /// Whether it runs as a manager; it may still wait for its vote.
    pub is_manager: bool,
    /// Address that it advertises.
    pub addr: Option<SocketAddr>,
    /// Managers as last known, with their addresses.
    pub managers: Vec<(NodeId, String)>,
    /// What it last reported of its host and engine.
    pub description: Option<NodeDescription>,
}

/// How a cluster is begun.
#[derive(Debug, Clone)]
pub struct InitOptions {
    /// Where to listen from now on, `host[:port]`; as the node was started if none.
    pub listen: Option<String>,
    /// Address for the others; chosen by the node if none.
    pub advertise: Option<String>,
    pub spec: ClusterSpec,
    /// Whether this node takes tasks.
    pub availability: Availability,
    /// Begin anew from this node's own state after a lost majority.
    pub force_new_cluster: bool,
    /// Turns autolock on, with this key.
    pub unlock_key: Option<UnlockKey>,
}

/// How a cluster is joined.
#[derive(Clone)]
pub struct JoinOptions {
    /// Managers to ask, `host[:port]` each.
    pub remotes: Vec<String>,
    pub token: String,
    /// Where to listen from now on, `host[:port]`; as the node was started if none.
    pub listen: Option<String>,
    /// Address for the others; chosen by the node if none.
    pub advertise: Option<String>,
    /// Whether this node takes tasks.
    pub availability: Availability,
}

/// Whether a read is known to be no older than its request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Freshness {
    /// Confirmed by a majority.
    Fresh,
    /// It may be old, and why.
    Stale(String),
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ApiError {
    #[error(
        "This node is not a swarm manager. Use \"docker swarm init\" or \"docker swarm join\" to connect this node to swarm and try again."
    )]
    NotInCluster,
    #[error(
        "This node is not a swarm manager. Worker nodes can't be used to view or modify cluster state. Please run this command on a manager node or promote the current node to a manager."
    )]
    NotManager,
    #[error(
        "This node is already part of a swarm. Use \"docker swarm leave\" to leave this swarm and join another one."
    )]
    AlreadyMember,
    #[error(
        "Swarm is encrypted and needs to be unlocked before it can be used. Please use \"docker swarm unlock\" to unlock it."
    )]
    Locked,
    #[error("swarm is not locked")]
    NotLocked,
    #[error(
        "swarm could not be unlocked: invalid key provided; a manager that was down while the key was rotated opens with the former one"
    )]
    WrongUnlockKey,
    #[error("too many unlock keys were tried: wait ten seconds")]
    TooManyTries,
    /// Nobody leads: no majority of managers.
    #[error("the cluster has no leader: {0}")]
    NoLeader(String),
    /// The state refused the command.
    #[error(transparent)]
    Refused(#[from] ApplyError),
    #[error("{0}")]
    Invalid(String),
    /// The request conflicts with how things are (quorum would be lost, last manager).
    #[error("{0}")]
    Conflict(String),
    /// This host cannot do it now.
    #[error("{0}")]
    NotReady(String),
    /// This node failed; the request was right.
    #[error("{0}")]
    Internal(String),
}

/// Changes as they are committed.
pub type EventStream = broadcast::Receiver<Arc<[Event]>>;

/// A node, as the front doors see it.
#[async_trait]
pub trait NodeApi: Send + Sync + 'static {
    /// What the node knows of itself.
    fn local(&self) -> Local;
    async fn init(&self, options: InitOptions) -> Result<NodeId, ApiError>;
    async fn join(&self, options: JoinOptions) -> Result<NodeId, ApiError>;
    /// Without `force` a manager refuses.
    async fn leave(&self, force: bool) -> Result<(), ApiError>;
    /// Let a manager that was started locked go on.
    async fn unlock(&self, key: UnlockKey) -> Result<(), ApiError>;
    /// Gives this node new manager addresses. Returns the manager that was found at each.
    async fn set_managers(&self, remotes: Vec<String>) -> Result<Vec<(NodeId, SocketAddr)>, ApiError>;
    /// The state as known here, at once.
    fn state(&self) -> Result<State, ApiError>;
    /// The state, no older than this call, unless that cannot be had soon.
    async fn read(&self) -> Result<(State, Freshness), ApiError>;
    /// Commit a command, through the leader; applied here, too, when it returns its index. Fails within 5 s.
    async fn propose(&self, command: Command) -> Result<u64, ApiError>;
    /// Ask the managers for attachments of this node's standalone containers; workers may, too. When this returns, the
    /// host's networks are ready for those that were granted, and gone with those that ended.
    async fn attach(&self, ask: AttachRequest) -> Result<Vec<Arc<Attachment>>, ApiError>;
    /// Changes from now on. A reader that lags gets an error from the channel, and reads the state anew.
    fn events(&self) -> Result<EventStream, ApiError>;
    /// The container engine of a node, which may be another one: of a manager that is asked.
    async fn engine_of(&self, node: NodeId) -> Result<EngineConnection, ApiError>;
    fn leader(&self) -> Option<NodeId>;
    /// The mesh's ports on this node, and what they did.
    fn mesh(&self) -> MeshStats;
    /// What all nodes measured last, as a manager knows it.
    fn figures(&self) -> Board;
    /// What the addresses answer now by which services are scaled. Those without a number within 2 s are left out.
    async fn outside_numbers(&self, urls: Vec<(ServiceId, String)>) -> BTreeMap<ServiceId, f64>;
    /// What was measured of a service, a node or a task, up to a month ago: from its node's disk, which may be another one's.
    async fn history(&self, plot: Plot) -> Result<Vec<Point>, ApiError>;
    /// Managers that the leader (or this node) reached lately; for `node ls`.
    fn reachable_managers(&self) -> Vec<NodeId>;
}
