//! The service that runs `shoal source run`, with its network, secrets and image.

use std::sync::Arc;

use serde_json::{Value, json};
use shoal_api_types::{self as types, v1};
use shoal_control::admission::{ServiceRequest, Target, Update};
use shoal_control::sources::{CA_VARIABLE, connect};
use shoal_model::labels::{ROUTE, SOCKET, STACK_LABEL};
use shoal_model::{Content, ContentId, ContentKind, ContentSpec, Secret, ServiceId, ServiceSpec, Upload};
use shoal_net::pki::web::pem;
use shoal_state::sources::Source;
use shoal_state::store::{State, Write};
use shoal_state::uploads::UploadWrite;

use super::placement;
use crate::context::Context;
use crate::convert::release_request::bind_contents;
use crate::convert::upload::{digest, upload_ref_json};
use crate::handlers::{networks, services};
use crate::http::error::HttpError;

const WEBHOOK_PORT: u16 = 8080;
const ENGINE_SOCKET: &str = "/var/run/docker.sock";
/// The names of the secrets' files.
const CONFIG: &str = "source";
const TOKEN: &str = "token";

pub(super) fn network_name(source: &Source) -> String {
    format!("{}_default", source.own_stack())
}

pub(super) fn current_image(state: &State, source: &Source) -> Option<v1::SourceImage> {
    let container = &state.service_named(&source.service_name())?.spec.task.container;
    let uploads = container.uploaded_image.values().map(|upload| upload.id.to_string());

    Some(v1::SourceImage { name: Some(container.image.clone()), uploads: Some(uploads.collect()) })
}

/// Creates the service and the objects that it needs, and returns the warnings.
pub(super) async fn create(
    context: &Context,
    source: &Source,
    request: &v1::SourceRequest,
    token: &str,
) -> Result<Vec<String>, HttpError> {
    let config = request.config.as_deref().unwrap_or_default();
    let bytes_max = ContentKind::Secret.bytes_max();
    if config.is_empty() || config.len() >= bytes_max {
        return Err(HttpError::field("Config", format!("expected a text of less than {bytes_max} bytes")));
    }
    let secrets = vec![secret(context, source, CONFIG, config), secret(context, source, TOKEN, token)];
    context.propose(Vec::new(), secrets).await?;

    let network = network_name(source);
    if context.api.state()?.network_named(&network).is_none() {
        let body = json!({"Name": network, "Driver": "overlay", "Labels": {STACK_LABEL: source.own_stack()}});
        networks::create_cluster_network(context, body.to_string().as_bytes()).await?;
    }

    let state = context.api.state()?;
    let placement = placement::select(source, state.nodes().map(Arc::as_ref))?;
    let image = request.image.clone().unwrap_or_default();
    let spec = prepare_spec(context, source, &image, placement.constraint.as_slice()).await?;

    let id = context.with_rng(|rng| ServiceId::random(rng));
    let snapshot = context.read().await?;
    let mut warnings =
        Box::pin(services::submit(context, &snapshot, ServiceRequest::Create { id, spec })).await?;
    warnings.extend(placement.warning);
    Ok(warnings)
}

/// Changes only the image, so that an administrator's limits and constraints stay.
pub(super) async fn update_image(
    context: &Context,
    source: &Source,
    image: &v1::SourceImage,
) -> Result<(), HttpError> {
    let new = prepare_spec(context, source, image, &[]).await?.task;
    let snapshot = context.read().await?;
    let service = services::resolve(&snapshot.state, &source.service_name())?;

    let mut spec = service.spec.clone();
    let task = Arc::make_mut(&mut spec.task);
    // With only another name, admission would take the upload for a leftover and drop it.
    if !new.container.uploaded_image.is_empty()
        && new.container.uploaded_image == task.container.uploaded_image
    {
        return Ok(());
    }

    task.container.image.clone_from(&new.container.image);
    task.container.uploaded_image.clone_from(&new.container.uploaded_image);
    task.container.resolved_image = None;
    task.placement.platforms.clone_from(&new.placement.platforms);

    let update = Update { skips_unchanged: true, ..Update::from(spec) };
    let request = ServiceRequest::Update { target: Target::of(&service), update };
    Box::pin(services::submit(context, &snapshot, request)).await.map(drop)
}

