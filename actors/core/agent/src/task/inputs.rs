//! Data that a node requests from the managers before creating a container: secrets, configs,
//! service labels and registry credentials.
//!
//! A node can request data only for its own tasks, and only what their specs grant.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use shoal_model::{ContentId, NodeId, RegistryAuth, Secret, TaskId};
use shoal_state::store::State;

/// A request for task data. The requesting node is identified by its certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum InputRequest {
    /// The labels of the task's service.
    ServiceLabels(TaskId),
    /// A secret or a config that the task is granted.
    Content(TaskId, ContentId),
    /// The registry credentials of the task, which the node does not store on disk.
    RegistryAuth(TaskId),
}

/// The response to an `InputRequest`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Input {
    ServiceLabels(BTreeMap<String, String>),
    Content {
        /// Whether the data must be expanded as a template.
        is_template: bool,
        data: Secret,
    },
    RegistryAuth(Option<RegistryAuth>),
}

/// The reason an input request is denied.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InputError {
    #[error("task {0} is not assigned to this node")]
    NotAssigned(TaskId),
    #[error("task {0} has no access to the requested resource")]
    NotGranted(TaskId),
    #[error("{0} was removed: create it again, or remove it from the service")]
    Gone(String),
}

/// Handles a node's request for task data.
///
/// # Errors
/// Returns an error if the task is not active on the node, or if the secret or config is not
/// granted to it or was removed.
pub fn input(state: &State, node: NodeId, request: InputRequest) -> Result<Input, InputError> {
    let (InputRequest::ServiceLabels(id) | InputRequest::Content(id, _) | InputRequest::RegistryAuth(id)) =
        request;
    let task = state.task(id).filter(|task| task.node_id == Some(node) && task.occupies_node());
    let task = task.ok_or(InputError::NotAssigned(id))?;
    match request {
        InputRequest::ServiceLabels(_) => {
            let service = state.service(task.service_id);
            let labels = service.map(|service| service.spec.labels.clone());
            Ok(Input::ServiceLabels(labels.unwrap_or_default()))
        }
        InputRequest::RegistryAuth(_) => Ok(Input::RegistryAuth(task.spec.container.registry_auth.clone())),
        InputRequest::Content(_, wanted) => {
            let grants = &task.spec.container.grants;
            let grant = grants.iter().find(|grant| grant.content == wanted);
            let grant = grant.ok_or(InputError::NotGranted(id))?;
            let content = state.content(wanted);
            let content =
                content.ok_or_else(|| InputError::Gone(format!("{} {}", grant.kind, grant.name)))?;
            Ok(Input::Content { is_template: content.spec.is_template, data: content.spec.data.clone() })
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use shoal_model::{
        Content, ContentKind, ContentSpec, Grant, Meta, Node, ServiceId, Slot, Task, TaskSpec, TaskState,
        TaskStatus,
    };
    use shoal_state::store::{Command, Write};

    use super::*;

    #[test]
    fn node_can_fetch_only_secrets_granted_to_its_active_tasks() {
        let (node, other) = (NodeId::from_u128(1), NodeId::from_u128(2));
        let (granted, another) = (ContentId::from_u128(3), ContentId::from_u128(4));
        let content = |id: ContentId, name: &str| {
            let spec = ContentSpec {
                kind: ContentKind::Secret,
                name: name.to_owned(),
                labels: BTreeMap::new(),
                is_template: false,
                data: Secret(b"x".to_vec()),
            };
            Write::ContentCreate(Box::new(Content { meta: Meta::default(), id, spec }))
        };
        let mut spec = TaskSpec::default();
        let (name, target) = ("key".to_owned(), "key".to_owned());
        spec.container.grants = vec![Grant {
            kind: ContentKind::Secret,
            content: granted,
            name,
            target,
            uid: 0,
            gid: 0,
            mode: 0o444,
        }];
        let id = TaskId::from_u128(5);
        let task = Task::new(id, ServiceId::from_u128(6), "web", Slot::Replica(1), Arc::new(spec));
        let status = TaskStatus { state: TaskState::Assigned, ..TaskStatus::default() };
        let task = Task { node_id: Some(node), status, ..task };
        let member = Node { id: node, ..Node::default() };
        let mut state = State::default();
        let mut apply = |writes| {
            let index = state.applied() + 1;
            state.apply(index, 1, Command { writes, ..Command::default() }).unwrap();
            state.clone()
        };
        let create = vec![
            Write::NodeCreate(Box::new(member)),
            content(granted, "key"),
            content(another, "other"),
            Write::TaskCreate(task.into()),
        ];
        let now = apply(create);
        let request = |state: &State, node, content| input(state, node, InputRequest::Content(id, content));
        let given = Input::Content { is_template: false, data: Secret(b"x".to_vec()) };
        assert_eq!(request(&now, node, granted), Ok(given));
        assert_eq!(request(&now, node, another), Err(InputError::NotGranted(id)));
        assert_eq!(request(&now, other, granted), Err(InputError::NotAssigned(id)));
        let labels = input(&now, node, InputRequest::ServiceLabels(id));
        assert_eq!(labels, Ok(Input::ServiceLabels(BTreeMap::new())));
        let now = apply(vec![Write::ContentRemove(granted)]);
        assert!(request(&now, node, granted).unwrap_err().to_string().starts_with("secret key was removed"));
        let ended = TaskStatus { state: TaskState::Complete, ..TaskStatus::default() };
        let now = apply(vec![Write::TaskStatus(id, ended)]);
        assert_eq!(request(&now, node, granted), Err(InputError::NotAssigned(id)));
    }
}
