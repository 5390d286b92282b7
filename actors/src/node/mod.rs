//! A node: everything that runs on one host, from the network endpoint to the actors, whether or
//! not it is in a cluster.
//!
//! This module has only the lifecycle and the wiring. A [`Node`] has a `Member` while it is in a
//! cluster, and a member has a `ManagerRole` while it has that role. `member_wiring` and
//! `manager_wiring` construct their components, which are defined in the crate's other modules.
//! `api`, `discovery`, `router` and `prometheus` pass requests on to these components.

mod actor_thread;
mod address;
mod api;
mod config;
mod discovery;
mod duplicate;
mod fence;
mod init;
mod join;
mod leave;
mod lifecycle_loop;
mod locked_start;
mod manager;
mod manager_wiring;
mod member;
mod member_wiring;
mod prometheus;
mod promotion;
mod relocation;
mod restore;
mod resume;
mod router;
mod start;
mod state;
#[cfg(test)]
mod tests;
mod transition;

pub use address::{PORT_DEFAULT, choose as choose_address, resolve as resolve_address};
pub use config::{ControllerFactory, MembershipFactory, MetricsConfig, MetricsSource, NodeConfig, Storage};

pub use crate::doctor::{HostInspector, InspectHost};
pub use crate::socket_mounts::ApiSockets;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};

use actix::Addr;
use parking_lot::Mutex;
use rand::Rng;
use rand_chacha::ChaCha12Rng;
use shoal_agent::problems::StateFindings;
use shoal_model::time_scale::TimeScale;
use shoal_model::{NodeDescription, NodeId};
use shoal_net::dns::DnsStats;
use shoal_net::gossip::{Membership, View};
use shoal_net::limits::RateLimiter;
use shoal_net::mesh::MeshStats;
use shoal_net::overlay::OverlayStats;
use shoal_net::runtime::task_scope::Scope;
use shoal_net::{Endpoint, Identity};
use shoal_raft::{RaftActor, RaftHandle};
use tokio::sync::watch;
use tokio::time::Instant;

use self::actor_thread::ActorThread;
use self::manager::{Manager, ManagerRole};
use self::state::{Components, DataPlane, LifecycleInputs, LockedStart, Resumption, Runtime};
use crate::api::{ApiError, LocalState};
use crate::backup::Backups;
use crate::clock::Clock;
use crate::discovery::{AgentInfo, ProbeCheck};
use crate::dispatcher::AgentHandle;
use crate::engine::EngineConnector;
use crate::error::{internal, propose_error};
use crate::files::Files;
use crate::identity::{Renewal, StoredMember};
use crate::leader::certificates::Acme;
use crate::leader::image_updates::LookUpImage;
use crate::logs::LogStore;
use crate::mesh::MeshFactory;
use crate::metrics::definitions::ActorMetrics;
use crate::peer_addresses::PeerAddresses;
use crate::repository::OpenRepository;
use crate::role::RoleSlot;
use crate::task_runner::{Limits, TaskRunnerHandle};

/// Handle to a running node. Cheap to clone.
#[derive(Clone)]
pub struct Node(Arc<NodeParts>);

