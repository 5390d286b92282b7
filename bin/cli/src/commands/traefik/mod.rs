//! Replaces a Traefik service with the ingress, for `shoal ingress enable --traefik-labels`.

mod files;

use std::collections::BTreeMap;

use serde_json::Value;
use shoal_api_types::v1::operations::{InspectIngress, ListTenants, UpdateIngress};
use shoal_api_types::v1::{Ingress, IngressRequest, IngressResponse, TraefikImport};
use shoal_stack::json::number;
use shoal_stack::traefik::{Input, Obstacle, Plan, Traefik, import};

use self::files::Files;
use super::certificate;
use crate::args::TraefikSource;
use crate::client::{Client, encode, filters};
use crate::error::{CliError, Outcome};
use crate::objects::get_list;
use crate::output::{sanitize, text};

/// Sends `flags` together with the settings of the cluster's Traefik, if it has one. Unless this is
/// a dry run, an obstacle is an error.
pub(super) async fn switch(
    client: &Client,
    source: &TraefikSource,
    mut flags: IngressRequest,
) -> Outcome<(IngressResponse, Vec<Obstacle>)> {
    let ingress = client.call(InspectIngress {}).await?;
    let services = get_list::<Value>(client, "/services").await?;
    let Some(service) = find(client, source, &services, &ingress).await? else {
        flags.traefik_import = source.traefik_service.is_some().then(TraefikImport::default);
        return Ok((client.call(UpdateIngress { request: flags }).await?, Vec::new()));
    };

    let traefik = Traefik { spec: &service["Spec"] };
    print_status!("Reading the configuration of {}", traefik.name());
    let container = running_container(client, service).await?;
    let files = Files { client, traefik, container: container.as_deref(), copies: &source.traefik_file };
    let specs = Vec::from_iter(services.iter().map(|service| &service["Spec"]));
    let input = Input {
        traefik,
        is_running: container.is_some(),
        services: &specs,
        ingress: &ingress,
        flags: &flags,
        ignored: &source.traefik_ignore,
        files: BTreeMap::new(),
    };
    let mut plan = plan(input, &files).await;

    let request = plan.request(flags);
    let preview = preview(client, &request).await?;
    let added = added_nodes(client, service, &preview.ingress).await?;
    plan.check_placement(traefik, &added, &source.traefik_ignore);

    let freed =
        traefik.without_ports([preview.ingress.http_port, preview.ingress.https_port], plan.is_still_needed);
    let freed = freed.filter(|_| preview.ingress.enabled);
    print_notes(&plan, traefik, &preview.ingress);
    if request.dry_run == Some(true) {
        return Ok((without_conflict(preview, traefik), plan.obstacles));
    }
    refuse(&plan.obstacles)?;

    // The restrictions are stored first, so that they also apply after an interruption.
    let rest = IngressRequest {
        enabled: request.enabled,
        http_port: request.http_port,
        https_port: request.https_port,
        ..IngressRequest::default()
    };
    let first = IngressRequest { enabled: None, http_port: None, https_port: None, ..request };
    let first = if ingress.enabled {
        first
    } else {
        IngressRequest { http_port: rest.http_port, https_port: rest.https_port, ..first }
    };
    client.call(UpdateIngress { request: first }).await?;
    import_certificates(&plan, &files).await;

    Ok((take_over(client, service, freed, rest).await?, Vec::new()))
}

/// Fails if there is an obstacle.
pub(super) fn refuse(obstacles: &[Obstacle]) -> Outcome {
    if obstacles.is_empty() {
        return Ok(());
    }

    let mut lines = vec!["cannot replace Traefik without losing a restriction or a route:".to_owned()];
    lines.extend(obstacles.iter().map(|obstacle| format!("  {}", sanitize(&obstacle.to_string()))));
    lines.push("Nothing was changed.".to_owned());
    if let Some(obstacle) = obstacles.iter().find(|it| it.can_be_ignored) {
        lines.push(format!(
            "To accept a difference, name it, as in --traefik-ignore {}",
            sanitize(&obstacle.subject)
        ));
    }
    Err(CliError::Failed(lines.join("\n")))
}

/// Returns the service to import.
async fn find<'a>(
    client: &Client,
    source: &TraefikSource,
    services: &'a [Value],
    ingress: &Ingress,
) -> Outcome<Option<&'a Value>> {
    if let Some(name) = source.traefik_service.as_deref() {
        let found = services.iter().find(|service| service["Spec"]["Name"] == name);
        if found.is_none() && !name.is_empty() {
            return Err(CliError::failed(format!("service {name} not found")));
        }
        return Ok(found);
    }

    // A tenant must not get to configure the ingress by running Traefik.
    let tenants = client.call(ListTenants {}).await?;
    let is_candidate = |traefik: Traefik<'_>| {
        let name = traefik.name().to_ascii_lowercase();
        let mut stacks = tenants.iter().flat_map(|tenant| &tenant.stacks);
        let is_tenants = stacks.any(|stack| name.starts_with(&format!("{}_", stack.to_ascii_lowercase())));
        let is_done = traefik.is_replaced() && traefik.name() == ingress.traefik_import.service;
        !is_tenants && !is_done
    };

    let found =
        Vec::from_iter(services.iter().filter(|it| Traefik::detect(&it["Spec"]).is_some_and(is_candidate)));
    match found[..] {
        [service] => Ok(Some(service)),
        [] if source.traefik_file.is_empty() => {
            print_status!("No Traefik service to import. To name one, use --traefik-service.");
            Ok(None)
        }
        [] => Err(CliError::failed("no Traefik service found: name it with --traefik-service")),
        _ => Err(CliError::failed(format!(
            "several services run Traefik ({}): choose the public one with --traefik-service",
            Vec::from_iter(found.iter().map(|service| text(service, "/Spec/Name"))).join(", ")
        ))),
    }
}

