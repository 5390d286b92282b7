//! Copies secrets and configs.
//!
//! Neither API returns the value of a secret, so a temporary service mounts the secrets on the
//! manager that this command talks to. Its image contains only this program. The values travel from
//! the task's tmpfs through an exec stream, which no logging driver records, into this process.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::BytesMut;
use hyper::Method;
use serde_json::{Value, json};
use shoal_model::labels::MIGRATE_RUN;

use super::apply::{Run, service_path, update};
use super::network_cleanup;
use super::plan::{Plan, differs};
use super::state::{Cluster, Side, id, is_running, may_run, name};
use crate::client::{Client, encode, filters};
use crate::commands::up::{engine, image};
use crate::error::{CliError, ClientError, Outcome};
use crate::frames::{self, Stream};
use crate::objects::get_list;
use crate::output::{self, text};
use crate::spec::json::put;

/// Prefix of the names of the temporary services and images.
pub(super) const READER: &str = "shoal-migrate-";
/// The hidden subcommand that runs in the temporary task.
const SUBCOMMAND: &str = "migrate-reader";
const DIRECTORY: &str = "/run/secrets";
/// How long the task runs if this command dies before it can remove it.
const LIFETIME: Duration = Duration::from_secs(120);
/// Time for a concurrent run to read the secrets from its running task.
const READ_TIME: Duration = Duration::from_secs(5);
/// Maximum number of secrets that one task mounts.
const BATCH: usize = 64;
/// How long to retry the removal of the image, which fails until the container is gone.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Base64-encoded values by secret ID.
type Values = BTreeMap<String, String>;

/// Runs in the temporary task: waits, or with `print` writes the mounted secrets to stdout.
pub(crate) async fn reader(print: bool) -> Outcome {
    if !print {
        tokio::time::sleep(LIFETIME).await;
        return Ok(());
    }
    let print = || -> std::io::Result<()> {
        let mut values = Values::new();
        for entry in std::fs::read_dir(DIRECTORY)? {
            let entry = entry?;
            let value = STANDARD.encode(std::fs::read(entry.path())?);
            values.insert(entry.file_name().to_string_lossy().into_owned(), value);
        }
        writeln!(std::io::stdout(), "{}", json!(values))
    };
    print().map_err(CliError::failed)
}

pub(super) fn is_reader(service: &Value) -> bool {
    name(service).starts_with(READER) && service["Spec"]["Labels"].get(MIGRATE_RUN.key).is_some()
}

/// Removes the temporary services that killed runs have left behind.
pub(super) async fn remove_leftovers(run: &Run, cluster: &Cluster) {
    for service in cluster.services.iter().filter(|service| is_reader(service)) {
        let has_networks = network_cleanup::networks(service).next().is_some();
        let tasks = || cluster.tasks_of(service);
        let has_ended = tasks().next().is_some() && !tasks().any(may_run);
        // A concurrent run may still need one with networks. It is deleted when they move.
        let is_left = if has_networks {
            run.clusters.to != Side::Shoal && has_ended
        } else {
            has_ended || tasks().any(is_running)
        };
        if is_left {
            if !has_ended {
                tokio::time::sleep(READ_TIME).await;
            }
            remove(run.clusters.client(cluster.side), service).await;
        }
    }
}

/// Removes the services in which this run has mounted secrets.
pub(super) async fn remove_own(run: &Run) -> Outcome {
    let client = run.clusters.client(run.clusters.to.other());
    let has_secrets =
        |service: &&Value| service.pointer("/Spec/TaskTemplate/ContainerSpec/Secrets").is_some();
    for service in get_list::<Value>(client, "/services").await?.iter().filter(has_secrets) {
        if is_reader(service) && service["Spec"]["Labels"][MIGRATE_RUN.key] == run.id {
            remove(client, service).await;
        }
    }
    Ok(())
}

async fn remove(client: &Client, service: &Value) {
    match client.delete(&service_path(id(service))).await {
        Ok(_) => remove_image(client, text(service, "/Spec/TaskTemplate/ContainerSpec/Labels/image")).await,
        Err(ClientError::Rejected { status: 404, .. }) => {}
        Err(error) => {
            print_status!("warning: failed to remove the temporary service {}: {error}", name(service))
        }
    }
}