struct NodeParts {
    data: Files,
    /// The configured listen address.
    listen_at_start: SocketAddr,
    /// The current listen address, which init or join may have changed.
    listen: Mutex<SocketAddr>,
    advertise: Option<String>,
    hostname: String,
    labels: BTreeMap<String, String>,
    controller: ControllerFactory,
    clock: Clock,
    storage: Storage,
    backups: Arc<Backups>,
    limits: Limits,
    membership: Option<MembershipFactory>,
    mesh: Option<MeshFactory>,
    engine: Option<Arc<dyn EngineConnector>>,
    api_sockets: Option<ApiSockets>,
    probe: Option<ProbeCheck>,
    inspect_host: Option<InspectHost>,
    acme: Option<Arc<dyn Acme>>,
    look_up_image: Option<LookUpImage>,
    open_repository: Option<OpenRepository>,
    logs: Option<Arc<LogStore>>,
    measures: Option<MetricsConfig>,
    time_scale: TimeScale,
    actor_thread: ActorThread,
    consensus: Addr<RaftActor>,
    scope: Scope,
    endpoint: Endpoint,
    routed_member: Arc<RoutedMember>,
    metrics: Arc<ActorMetrics>,
    rng: Mutex<ChaCha12Rng>,
    /// Set when the node is stopping, which cancels long waits.
    stopping: watch::Sender<bool>,
    /// Held while the node's membership changes.
    lifecycle: Arc<tokio::sync::Mutex<()>>,
    status: Mutex<(LocalState, String)>,
    resumption: Resumption,
    /// Whether this process has followed a leader or has been one.
    has_known_leader: Arc<AtomicBool>,
    /// Set while the node waits for the unlock key.
    locked_start: Mutex<Option<LockedStart>>,
    unlock_attempts: Mutex<RateLimiter<()>>,
    member: Mutex<Option<Arc<Member>>>,
    agent_info: watch::Sender<AgentInfo>,
}

impl Node {
    #[must_use]
    pub fn metrics(&self) -> Arc<ActorMetrics> {
        self.0.metrics.clone()
    }

    #[must_use]
    pub fn endpoint(&self) -> &Endpoint {
        &self.0.endpoint
    }

    /// Returns the Raft handle if this node is a manager.
    #[must_use]
    pub fn raft(&self) -> Option<RaftHandle> {
        self.manager().map(|m| m.raft.clone())
    }

    /// Returns the results of the latest checks of the cluster state if this node is a manager.
    #[must_use]
    pub fn state_findings(&self) -> Option<StateFindings> {
        self.manager().map(|manager| manager.state_check.findings())
    }

    /// Returns the task runner if this node is in a cluster.
    #[must_use]
    pub fn task_runner(&self) -> Option<TaskRunnerHandle> {
        self.member().map(|m| m.runtime.runner.clone())
    }

    /// Returns routing mesh statistics if this node is in a cluster and has a mesh.
    #[must_use]
    pub fn mesh_stats(&self) -> Option<MeshStats> {
        self.member()?.data_plane.mesh.as_ref().map(|mesh| mesh.stats())
    }

    /// Returns overlay network statistics if this node is in a cluster and has a mesh.
    #[must_use]
    pub fn overlay_stats(&self) -> Option<OverlayStats> {
        self.member()?.data_plane.mesh.as_ref().map(|mesh| mesh.overlay())
    }

    /// Returns whether this node is watching the connections of its tasks.
    pub(super) fn is_watching_connections(&self) -> bool {
        self.member()
            .is_some_and(|member| member.data_plane.mesh.as_ref().is_some_and(|it| it.is_watching_flows()))
    }

    /// Returns DNS server statistics if this node is in a cluster and has a mesh.
    #[must_use]
    pub fn dns_stats(&self) -> Option<DnsStats> {
        self.member()?.data_plane.mesh.as_ref().map(|mesh| mesh.names())
    }

    /// Returns the gossip membership view, which is empty outside a cluster.
    #[must_use]
    pub fn gossip(&self) -> View {
        self.member().map_or_else(|| View::from([]), |m| m.membership.view())
    }

    fn set_status(&self, state: LocalState, error: &str) {
        *self.0.status.lock() = (state, error.to_owned());
    }

    fn member(&self) -> Option<Arc<Member>> {
        self.0.member.lock().clone()
    }

    fn take_member(&self) -> Option<Arc<Member>> {
        self.0.routed_member.set(None);
        self.0.member.lock().take()
    }

    fn manager(&self) -> Option<Arc<Manager>> {
        self.member().and_then(|m| m.manager())
    }

    fn require_member(&self) -> Result<Arc<Member>, ApiError> {
        let is_locked = self.0.status.lock().0 == LocalState::Locked;
        self.member().ok_or(if is_locked { ApiError::Locked } else { ApiError::NotInCluster })
    }

    fn require_manager(&self) -> Result<Arc<Manager>, ApiError> {
        let member = self.require_member()?;
        member.manager().ok_or(ApiError::NotManager)
    }

