//! Replaces a Traefik service with the ingress, for `shoal ingress enable --traefik-labels`.

mod certificates;
mod files;

use std::collections::BTreeMap;

use serde_json::Value;
use shoal_api_types::v1::operations::{InspectIngress, UpdateIngress};
use shoal_api_types::v1::{Ingress, IngressRequest, IngressResponse, ReplacedProxy, TraefikImport};
use shoal_stack::json::number;
use shoal_stack::traefik::{Input, Obstacle, Plan, Traefik, import};

use self::files::Files;
use crate::args::TraefikSource;
use crate::client::{Client, filters};
use crate::error::{CliError, Outcome};
use crate::objects::{decode, get_list};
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
    let tasks = current_tasks(client, &service).await?;
    let running = tasks.iter().find(|task| task["Status"]["State"] == "running");
    let container = running.map(|task| text(task, "/Status/ContainerStatus/ContainerID"));
    let files = Files { client, traefik, container, copies: &source.traefik_file };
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

    let mut request = plan.request(flags);
    request.replaced_proxy = replaced_proxy(&service, &plan, &request, &ingress)?;
    let preview = preview(client, &plan, &request).await?;
    let added = added_nodes(client, &tasks, &preview.ingress).await?;
    plan.check_placement(traefik, &added, &source.traefik_ignore);

    print_notes(&plan, traefik, &preview.ingress);
    if request.replaced_proxy.is_some() && plan.obstacles.is_empty() {
        let name = traefik.name();
        print_status!(
            "The switch takes over the ports of {name}. To undo it, run `shoal ingress disable` and \
             `shoal service rollback {name}`."
        );
    }
    if request.dry_run == Some(true) {
        return Ok((preview, plan.obstacles));
    }
    refuse(&plan.obstacles)?;

    // Traefik serves until the last request, after which the cluster needs no client to finish.
    certificates::import(client, &plan, &mut request).await?;
    Ok((client.call(UpdateIngress { request }).await?, Vec::new()))
}

/// Returns the update of Traefik's service, if it has ports that the ingress needs after `request`.
fn replaced_proxy(
    service: &Value,
    plan: &Plan,
    request: &IngressRequest,
    ingress: &Ingress,
) -> Outcome<Option<ReplacedProxy>> {
    let ports =
        [request.http_port.unwrap_or(ingress.http_port), request.https_port.unwrap_or(ingress.https_port)];
    let freed = Traefik { spec: &service["Spec"] }.without_ports(ports, plan.is_still_needed);
    let Some(spec) = freed.filter(|_| request.enabled.unwrap_or(ingress.enabled)) else { return Ok(None) };

    Ok(Some(ReplacedProxy {
        service: Some(text(service, "/ID").to_owned()),
        version: number(service, "/Version/Index"),
        spec: Some(decode(&spec)?),
    }))
}

/// Fails if there is an obstacle.
pub(super) fn refuse(obstacles: &[Obstacle]) -> Outcome {
    if obstacles.is_empty() {
        return Ok(());
    }

    let mut lines =
        vec!["cannot replace Traefik without losing a restriction, a route or a certificate:".to_owned()];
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
async fn find(
    client: &Client,
    source: &TraefikSource,
    services: &[Value],
    ingress: &Ingress,
) -> Outcome<Option<Value>> {
    if let Some(name) = source.traefik_service.as_deref() {
        let found = services.iter().find(|service| service["Spec"]["Name"] == name);
        if found.is_none() && !name.is_empty() {
            return Err(CliError::failed(format!("service {name} not found")));
        }
        return Ok(found.cloned());
    }

    let is_candidate = |service: &Value| {
        Traefik::detect(&service["Spec"])
            .is_some_and(|it| !it.is_replaced() || it.name() != ingress.traefik_import.service)
    };

    let mut found = Vec::new();
    if services.iter().any(is_candidate) {
        // A tenant must not get to configure the ingress by running Traefik.
        found = get_list::<Value>(client, &format!("/services?{}", filters(&[("tenant", &[""])]))).await?;
        found.retain(is_candidate);
    }

    match &found[..] {
        [service] => Ok(Some(service.clone())),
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

/// Returns the tasks of a service that should be running.
async fn current_tasks(client: &Client, service: &Value) -> Outcome<Vec<Value>> {
    let path = format!("/tasks?{}", filters(&[("service", &[text(service, "/ID")])]));
    let mut tasks = get_list::<Value>(client, &path).await?;
    tasks.retain(|task| task["DesiredState"] == "running");
    Ok(tasks)
}

/// Returns the names of the ingress's nodes that have none of the tasks.
async fn added_nodes<'a>(client: &Client, tasks: &[Value], ingress: &'a Ingress) -> Outcome<Vec<&'a str>> {
    let mut nodes = get_list::<Value>(client, "/nodes").await?;
    nodes.retain(|node| tasks.iter().any(|task| task["NodeID"] == node["ID"]));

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

async fn preview(client: &Client, plan: &Plan, request: &IngressRequest) -> Outcome<IngressResponse> {
    let mut request = IngressRequest { dry_run: Some(true), ..request.clone() };
    if plan.dns.is_some() || !plan.obstacles.is_empty() {
        // The flags may only complete an imported provider, whose secret does not exist yet.
        request = IngressRequest {
            dns_provider: None,
            dns_zones: None,
            dns_secret: None,
            dns_delay: None,
            ..request
        };
    }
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
    certificates::print_plan(plan);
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