/// Creates the missing secrets and configs in the target, and compares the existing secrets.
pub(super) async fn copy(run: &Run, plan: &Plan, source: &Cluster) -> Outcome {
    let (to, secrets) = (plan.to, plan.secrets().collect::<Vec<_>>());
    let values = if secrets.is_empty() { Values::new() } else { read(run, source, &secrets).await? };
    let client = run.clusters.client(to);
    // Compare first, so that a conflict leaves the target unchanged.
    let (existing, new): (Vec<_>, Vec<_>) = plan.contents.iter().partition(|it| it.existing.is_some());
    for content in existing.into_iter().chain(new) {
        let (noun, name) = (content.noun, name(&content.original));
        let kind = noun.trim_end_matches('s');
        let data = match values.get(id(&content.original)) {
            Some(value) => value.as_str(),
            None if noun == "configs" => text(&content.original, "/Spec/Data"),
            None => {
                return Err(CliError::Failed(format!("failed to read secret {name}: it was not mounted")));
            }
        };
        let with_data = |spec: &Value| {
            let mut spec = spec.clone();
            put(&mut spec, "Data", data);
            spec
        };
        let result = match &content.existing {
            // Both APIs reject an update whose data differs.
            Some(existing) => {
                let path = format!("/{noun}/{}", encode(id(existing)));
                update(client, &path, "", &[], |spec| Some(with_data(spec))).await.map(drop)
            }
            None => {
                client.post(&format!("/{noun}/create"), &with_data(&content.original["Spec"])).await.map(drop)
            }
        };
        match (result, &content.existing) {
            (Ok(()), Some(_)) => {}
            (Ok(()), None) => output::print(&format!("copied {kind} {name}")),
            (Err(ClientError::Rejected { status: 400, .. }), Some(_)) => {
                return Err(CliError::Failed(differs(kind, name, to)));
            }
            (Err(error), _) => {
                return Err(CliError::Failed(format!("failed to copy {kind} {name} to {to}: {error}")));
            }
        }
    }
    Ok(())
}

async fn read(run: &Run, source: &Cluster, secrets: &[&Value]) -> Outcome<Values> {
    let (client, tag) = (run.clusters.client(source.side), format!("{READER}{}:latest", run.id));
    output::print(&format!("reading {} from {}", output::counted(secrets.len(), "secret"), source.side));
    engine::import_as(client, &tag, image::pack()?).await?;
    let mut values = Values::new();
    let read_all = async {
        // Refer to the image by ID, so that no registry can substitute another one.
        let image = client.get(&format!("/images/{tag}/json")).await?;
        for (number, batch) in secrets.chunks(BATCH).enumerate() {
            let name = format!("{READER}{}-{number}", run.id);
            let spec = reader_spec(&name, &run.id, (text(&image, "/Id"), &tag), &source.own_node, batch);
            client.post("/services/create", &spec).await?;
            let found = read_from_task(run, client, &name).await;
            client.delete(&service_path(&name)).await?;
            values.extend(found?);
        }
        Ok::<(), CliError>(())
    };
    let result = read_all.await;
    remove_image(client, &tag).await;
    result.map_err(|error| CliError::Failed(format!("failed to read the secrets: {error}")))?;
    Ok(values)
}

fn reader_spec(name: &str, run: &str, (image, tag): (&str, &str), node: &str, secrets: &[&Value]) -> Value {
    let mount = |secret: &&Value| {
        let file = json!({"Name": id(secret), "UID": "0", "GID": "0", "Mode": 0o400});
        json!({"SecretID": id(secret), "SecretName": self::name(secret), "File": file})
    };
    json!({
        "Name": name,
        "Labels": {(MIGRATE_RUN.key): run},
        "Mode": {"Replicated": {"Replicas": 1}},
        "TaskTemplate": {
            "ContainerSpec": {
                "Image": image,
                "Labels": {"image": tag},
                "Command": [image::PROGRAM, SUBCOMMAND],
                "Secrets": secrets.iter().map(mount).collect::<Vec<_>>(),
                "StopSignal": "SIGKILL",
            },
            "LogDriver": {"Name": "none"},
            "Placement": {"Constraints": [format!("node.id=={node}")]},
            "RestartPolicy": {"Condition": "none"},
        },
    })
}

async fn read_from_task(run: &Run, client: &Client, service: &str) -> Outcome<Values> {
    let (path, mut container) = (format!("/tasks?{}", filters(&[("service", &[service])])), String::new());
    run.wait(async || {
        let task = get_list::<Value>(client, &path).await?.pop().unwrap_or_default();
        let error = text(&task, "/Status/Err");
        if !may_run(&task) {
            return Err(CliError::Failed(format!("the task of {service} has ended: {error}")));
        }
        text(&task, "/Status/ContainerStatus/ContainerID").clone_into(&mut container);
        Ok((!is_running(&task)).then(|| format!("{service} to start. {error}")))
    })
    .await?;
    let exec = json!({"AttachStdout": true, "Cmd": [image::PROGRAM, SUBCOMMAND, "--print"]});
    let exec = client.post(&format!("/containers/{}/exec", encode(&container)), &exec).await?;
    let start = format!("/exec/{}/start", encode(text(&exec, "/Id")));
    let headers = [("content-type", "application/json".to_owned())];
    let response = client.send(Method::POST, &start, &headers, "{}".into()).await?;
    let (mut stream, mut output) = (BytesMut::from(&response.body[..]), Vec::new());
    while let Some((kind, bytes)) = frames::next(&mut stream).map_err(CliError::failed)? {
        if kind == Stream::Out {
            output.extend_from_slice(&bytes);
        }
    }
    // The parser's error is omitted, because it may quote a value.
    serde_json::from_slice(&output).map_err(|_| CliError::failed("unexpected output from the task"))
}

async fn remove_image(client: &Client, tag: &str) {
    let removal = async {
        while let Err(ClientError::Rejected { status: 409, .. }) =
            client.delete(&format!("/images/{tag}")).await
        {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    if tag.starts_with(READER) && tokio::time::timeout(CLEANUP_TIMEOUT, removal).await.is_err() {
        print_status!("warning: failed to remove the temporary image: run `docker image rm {tag}`");
    }
}
