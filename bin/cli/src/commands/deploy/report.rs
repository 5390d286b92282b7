//! Prints what a deployment will change, and where the result can be reached.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_api_types::v1::Forecast;
use shoal_api_types::v1::operations::{ListRoutes, ListVolumes};
use shoal_api_types::{Node, Service};
use shoal_model::labels::VOLUME_DISPOSABLE;
use shoal_stack::deploy::{Kind, addresses, survival};
use shoal_stack::objects::list_in_stack;

use super::build::facts_of;
use super::engine::LocalEngine;
use crate::client::Client;
use crate::commands::plan::render;
use crate::compose::{LoadedProject, Project};
use crate::error::Outcome;
use crate::host::{Host, split_port};
use crate::output::{self, sanitize};

/// The plan does not wait longer for the local engine, which only adds a detail.
const INSPECTION_TIMEOUT: Duration = Duration::from_secs(3);

/// Warns of anonymous volumes without protection, which the project's files may not even mention.
pub(super) async fn anonymous_volumes(client: &Client, project: &Project) {
    let volumes = client.call(ListVolumes {}).await.unwrap_or_default();
    let unprotected = volumes.iter().filter(|it| it.backups.is_none() && it.wanted_replicas == 0);

    for service in &project.services {
        let prefix = format!("{}.", service.name);
        let own = unprotected.clone().filter(|it| it.name.starts_with(&prefix) && !it.services.is_empty());
        for mount in own.filter_map(|volume| volume.mount.as_ref()).collect::<BTreeSet<_>>() {
            print_status!(
                "warning: {} keeps {mount}, so it waits if its node fails. Add `--backup {0}=daily`, or \
                 list the path in the label {VOLUME_DISPOSABLE} under `deploy` if the data may be lost",
                service.key
            );
        }
    }
}

/// Names the files, because an override often has settings for development.
pub(super) fn sources(loaded: &LoadedProject, stack: &str, ignored: &[&String]) {
    let mut names = Vec::new();
    for file in loaded.files() {
        let name = file.strip_prefix(loaded.directory()).unwrap_or(file).to_string_lossy().into_owned();
        if !names.contains(&name) && !ignored.contains(&&name) {
            names.push(name);
        }
    }

    print_status!("Project {stack}, from {}", names.join(", "));
}

pub(super) fn kind(stack: &str, kind: &Kind, notes: &BTreeSet<String>) {
    match kind {
        Kind::Original => {}
        Kind::Copy => print_status!(
            "{stack} is a copy, which does not use the project's volumes, secrets, ports, host names or \
             backups. If it should use them, pass --copy=false."
        ),
        Kind::Preview(_) => {
            print_status!("{stack} is a preview, which is removed with its data when it expires.")
        }
    }
    for note in notes {
        print_status!("  {note}");
    }
}

pub(super) fn changes(forecast: &Forecast, new_ports: &[String]) {
    output::print_verbatim(&render::render(forecast, false, render::is_colored()));

    if !new_ports.is_empty() {
        output::print(&format!("These ports will be open:\n  {}", new_ports.join("\n  ")));
    }
}

pub(super) async fn survival(mut project: Project, forecast: &Forecast, nodes: &[Node]) {
    let _ = tokio::time::timeout(INSPECTION_TIMEOUT, inspect_images(&mut project)).await;

    for line in survival::describe(&project, forecast, nodes) {
        output::print(&sanitize(&line));
    }
}

/// Finds the volumes of the images that this machine has, as it does after `docker compose up`.
async fn inspect_images(project: &mut Project) {
    let Ok(Some(engine)) = LocalEngine::running().await else { return };

    for service in project.services.iter_mut().filter(|service| service.build.is_none()) {
        let json = engine.query(&["image", "inspect", "--format", "{{json .}}", "--", service.image()]).await;
        let image = json.ok().and_then(|json| serde_json::from_str(&json).ok());
        service.image_volumes = image.map(|image| facts_of(&image).volumes);
    }
}

pub(super) async fn addresses(client: &Client, stack: &str, nodes: &[Node]) -> Outcome {
    let services: Vec<Service> = list_in_stack(client, "/services?", stack).await?;
    let routes = client.call(ListRoutes {}).await?;
    let connected = client.host();
    let host = public_host(&connected, nodes);

    let mut rows = Vec::new();
    let is_stopped = |service: &&Service| {
        let mode = service.spec().mode.as_ref().and_then(|mode| mode.replicated.as_ref());
        mode.is_some_and(|mode| mode.replicas == Some(0))
    };
    for service in services.iter().filter(|service| !is_stopped(service)) {
        let key = service.name().strip_prefix(&format!("{stack}_")).unwrap_or_else(|| service.name());
        rows.extend(addresses::of_service(service, &routes, host).into_iter().map(|address| (key, address)));
    }
    if rows.is_empty() && !services.iter().any(|service| is_stopped(&service)) {
        print_status!("No service has a port or a host name. Add one with --route SERVICE=HOST:PORT.");
    }

    // The site comes last, where the user looks.
    rows.sort_by_key(|(key, address)| (address.starts_with("http"), *key));
    let width = rows.iter().map(|(key, _)| key.len()).max().unwrap_or_default();
    for (key, address) in rows {
        output::print(&format!("{key:<width$}  {address}"));
    }
    Ok(())
}

/// Prefers the name that the user connects to, because the nodes' own addresses are often private.
fn public_host<'a>(connected: &'a Host, nodes: &'a [Node]) -> &'a str {
    let name = match connected {
        Host::Tls(authority) => split_port(authority).map(|(name, _)| name),
        // Any other name may be an alias that only ssh knows.
        Host::Ssh(ssh) if ssh.host.contains(['.', ':']) => Some(ssh.host.as_str()),
        Host::Ssh(_) | Host::Unix(_) | Host::Plain(_) => None,
    };

    name.or_else(|| nodes.iter().filter(|node| node.state() == "ready").map(Node::addr).min())
        .unwrap_or("localhost")
}
