//! Lists and descriptions of an engine's containers on the node endpoint. They show the cluster's
//! networks instead of the engine's, and mounts and images as the client has requested them.

use std::sync::Arc;

use axum::body::Body;
use hyper::header::CONTENT_LENGTH;
use hyper::{Request, Response, StatusCode};
use serde_json::Value;
use serde_json::value::RawValue;
use shoal_model::labels::CONTAINER_IMAGE;

use super::socket_mounts;
use crate::context::Context;
use crate::engine::identities::{Identities, engine_networks, labels_of, may_have_instance};
use crate::engine::proxy::{self, EngineOf};
use crate::engine::remote;
use crate::http::body::{self, Buffered, ENGINE_BYTES_MAX, HttpResponse};
use crate::http::error::HttpError;
use crate::http::query::{Filters, Query};

/// Maximum size of the local engine's list, enough for about 20,000 containers.
const LIST_BYTES_MAX: usize = 64 << 20;
/// Maximum number of JSON values in one container.
const VALUES_MAX: usize = 200_000;

/// Translates the containers in one response.
struct View<'a> {
    context: &'a Context,
    /// The engine's networks. `None` until they are needed.
    networks: Option<Vec<Value>>,
}

impl View<'_> {
    /// Returns `None` if the client should get `json` as it is.
    async fn translate(&mut self, json: &[u8]) -> Option<String> {
        let mut container: Value = remote::parse(json, VALUES_MAX).ok()?;
        let mut is_changed = socket_mounts::restore(self.context, &mut container);
        is_changed |= restore_image(&mut container);
        if may_have_instance(&container) {
            if self.networks.is_none() {
                self.networks = Some(engine_networks(self.context).await);
            }
            let state = self.context.api.state().ok();
            let identities = Identities { state: state.as_ref(), networks: self.networks.as_deref()? };
            let is_task = labels_of(&container).get(shoal_runtime_docker::TASK_NAME_LABEL).is_some();
            is_changed |= identities.translate_container(&mut container, is_task);
        }
        is_changed.then(|| container.to_string())
    }
}

/// Shows a task's image by its name, even if the node has received it without a tag. Returns whether
/// the container has changed.
fn restore_image(container: &mut Value) -> bool {
    let labels = labels_of(container);
    let is_task = labels.get(shoal_runtime_docker::TASK_NAME_LABEL).is_some();
    let name = labels[CONTAINER_IMAGE.key].as_str().filter(|_| is_task).map(Value::from);
    // In a description, `Image` is the ID.
    let field = if container.get("Config").is_some() { "/Config/Image" } else { "/Image" };
    let Some((field, name)) = container.pointer_mut(field).zip(name) else { return false };
    *field = name;
    true
}

/// Replaces the body of an engine's response.
pub(super) fn with_body(mut head: hyper::http::response::Parts, content: Body) -> HttpResponse {
    head.headers.remove(CONTENT_LENGTH);
    head.headers.remove(hyper::header::TRANSFER_ENCODING);
    Buffered::mark(Response::from_parts(head, content))
}

/// Translates an engine's response to `GET /containers/{id}/json`.
pub(super) async fn describe(
    context: &Context,
    engine: EngineOf,
    response: HttpResponse,
) -> Result<HttpResponse, HttpError> {
    if response.status() != StatusCode::OK {
        return Ok(response);
    }
    let (head, content) = response.into_parts();
    let bytes = body::collect(content, ENGINE_BYTES_MAX).await?;
    let mut view = View { context, networks: (engine != EngineOf::ThisNode).then(Vec::new) };
    let translated = view.translate(&bytes).await;
    Ok(with_body(head, body::full(translated.map_or(bytes, |json| (json + "\n").into()))))
}

/// `GET /containers/json`
pub(crate) async fn list(
    context: &Arc<Context>,
    mut request: Request<Body>,
) -> Result<HttpResponse, HttpError> {
    let mut view = View { context, networks: None };
    // Leave it to the engine to reject a malformed query.
    let query = Query::parse(request.uri().query()).unwrap_or_default();
    let mut filters = Filters::parse(query.get("filters")).unwrap_or_default();
    if filters.has("network") {
        let networks = engine_networks(context).await;
        let state = context.api.state().ok();
        let identities = Identities { state: state.as_ref(), networks: &networks };
        let names = filters.values("network").flat_map(|it| identities.instance_names(it)).collect();
        filters.add("network", names);
        *request.uri_mut() = proxy::with_filters(request.uri(), &filters.encode_without(&[]))?;
        view.networks = Some(networks);
    }
    let response = proxy::forward(context, request).await?;
    if response.status() != StatusCode::OK {
        return Ok(response);
    }
    let (head, content) = response.into_parts();
    let bytes = body::collect(content, LIST_BYTES_MAX).await?;
    // The entries are parsed one at a time, because they take far more memory once parsed.
    let Ok(entries) = serde_json::from_slice::<Vec<&RawValue>>(&bytes) else {
        return Ok(with_body(head, body::full(bytes.clone())));
    };
    let mut list = String::from("[");
    for entry in entries {
        if list.len() > 1 {
            list.push(',');
        }
        let translated = view.translate(entry.get().as_bytes()).await;
        list.push_str(translated.as_deref().unwrap_or_else(|| entry.get()));
    }
    Ok(with_body(head, body::full(list + "]\n")))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn task_shows_the_name_of_a_received_image() {
        let labels = json!({shoal_runtime_docker::TASK_NAME_LABEL: "web.1.a", CONTAINER_IMAGE.key: "app:1"});
        let mut entry = json!({"Image": "sha256:ff", "Labels": labels});
        let mut description = json!({"Image": "sha256:ff", "Config": entry});
        assert!(restore_image(&mut entry) && restore_image(&mut description));
        assert_eq!(entry["Image"], "app:1");
        assert_eq!(description, json!({"Image": "sha256:ff", "Config": entry}));
        assert!(!restore_image(&mut json!({"Image": "sha256:ff", "Labels": null})));
    }
}
