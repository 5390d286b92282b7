//! Hides confidential values from viewers, and those of engines from deployers too.

use std::borrow::Cow;
use std::sync::Arc;

use axum::body::Body;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::BytesMut;
use futures_util::StreamExt as _;
use hyper::header::CONTENT_LENGTH;
use serde_json::{Value, json};
use shoal_api_types as types;
use shoal_api_types::Map;
use shoal_model::Service;
use shoal_state::auth::{HIDDEN, Permission};
use shoal_state::store::State;

use super::engine_view;
use crate::context::Context;
use crate::convert::changes::Audience;
use crate::convert::redact::{hides_command, labels, service_spec, variable};
use crate::engine::remote;
use crate::http::body::{self, ENGINE_BYTES_MAX, HttpResponse};
use crate::http::error::HttpError;

/// Maximum number of JSON values in an engine's response.
const VALUES_MAX: usize = 200_000;
/// JSON pointer to the health check results in a container's description.
const HEALTH_LOG: &str = "/State/Health/Log";
/// Maximum length of an event, in bytes.
const EVENT_BYTES_MAX: usize = 1 << 20;

/// Returns whether the client may not see confidential values.
pub(crate) fn is_needed(context: &Context) -> bool {
    !context.allows(Permission::Deploy)
}

pub(crate) fn audience(context: &Context) -> Audience {
    if is_needed(context) { Audience::Everyone } else { Audience::Owners }
}

/// Returns a service's labels as the client sees them. Filters must use these, or they would
/// confirm a guessed value.
pub(crate) fn visible_labels<'a>(context: &Context, service: &'a Service) -> Cow<'a, Map> {
    let mut visible = Cow::Borrowed(&service.spec.labels);
    if is_needed(context) {
        labels(visible.to_mut());
    }
    visible
}

pub(crate) fn service(
    context: &Context,
    stored: &Arc<Service>,
    mut service: types::Service,
) -> types::Service {
    if is_needed(context) {
        for spec in [&mut service.spec, &mut service.previous_spec].into_iter().flatten() {
            service_spec(spec, Some(stored));
        }
    }
    service
}

pub(crate) fn content(context: &Context, mut content: types::Content) -> types::Content {
    if let Some(spec) = content.spec.as_mut().filter(|_| is_needed(context)) {
        spec.data = spec.data.as_ref().map(|_| STANDARD.encode(HIDDEN));
    }
    content
}

/// Redacts an engine's response to `GET /SEGMENTS`. A deployer gets only its tenant's objects, but
/// keeps the results of health checks, which it needs for diagnosis.
pub(crate) async fn engine_response(
    context: &Context,
    segments: &[&str],
    response: HttpResponse,
) -> Result<HttpResponse, HttpError> {
    let status = response.status();
    if !status.is_success() {
        return Ok(response);
    }
    let (head, content) = response.into_parts();
    let bytes = body::collect(content, ENGINE_BYTES_MAX).await?;
    let mut value: Value = remote::parse(&bytes, VALUES_MAX)?;
    if context.is_deployer() {
        engine_view::filter(&context.api.state()?, segments, &mut value)?;
    }
    if is_needed(context) && matches!(segments, ["containers", ..]) {
        let state = context.api.state().unwrap_or_default();
        match &mut value {
            Value::Array(containers) => containers.iter_mut().for_each(|it| container_command(&state, it)),
            container => container_command(&state, container),
        }
    }
    let checks = value.pointer(HEALTH_LOG).filter(|_| !is_needed(context)).cloned();
    if matches!(segments, ["containers", _, "json"] | ["volumes", ..]) {
        engine_value(&mut value);
    }
    if let Some((redacted, checks)) = value.pointer_mut(HEALTH_LOG).zip(checks) {
        *redacted = checks;
    }
    let mut response = HttpResponse::from_parts(head, value.to_string().into());
    response.headers_mut().remove(CONTENT_LENGTH);
    Ok(response)
}

/// Hides a one-off command in the summary or the description of its container.
fn container_command(state: &State, container: &mut Value) {
    let labels = &container.get("Config").unwrap_or(container)["Labels"];
    let Some(service) = labels["com.docker.swarm.service.id"].as_str() else { return };
    if !hides_command(service.parse().ok().and_then(|id| state.service(id))) {
        return;
    }

    for pointer in ["/Command", "/Path", "/Args", "/Config/Cmd", "/Config/Entrypoint"] {
        match container.pointer_mut(pointer) {
            Some(Value::String(text)) => HIDDEN.clone_into(text),
            Some(Value::Array(words)) => *words = vec![json!(HIDDEN)],
            _ => {}
        }
    }
}

fn engine_value(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(engine_value),
        Value::Object(fields) => {
            for (name, value) in fields {
                match (name.as_str(), value) {
                    ("Env", Value::Array(variables)) => {
                        for item in variables {
                            if let Value::String(text) = item {
                                variable(text);
                            }
                        }
                    }
                    ("Options", Value::Object(options)) => {
                        options.values_mut().for_each(|it| *it = json!(HIDDEN))
                    }
                    // These have driver options, and the output of health checks.
                    ("Error", Value::String(error)) if !error.is_empty() => HIDDEN.clone_into(error),
                    ("HostConfig", Value::Object(settings)) => settings.clear(),
                    ("Log", Value::Array(checks)) => checks.clear(),
                    (_, value) => engine_value(value),
                }
            }
        }
        _ => {}
    }
}

/// Removes the events of exec instances, which have the command and its arguments, and those
/// outside a tenant's `view`.
pub(crate) fn events(view: Option<State>, mut response: HttpResponse) -> HttpResponse {
    if !response.status().is_success() {
        return response;
    }
    response.headers_mut().remove(CONTENT_LENGTH);
    let is_kept = move |line: &&[u8]| {
        let event: Value = serde_json::from_slice(line).unwrap_or_default();
        event.is_object()
            && view.as_ref().is_none_or(|view| engine_view::has_event(view, &event))
            && !event["Action"].as_str().is_some_and(|action| action.starts_with("exec_"))
    };
    response.map(|body| {
        let mut rest = BytesMut::new();
        Body::from_stream(body.into_data_stream().map(move |chunk| {
            rest.extend_from_slice(&chunk?);
            let lines = rest.split_to(rest.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1));
            if rest.len() > EVENT_BYTES_MAX {
                return Err(axum::Error::new("an event is too long"));
            }
            Ok(lines.split_inclusive(|byte| *byte == b'\n').filter(&is_kept).collect::<Vec<_>>().concat())
        }))
    })
}