    fn random<T>(&self, make: impl FnOnce(&mut dyn Rng) -> T) -> T {
        make(&mut *self.0.rng.lock())
    }

    /// Resolves when the node starts stopping.
    async fn wait_for_stop(&self) {
        let _ = self.0.stopping.subscribe().wait_for(|stopping| *stopping).await;
    }

    /// Runs a wait that holds the lifecycle lock, which the node needs in order to stop.
    ///
    /// # Errors
    /// Drops `wait` and returns an error once the node is stopping.
    async fn unless_stopping<T>(&self, wait: impl Future<Output = T>) -> Result<T, ApiError> {
        tokio::select! {
            biased;
            () = self.wait_for_stop() => Err(ApiError::Internal("the node is stopping".into())),
            done = wait => Ok(done),
        }
    }

    /// Spawns a role or membership change as a separate task. The change may abort the calling
    /// task, and would be cut short if it ran inside that task.
    fn spawn_on_actor_thread(&self, work: impl Future<Output = ()> + Send + 'static) {
        if !self.0.actor_thread.spawn(work) {
            tracing::error!("too many pending membership changes on this node");
        }
    }
}

/// A node's membership in a cluster, and the owner of everything that runs during it.
struct Member {
    node: Node,
    /// See [`shoal_wire::v1::Instance`].
    instance: u64,
    started_at: Instant,
    addr: SocketAddr,
    stored: Arc<StoredMember>,
    renewal: Arc<Renewal>,
    addresses: PeerAddresses,
    membership: Arc<dyn Membership>,
    agent: AgentHandle,
    data_plane: DataPlane,
    runtime: Runtime,
    components: Components,
    /// Passes the volumes that users have removed to the session.
    removed_volumes: tokio::sync::mpsc::Sender<(String, shoal_model::FoundCopy)>,
    fence: Mutex<crate::backup::fence::Fence>,
    role: RoleSlot<ManagerRole>,
    /// Inputs of the lifecycle loop, such as the desired role.
    lifecycle_inputs: Arc<LifecycleInputs>,
    stop: watch::Sender<bool>,
    scope: Scope,
}

impl Member {
    fn identity(&self) -> Identity {
        self.stored.identity()
    }

    fn node_id(&self) -> NodeId {
        self.identity().node_id
    }

    fn addr(&self) -> SocketAddr {
        self.addr
    }

    fn description(&self) -> NodeDescription {
        self.runtime.description.borrow().clone()
    }

    /// Returns whether the managers use a CA that this node does not trust.
    fn is_outdated(&self) -> bool {
        self.agent.status.borrow().is_outdated
    }

    fn manager(&self) -> Option<Arc<Manager>> {
        self.role.with(|role| Arc::clone(&role.manager))
    }

    /// Ends the manager role for all other code. Dropping the result stops its components.
    fn take_role(&self) -> Option<ManagerRole> {
        self.publish_role(false);
        self.role.replace(None)
    }

    fn set_role(&self, role: ManagerRole) {
        self.publish_role(true);
        self.role.replace(Some(role));
    }

    fn publish_role(&self, is_manager: bool) {
        self.node.0.agent_info.send_modify(|info| info.is_manager = is_manager);
    }

    /// Returns whether the member is stopping or has stopped.
    fn is_stopped(&self) -> bool {
        *self.stop.borrow()
    }

    /// Returns a receiver that changes to `true` when the member stops.
    fn stopped(&self) -> watch::Receiver<bool> {
        self.stop.subscribe()
    }
}

/// The member that handles incoming messages. The reference is weak to avoid a reference cycle: the
/// member owns the endpoint, the endpoint owns the router, and the router owns this value.
#[derive(Default)]
struct RoutedMember(Mutex<Weak<Member>>);

impl RoutedMember {
    fn set(&self, member: Option<&Arc<Member>>) {
        *self.0.lock() = member.map_or_else(Weak::new, Arc::downgrade);
    }

    fn get(&self) -> Option<Arc<Member>> {
        self.0.lock().upgrade()
    }
}
