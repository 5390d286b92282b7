//! Clients of the cluster endpoint. The clients create cluster containers through any manager. Like
//! the API, they start, stop and remove each container directly on its engine.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};
use shoal_actors::api::{ApiError, ContainerApi as _, CreateError, NodeApi as _};
use shoal_actors::node::Node;
use shoal_core::model::{
    ClusterContainer, ClusterContainerSpec, ContainerId, ContainerState, NodeId, PortConfig, PortMode,
    Resources,
};
use shoal_core::store::{ApplyError, Command, ContainerChange};
use tokio::time::timeout;

use crate::engine::copies::create_request;
use crate::report::event::EventKind;
use crate::runner::host::clock;
use crate::workload::client::{host_of, pick};
use crate::workload::clients::{Workload, any_manager};

/// Timeout for requests, so that a call to a node that has since died does not hang.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// Number of container names for which clients compete.
const NAMES: u64 = 12;
/// The fixed host ports for which clients compete. No service uses them.
const FIXED_PORTS: std::ops::Range<u16> = 9_000..9_002;
/// Number of volume names.
const VOLUMES: u64 = 2;
/// The attachable network that some containers join.
const NETWORK: &str = "n0";
/// The `pick` of the `Action::CreateNetwork` that creates [`NETWORK`].
pub(super) const NETWORK_PICK: u64 = 4;

/// The options of a `docker create` or `docker run`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NewContainer {
    /// Determines the container's ID.
    pub seed: u64,
    pub name: String,
    /// The published port. With 0, the cluster allocates a port.
    pub port: Option<u16>,
    /// Memory limit in GiB. Each host has 16 GiB.
    pub memory_gib: u64,
    /// The name of a local volume.
    pub volume: Option<String>,
    pub joins_network: bool,
    pub reschedules: bool,
    pub starts: bool,
    /// Time in milliseconds after which the client disconnects.
    pub disconnects_ms: Option<u64>,
}

impl NewContainer {
    pub(super) fn random(rng: &mut ChaCha8Rng) -> Self {
        Self {
            seed: rng.random(),
            name: format!("box{}", rng.random_range(0..NAMES)),
            port: [None, Some(0), Some(rng.random_range(FIXED_PORTS))][rng.random_range(0..3)],
            memory_gib: [0, 0, 6, 9][rng.random_range(0..4)],
            volume: rng.random_bool(0.2).then(|| format!("box-data{}", rng.random_range(0..VOLUMES))),
            joins_network: rng.random_bool(0.4),
            reschedules: rng.random_bool(0.5),
            starts: rng.random_bool(0.7),
            disconnects_ms: rng.random_bool(0.2).then(|| rng.random_range(0..80)),
        }
    }

    fn network(&self) -> &'static str {
        if self.joins_network { NETWORK } else { "" }
    }

    /// Returns the pending record that the API would build.
    pub(crate) fn record(&self) -> ClusterContainer {
        let port = |published_port| PortConfig {
            target_port: 80,
            published_port,
            mode: if published_port == 0 { PortMode::Ingress } else { PortMode::Host },
            ..PortConfig::default()
        };
        let spec = ClusterContainerSpec {
            image: "image:1".into(),
            resources: Resources { memory_bytes: self.memory_gib << 30, ..Resources::default() },
            volumes: self.volume.iter().cloned().collect(),
            has_writable_mount: self.volume.is_some(),
            reschedule_request: self.reschedules.then(|| create_request(self.network())),
            ..ClusterContainerSpec::default()
        };
        ClusterContainer {
            id: ContainerId::random(&mut ChaCha8Rng::seed_from_u64(self.seed)),
            name: self.name.clone(),
            spec: Arc::new(spec),
            ports: self.port.map(port).into_iter().collect(),
            ..ClusterContainer::default()
        }
    }
}

/// A client's action on an existing container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ContainerAction {
    Start,
    Stop,
    Remove,
    /// Removes the container on its engine only, as `--rm` does. The node must then report the
    /// removal.
    RemoveOnEngine,
}