fn secret(context: &Context, source: &Source, file: &str, data: &str) -> Write {
    let spec = ContentSpec {
        kind: ContentKind::Secret,
        name: format!("{}_{file}", source.own_stack()),
        labels: [(STACK_LABEL.to_owned(), source.own_stack())].into(),
        is_template: false,
        data: Secret(data.as_bytes().to_vec()),
    };

    let id = context.with_rng(|rng| ContentId::random(rng));
    Write::ContentCreate(Box::new(Content { meta: Default::default(), id, spec }))
}

/// Returns the service's spec, and records the image's uploads for its stack. All sources can
/// therefore share one transfer.
async fn prepare_spec(
    context: &Context,
    source: &Source,
    image: &v1::SourceImage,
    constraints: &[String],
) -> Result<ServiceSpec, HttpError> {
    let state = context.api.state()?;
    let api = state.remote_api().filter(|settings| settings.is_enabled).ok_or_else(|| {
        HttpError::conflict("a source needs remote access to the managers: run `shoal remote enable`")
    })?;

    let mut json = spec_json(source);
    json["TaskTemplate"]["Placement"] = json!({"Constraints": constraints});
    let container = &mut json["TaskTemplate"]["ContainerSpec"];
    container["Image"] = json!(image.name);

    let mut writes = Vec::new();
    for id in image.uploads.iter().flatten() {
        let upload = state.uploads().find(digest("Uploads", id)?);
        let upload = upload.ok_or_else(|| HttpError::field("Uploads", format!("upload {id} not found")))?;

        container["UploadedImage"][upload.architecture.as_str()] = json!(upload_ref_json(upload.image));
        writes.push(Write::from(UploadWrite::Add(Upload {
            stack: source.own_stack(),
            ..Upload::clone(upload)
        })));
    }

    let mut written: types::ServiceSpec =
        serde_json::from_value(json).map_err(|error| HttpError::internal(error.to_string()))?;
    bind_contents(&mut written, &state)?;
    let (mut spec, _) = services::convert_spec(context, written, None, &state)?;
    connect(&state, &pem(&api.ca.cert_der), &mut spec);

    context.commit(Vec::new(), writes).await??;
    Ok(spec)
}

fn spec_json(source: &Source) -> Value {
    let stack = source.own_stack();
    let secrets = [CONFIG, TOKEN].map(|file| {
        json!({
            "SecretName": format!("{stack}_{file}"),
            "File": {"Name": file, "UID": "0", "GID": "0", "Mode": 0o400},
        })
    });
    // The CLI takes its CA from a file, and its token from a variable.
    let script = format!(
        r#"echo "${CA_VARIABLE}" >"$SHOAL_TLS_CA" && export SHOAL_TOKEN="$(cat /run/secrets/{TOKEN})" &&
exec shoal source run"#
    );

    let mut spec = json!({
        "Name": source.service_name(),
        "Labels": {STACK_LABEL: stack},
        "UpdateConfig": {"Parallelism": 1, "FailureAction": "continue"},
        "TaskTemplate": {
            "ContainerSpec": {
                "Command": ["sh", "-c", script],
                "Env": ["SHOAL_TLS_CA=/tmp/api-ca.pem"],
                "Labels": {STACK_LABEL: stack},
                "Init": true,
                "Secrets": secrets,
            },
            "Networks": [{"Target": network_name(source)}],
        },
    });

    if let Some(host) = &source.webhook_host {
        spec["Labels"][ROUTE.key] = json!(format!("{host}:{WEBHOOK_PORT}"));
    }
    if source.build_node.is_some() {
        let task = &mut spec["TaskTemplate"];
        task["ContainerSpec"]["Labels"][SOCKET.key] = json!("engine");
        task["ContainerSpec"]["Mounts"] =
            json!([{"Type": "bind", "Source": ENGINE_SOCKET, "Target": ENGINE_SOCKET}]);
    }
    spec
}
