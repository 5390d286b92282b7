//! Validates a service's templates by expanding them once with dummy values. An invalid template is
//! thus rejected up front instead of failing each task.

use std::sync::Arc;

use shoal_model::template::{Expansion, NodeAttributes};
use shoal_model::{NodeId, ServiceId, ServiceSpec, Slot, Task, TaskId};

use crate::http::error::HttpError;

/// Rejects a specification with a template that cannot be expanded.
///
/// # Errors
/// Returns 400 with the name of the invalid field.
pub(super) fn check(spec: &ServiceSpec) -> Result<(), HttpError> {
    let container = &spec.task.container;
    if shoal_model::template::templates(container).next().is_none() {
        return Ok(());
    }
    let node =
        NodeAttributes { id: NodeId::default(), hostname: "node", os: "linux", architecture: "x86_64" };
    let slot = if spec.mode.is_global() { Slot::Node(node.id) } else { Slot::Replica(1) };
    let task = Task::new(TaskId::default(), ServiceId::default(), &spec.name, slot, Arc::clone(&spec.task));
    let Err((field, error)) = Expansion::new(&task, &node, &spec.labels).container() else { return Ok(()) };
    let remedy = if error.is_unknown_field() { FIELDS } else { "" };
    Err(HttpError::field(&format!("Spec.TaskTemplate.ContainerSpec.{field}"), format!("{error}{remedy}")))
}

const FIELDS: &str = ": expected .Service.ID, .Service.Name, .Service.Labels, .Node.ID, .Node.Hostname, \
    .Node.Platform.OS, .Node.Platform.Architecture, .Task.ID, .Task.Name or .Task.Slot";
