//! Hides confidential values from users who may not deploy an object's stack.

use std::borrow::Cow;

use axum::body::Body;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::BytesMut;
use futures_util::StreamExt as _;
use hyper::header::CONTENT_LENGTH;
use serde_json::{Value, json};
use shoal_api_types as types;
use shoal_api_types::Map;
use shoal_model::labels::{STACK_LABEL, stack_of};
use shoal_model::{Service, Task};
use shoal_state::auth::{HIDDEN, Permission};
use shoal_state::store::State;

use super::stack_of_task;
use crate::context::Context;
use crate::convert::redact::{labels, service_spec, variable};
use crate::engine::remote;
use crate::http::body::{self, ENGINE_BYTES_MAX, HttpResponse};
use crate::http::error::HttpError;

/// Maximum number of JSON values in an engine's response.
const VALUES_MAX: usize = 200_000;
/// JSON pointer to the health check results in a container's description.
const HEALTH_LOG: &str = "/State/Health/Log";
/// Maximum length of an event, in bytes.
const EVENT_BYTES_MAX: usize = 1 << 20;

/// Returns whether the client may not see the confidential values of an object with these labels.
pub(crate) fn is_needed(context: &Context, labels: Option<&Map>) -> bool {
    !context.allows(Permission::Deploy(labels.and_then(stack_of)))
}

/// Returns a service's labels as the client sees them. Filters must use these, or they would
/// confirm a guessed value.
pub(crate) fn visible_labels<'a>(context: &Context, service: &'a Service) -> Cow<'a, Map> {
    let mut visible = Cow::Borrowed(&service.spec.labels);
    if is_needed(context, Some(&visible)) {
        labels(visible.to_mut());
    }
    visible
}

pub(crate) fn is_task_hidden(context: &Context, state: &State, task: &Task) -> bool {
    !context.allows(Permission::Administer) && !context.allows(Permission::Deploy(stack_of_task(state, task)))
}

/// Redacts each spec of a service according to its own stack, which may have changed.
pub(crate) fn service(context: &Context, mut service: types::Service) -> types::Service {
    let is_foreign = is_needed(context, service.spec.as_ref().and_then(|spec| spec.labels.as_ref()));
    for spec in [&mut service.spec, &mut service.previous_spec].into_iter().flatten() {
        if is_foreign || is_needed(context, spec.labels.as_ref()) {
            service_spec(spec);
        }
    }
    service
}

pub(crate) fn content(context: &Context, mut content: types::Content) -> types::Content {
    if let Some(spec) = content.spec.as_mut().filter(|spec| is_needed(context, spec.labels.as_ref())) {
        spec.data = spec.data.as_ref().map(|_| STANDARD.encode(HIDDEN));
    }
    content
}

/// Redacts an engine's description of a container, or of one or more volumes. The deployer of a
/// container's stack keeps the results of its health check, which it needs for diagnosis.
pub(crate) async fn engine_response(
    context: &Context,
    response: HttpResponse,
) -> Result<HttpResponse, HttpError> {
    let status = response.status();
    if !status.is_success() {
        return Ok(response);
    }
    let bytes = body::collect(response.into_body(), ENGINE_BYTES_MAX).await?;
    let mut value: Value = remote::parse(&bytes, VALUES_MAX)?;
    let is_own = context.allows(Permission::Deploy(value["Config"]["Labels"][STACK_LABEL].as_str()));
    let checks = value.pointer(HEALTH_LOG).filter(|_| is_own).cloned();
    engine_value(&mut value);
    if let Some((redacted, checks)) = value.pointer_mut(HEALTH_LOG).zip(checks) {
        *redacted = checks;
    }
    Ok(body::json(status, &value))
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

/// Removes the events of exec instances, which have the command and its arguments.
pub(crate) fn events(mut response: HttpResponse) -> HttpResponse {
    response.headers_mut().remove(CONTENT_LENGTH);
    let is_kept = |line: &&[u8]| {
        let event: Value = serde_json::from_slice(line).unwrap_or_default();
        event.is_object() && !event["Action"].as_str().is_some_and(|action| action.starts_with("exec_"))
    };
    response.map(|body| {
        let mut rest = BytesMut::new();
        Body::from_stream(body.into_data_stream().map(move |chunk| {
            rest.extend_from_slice(&chunk?);
            let lines = rest.split_to(rest.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1));
            if rest.len() > EVENT_BYTES_MAX {
                return Err(axum::Error::new("an event is too long"));
            }
            Ok(lines.split_inclusive(|byte| *byte == b'\n').filter(is_kept).collect::<Vec<_>>().concat())
        }))
    })
}
