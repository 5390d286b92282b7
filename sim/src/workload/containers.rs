//! Clients of the cluster endpoint. The clients create cluster containers through any manager. Like
//! the API, they start, stop and remove each container directly on its engine.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_actors::api::{ApiError, ContainerApi as _, CreateError, NodeApi as _};
use shoal_actors::node::Node;
use shoal_model::{ClusterContainer, ContainerId, ContainerState, NodeId};
use shoal_state::store::{ApplyError, Command, ContainerChange};
use tokio::time::timeout;

use crate::engine::copies::create_request;
use crate::engine::new_container::NewContainer;
use crate::hooks::clock;
use crate::report::event::EventKind;
use crate::workload::client::{host_of, pick};
use crate::workload::clients::{Workload, any_manager};

/// Timeout for requests, so that a call to a node that has since died does not hang.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// The `pick` of the `Action::CreateNetwork` that creates the network that containers join.
pub(super) const NETWORK_PICK: u64 = 4;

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
        CreateError::NodeFailed { may_exist, .. } => !may_exist,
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
