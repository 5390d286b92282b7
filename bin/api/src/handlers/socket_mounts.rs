//! Gives a standalone container this node's API in place of the engine's socket, as a task gets.
//!
//! Inspecting the container shows the source that the client sent, because tools such as Ansible
//! replace a container whose mounts differ from their configuration.

use std::collections::BTreeMap;

use serde_json::Value;
use shoal_model::labels::{CONTAINER_SOCKET_SOURCE, ENGINE_SOCKETS, read_only_socket_warning};
use shoal_runtime_docker::json::replace_bind_sources;

use crate::context::Context;
use crate::engine::identities::labels_of;
use crate::http::error::HttpError;

/// Replaces the sockets in a folded create request. Returns the new request and a warning, or `None`
/// if the request needs no change.
pub(super) async fn replace(
    context: &Context,
    request: &Value,
) -> Result<Option<(Value, Option<String>)>, HttpError> {
    let has_mounts = ["Binds", "Mounts"].into_iter().any(|field| request["HostConfig"][field].is_array());
    let Some(sockets) = context.api.api_sockets().filter(|_| has_mounts) else { return Ok(None) };
    let mut request = request.clone();
    // A source can be on a network file system that hangs.
    let replaced = tokio::task::spawn_blocking(move || {
        // Leave it to the engine to reject malformed labels.
        let labels: Option<BTreeMap<String, Option<String>>> =
            serde_json::from_value(request["Labels"].take()).ok()?;
        let mut labels: BTreeMap<String, String> =
            labels.into_iter().flatten().map(|(key, value)| (key, value.unwrap_or_default())).collect();
        let (mut original, mut warning) = (None, None);
        replace_bind_sources(request["HostConfig"].as_object_mut()?, |source, is_read_only| {
            let socket = sockets.for_standalone_container(&labels, source, is_read_only)?;
            original = Some(source.to_owned());
            if is_read_only {
                warning = read_only_socket_warning(source);
            }
            Some(socket)
        });
        labels.insert(CONTAINER_SOCKET_SOURCE.key.to_owned(), original?);
        request["Labels"] = labels.into_iter().collect();
        Some((request, warning))
    });
    replaced.await.map_err(|error| HttpError::internal(format!("failed to check the mounts: {error}")))
}

/// Undoes [`replace`] in a container's description or list entry. Returns whether it has changed.
pub(super) fn restore(context: &Context, container: &mut Value) -> bool {
    // An image can set the label, and must not make a tool mount another path in a replacement.
    let label = &labels_of(container)[CONTAINER_SOCKET_SOURCE.key];
    let Some(original) = ENGINE_SOCKETS.into_iter().find(|path| label.as_str() == Some(*path)) else {
        return false;
    };
    let Some(sockets) = context.api.api_sockets() else { return false };
    let original = |source: &str, is_read_only: bool| {
        sockets.is_replacement(source, is_read_only).then(|| original.to_owned())
    };
    if let Some(Value::Object(config)) = container.get_mut("HostConfig") {
        replace_bind_sources(config, original);
    }
    for mount in container.get_mut("Mounts").and_then(Value::as_array_mut).into_iter().flatten() {
        if let Some(source) = mount["Source"].as_str().and_then(|it| original(it, mount["RW"] == false)) {
            mount["Source"] = source.into();
        }
    }
    for pointer in ["/Labels", "/Config/Labels"] {
        if let Some(Value::Object(labels)) = container.pointer_mut(pointer) {
            labels.remove(CONTAINER_SOCKET_SOURCE.key);
        }
    }
    true
}
