//! Dashboard form actions. Each form is translated to a Docker API request, so the same validation
//! applies as for any other client.

use std::sync::Arc;

use axum::Extension;
use axum::body::Body;
use axum::response::{IntoResponse as _, Redirect, Response};
use hyper::Uri;
use serde_json::Value;
use shoal_api::extension::{
    Context, HttpError, Query, RequestPath, read_body, resolve_node, resolve_service,
};
use shoal_core::labels::UPDATE_PROMOTE;
use shoal_core::store::State;

use super::warnings_page;

/// Maximum size of a form body.
const FORM_BYTES_MAX: usize = 16 << 10;

/// `POST /ui/services/{name}` and `/ui/nodes/{name}`. The `do` field selects the action.
pub(super) async fn perform(
    Extension(context): Extension<Arc<Context>>,
    path: RequestPath,
    uri: Uri,
    body: Body,
) -> Result<Response, HttpError> {
    let bytes = read_body(body, FORM_BYTES_MAX).await?;
    let form = String::from_utf8(bytes.to_vec())
        .map_err(|_| HttpError::invalid("invalid form data: expected UTF-8"))?;
    let form = Query::parse(Some(&form))?;
    let state = context.read_state().await?;
    let warnings = match path.segments()[..] {
        ["ui", "services", name] => service(&context, &state, name, &form).await,
        ["ui", "nodes", name] => node(&context, &state, name, &form).await.map(|()| Vec::new()),
        _ => Err(HttpError::no_route()),
    }?;
    if !warnings.is_empty() {
        return Ok(warnings_page(&warnings, uri.path()));
    }
    Ok(Redirect::to(if form.get("do") == Some("remove") { "/ui/" } else { uri.path() }).into_response())
}

fn unknown_action(form: &Query) -> HttpError {
    HttpError::field("do", format!("unknown action {:?}", form.get("do").unwrap_or_default()))
}

fn required_field<'a>(form: &'a Query, field: &str) -> Result<&'a str, HttpError> {
    form.get(field).ok_or_else(|| HttpError::field(field, "must not be empty"))
}

/// Performs a service action and returns its warnings.
async fn service(
    context: &Context,
    state: &State,
    name: &str,
    form: &Query,
) -> Result<Vec<String>, HttpError> {
    let service = resolve_service(state, name)?;
    match form.get("do") {
        Some("scale") => {
            let replicas = required_field(form, "replicas")?;
            let replicas: u32 = replicas.parse().map_err(|_| {
                HttpError::field(
                    "replicas",
                    format!("invalid value {replicas:?}: expected a non-negative integer"),
                )
            })?;
            let edit = |spec: &mut Value| spec["Mode"]["Replicated"]["Replicas"] = replicas.into();
            context.update_service(state, &service, "", edit).await
        }
        Some("image") => {
            let image = required_field(form, "image")?;
            let edit = |spec: &mut Value| spec["TaskTemplate"]["ContainerSpec"]["Image"] = image.into();
            context.update_service(state, &service, "resolveImage=always", edit).await
        }
        Some("restart") => {
            let edit = |spec: &mut Value| {
                let forced = spec["TaskTemplate"]["ForceUpdate"].as_u64().unwrap_or_default();
                spec["TaskTemplate"]["ForceUpdate"] = (forced + 1).into();
            };
            context.update_service(state, &service, "", edit).await
        }
        Some("promote") => {
            let edit = |spec: &mut Value| spec["Labels"][UPDATE_PROMOTE.key] = "next".into();
            context.update_service(state, &service, "", edit).await
        }
        Some("rollback") => context.update_service(state, &service, "rollback=previous", |_| {}).await,
        Some("remove") => context.remove_service(&service).await.map(|()| Vec::new()),
        _ => Err(unknown_action(form)),
    }
}

async fn node(context: &Context, state: &State, name: &str, form: &Query) -> Result<(), HttpError> {
    let node = resolve_node(context, state, name)?;
    let Some(availability @ ("active" | "pause" | "drain")) = form.get("do") else {
        return Err(unknown_action(form));
    };
    context.update_node(&node, |spec| spec["Availability"] = availability.into()).await
}