/// The expected state of a requested container, based on the responses to the clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Promise {
    /// The container was created on this node, and no client has removed it.
    Exists { node: NodeId, is_movable: bool },
    /// The request has definitely failed.
    Absent,
    /// The request has no definite result, or a client has removed one of the container's copies.
    Unknown,
}

pub type Promises = BTreeMap<ContainerId, Promise>;

fn is_definite(error: &CreateError) -> bool {
    use ApplyError::{ContainerNameTaken, ContainerPortTaken};
    match error {
        CreateError::Unplaceable(_) | CreateError::Engine { .. } => true,
        CreateError::Api(error) => {
            matches!(error, ApiError::Rejected(ContainerNameTaken { .. } | ContainerPortTaken { .. }))
        }
    }
}

impl Workload {
    pub(super) async fn create_container(&self, manager_pick: u64, new: &NewContainer) {
        let Some(manager) = any_manager(&self.nodes, manager_pick) else { return };
        let record = new.record();
        let id = record.id;
        self.promises.borrow_mut().insert(id, Promise::Unknown);
        let usual = self.options.time_scale.of(CALL_TIMEOUT);
        let patience = new.disconnects_ms.map_or(usual, Duration::from_millis);
        let creating = manager.create_container(record, Vec::new(), create_request(new.network()));
        let (promise, answer) = match timeout(patience, creating).await {
            Ok(Ok(created)) => {
                let container = created.container;
                if new.starts {
                    self.act_on_engine(&container, ContainerAction::Start);
                }
                let is_movable = new.reschedules && new.volume.is_none();
                (Promise::Exists { node: container.node.unwrap_or_default(), is_movable }, "done".to_owned())
            }
            Ok(Err(error)) if is_definite(&error) => (Promise::Absent, format!("refused: {error}")),
            Ok(Err(error)) => (Promise::Unknown, format!("unknown: {error}")),
            Err(_) => (Promise::Unknown, "unknown".to_owned()),
        };
        // Another client may have removed the container before the creating client got its
        // response.
        if !self.removed_containers.borrow().contains(&id) {
            self.promises.borrow_mut().insert(id, promise);
        }
        let text = format!("create container {} ({id})", new.name);
        self.trace.event(EventKind::Operation { host: host_of(&manager), text, answer });
    }

    pub(super) async fn change_container(&self, manager_pick: u64, number: u64, action: ContainerAction) {
        let Some(manager) = any_manager(&self.nodes, manager_pick) else { return };
        let Ok(state) = manager.state() else { return };
        let existing: Vec<_> = state.containers().filter(|container| container.state.exists()).collect();
        let Some(container) = pick(&existing, number) else { return };
        if self.act_on_engine(container, action) {
            let _ = timeout(self.options.time_scale.of(CALL_TIMEOUT), follow_up(&manager, container, action))
                .await;
        }
    }

    /// Returns whether the container's engine has performed the action.
    fn act_on_engine(&self, container: &ClusterContainer, action: ContainerAction) -> bool {
        let id = &container.engine_id;
        let mut engines = self.engines.iter().filter(|engine| !engine.is_unavailable());
        let Some(engine) = engines.find(|engine| engine.standalone.contains(id)) else { return false };
        match action {
            ContainerAction::Start => engine.standalone.set_state(id, ContainerState::Running),
            ContainerAction::Stop => engine.standalone.set_state(id, ContainerState::Exited),
            ContainerAction::Remove | ContainerAction::RemoveOnEngine => {
                self.removed_containers.borrow_mut().insert(container.id);
                self.promises.borrow_mut().insert(container.id, Promise::Unknown);
                engine.standalone.remove(id);
            }
        }
        engine.note(format!("{action:?} container {} ({})", container.name, container.id));
        true
    }
}

/// Updates the container's record in the cluster state after an engine has performed `action`. If
/// the update fails, the container's node reports the change later.
async fn follow_up(manager: &Node, container: &ClusterContainer, action: ContainerAction) {
    match (action, container.node) {
        (ContainerAction::Remove, _) => {
            let writes = vec![ContainerChange::Remove.to(container)];
            let _ = manager.propose(Command { at: clock()(), writes, ..Command::default() }).await;
        }
        (ContainerAction::Stop, Some(node)) => drop(manager.sync_containers(node).await),
        _ => {}
    }
}