async fn running_container(client: &Client, service: &Value) -> Outcome<Option<String>> {
    let path = format!("/tasks?{}", filters(&[("service", &[text(service, "/ID")])]));
    let tasks = get_list::<Value>(client, &path).await?;
    let running =
        tasks.iter().find(|task| task["Status"]["State"] == "running" && task["DesiredState"] == "running");
    Ok(running.map(|task| text(task, "/Status/ContainerStatus/ContainerID").to_owned()))
}

/// Returns the names of the ingress's nodes on which the service has no task.
async fn added_nodes<'a>(client: &Client, service: &Value, ingress: &'a Ingress) -> Outcome<Vec<&'a str>> {
    let path = format!("/tasks?{}", filters(&[("service", &[text(service, "/ID")])]));
    let tasks = get_list::<Value>(client, &path).await?;
    let mut nodes = get_list::<Value>(client, "/nodes").await?;
    nodes.retain(|node| {
        tasks.iter().any(|task| task["NodeID"] == node["ID"] && task["DesiredState"] == "running")
    });

    let has_task = |name: &str| {
        nodes.iter().any(|node| node["Spec"]["Name"] == name || node["Description"]["Hostname"] == name)
    };
    Ok(ingress.nodes.iter().map(|node| node.name.as_str()).filter(|name| !has_task(name)).collect())
}

/// Repeats the import until it has all files that the configuration refers to.
async fn plan(mut input: Input<'_>, files: &Files<'_>) -> Plan {
    loop {
        let plan = import(&input);
        if plan.wanted.is_empty() {
            return plan;
        }

        for path in plan.wanted {
            let contents = Box::pin(files.read(&path)).await;
            input.files.insert(path, contents);
        }
    }
}

async fn preview(client: &Client, request: &IngressRequest) -> Outcome<IngressResponse> {
    let request = IngressRequest { dry_run: Some(true), ..request.clone() };
    let response = client.call(UpdateIngress { request }).await?;

    // An older manager ignores the fields that it does not know.
    if response.ingress.traefik_import.service.is_empty() {
        return Err(CliError::failed(
            "failed to import Traefik's configuration: upgrade the managers to 0.4",
        ));
    }
    Ok(response)
}

fn print_notes(plan: &Plan, traefik: Traefik<'_>, ingress: &Ingress) {
    for note in &plan.notes {
        print_status!("warning: {}", sanitize(note));
    }

    if traefik.has_host_ports() {
        let nodes = Vec::from_iter(ingress.nodes.iter().map(|node| node.name.as_str())).join(", ");
        print_status!(
            "warning: Traefik listens only on the nodes of its tasks, and the ingress on {}: choose its \
             nodes with the label shoal.ingress",
            sanitize(&nodes)
        );
    }
}

/// Replaces the remedy in the warning about Traefik's ports, which the switch frees by itself.
fn without_conflict(mut preview: IngressResponse, traefik: Traefik<'_>) -> IngressResponse {
    let conflict = format!("already published by service {}:", traefik.name());
    for warning in &mut preview.warnings {
        if let Some((port, _)) = warning.split_once(&conflict) {
            *warning = format!("{port}{conflict} the switch takes over its ports");
        }
    }
    preview
}

/// A failure is only reported, because the ingress orders the certificates that it lacks.
async fn import_certificates(plan: &Plan, files: &Files<'_>) {
    for path in plan.certificate_files.iter().map(|path| files.traefik.path(path)) {
        let result = match Box::pin(files.read(&path)).await.map(|mut texts| texts.remove(&path)) {
            Ok(Some(json)) if !json.is_empty() => {
                certificate::import(files.client, &path, json.as_bytes()).await
            }
            Ok(_) => Ok(()),
            Err(cause) => Err(CliError::failed(format!("failed to read {path}: {cause}"))),
        };
        if let Err(error) = result {
            print_status!("warning: {}; see `shoal certificate import`", sanitize(&error.to_string()));
        }
    }
}

/// Gives Traefik the spec `freed`, and starts the ingress. If that fails, Traefik is restored.
async fn take_over(
    client: &Client,
    service: &Value,
    freed: Option<Value>,
    request: IngressRequest,
) -> Outcome<IngressResponse> {
    let Some(freed) = freed else { return client.call(UpdateIngress { request }).await };
    let name = text(service, "/Spec/Name");

    replace_spec(client, service, &freed).await?;
    print_status!(
        "Removed the ports of {name}. To go back, run `shoal ingress disable` and `shoal service rollback {name}`."
    );

    let result = client.call(UpdateIngress { request }).await;
    if result.is_err() {
        let current = client.get(&format!("/services/{}", encode(text(service, "/ID")))).await?;
        replace_spec(client, &current, &service["Spec"]).await?;
        print_status!("Restored {name}");
    }
    result
}

/// Fails if the service has changed since it was read.
async fn replace_spec(client: &Client, service: &Value, spec: &Value) -> Outcome {
    let version = number(service, "/Version/Index").unwrap_or_default();
    client
        .post(&format!("/services/{}/update?version={version}", encode(text(service, "/ID"))), spec)
        .await?;
    Ok(())
}
