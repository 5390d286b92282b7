//! The connections between services and the paths of requests, which the nodes report on demand.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_actors::traffic::NodeTraffic;
use shoal_agent::traffic::{
    FlowCounts, PATH_SERVICES_MAX, PathCounts, SERVICE_PATHS_MAX, TrafficQuery, top_paths,
};
use shoal_api_types::v1::operations::{ListConnections, ListRequestPaths};
use shoal_api_types::v1::{self, Connection, ConnectionEnd};
use shoal_control::connections::{Link, Target, links};
use shoal_control::orchestrator::task_counts;
use shoal_model::labels::stack_of;
use shoal_model::{Quoted, Service, ServiceId};
use shoal_state::store::State;

use crate::context::Context;
use crate::http::error::HttpError;
use crate::http::reply::{Handled, Reply};
use crate::status::{ingress, node_name};

const SERVICE: &str = "service";

pub(crate) async fn connections(
    context: &Context,
    ListConnections { stack }: ListConnections,
) -> Handled<v1::Connections> {
    let state = context.api.state()?;
    let services = match &stack {
        Some(stack) => services_of(&state, stack)?,
        None => state.services().collect(),
    };
    let names = BTreeSet::from_iter(services.iter().map(|service| service.spec.name.as_str()));

    // The services of other stacks can be clients too.
    let nodes =
        BTreeSet::from_iter(state.tasks().filter(|task| task.is_live()).filter_map(|task| task.node_id));
    let reports = context.api.traffic(nodes.into_iter().collect(), TrafficQuery::Connections).await;
    let flows = reports
        .iter()
        .flat_map(|(node, report)| report.iter().flat_map(|it| &it.tasks).map(|it| (*node, it)));
    let found = links(&state, flows);

    let mut connections =
        Vec::from_iter(found.counts.iter().filter_map(|(link, it)| link_json(&state, link, *it)));
    connections.extend(route_connections(context, &state));
    connections.extend(services.iter().flat_map(|service| port_connections(&state, service)));

    let is_selected = |end: &ConnectionEnd| end.kind == SERVICE && names.contains(end.name.as_str());
    connections.retain(|it| is_selected(&it.client) || is_selected(&it.server));
    connections
        .sort_by_cached_key(|it| (it.client.kind == SERVICE, it.client.label(), it.server.label(), it.port));

    let mut warnings = missing_nodes(&state, &reports);
    warnings.extend(services.iter().filter(|service| found.incomplete.contains(&service.id)).map(
        |service| {
            let name = &service.spec.name;
            format!(
                "connections of {name} are missing: it has too many destinations, or uses its host's network"
            )
        },
    ));
    Ok(Reply::json(&v1::Connections { connections, warnings }))
}

fn services_of<'a>(state: &'a State, stack: &str) -> Result<Vec<&'a Arc<Service>>, HttpError> {
    let services = Vec::from_iter(state.services().filter(|it| stack_of(&it.spec.labels) == Some(stack)));
    if services.is_empty() {
        return Err(HttpError::not_found(format!(
            "stack {} has no services: see `shoal stack ls`",
            Quoted(stack)
        )));
    }
    Ok(services)
}

fn missing_nodes(state: &State, reports: &[NodeTraffic]) -> Vec<String> {
    let describe = |(node, report): &NodeTraffic| {
        Some(format!(
            "the traffic of node {} is missing: {}",
            node_name(state.node(*node)?),
            report.as_ref().err()?
        ))
    };
    BTreeSet::from_iter(reports.iter().filter_map(describe)).into_iter().collect()
}

fn end(kind: &str, name: &impl ToString) -> ConnectionEnd {
    ConnectionEnd { kind: kind.to_owned(), name: name.to_string() }
}

fn link_json(state: &State, link: &Link, counts: FlowCounts) -> Option<Connection> {
    let service = |id: ServiceId| Some(end(SERVICE, &state.service(id)?.spec.name));
    let error = match counts {
        FlowCounts { refused: 1.., .. } => "refused",
        FlowCounts { unanswered: 1.., .. } => "no response",
        _ => "",
    };

    Some(Connection {
        client: service(link.from)?,
        server: match link.to {
            Target::Service(id) => service(id)?,
            Target::Address(address) => end("address", &address),
        },
        port: link.port,
        protocol: link.protocol.as_str().to_owned(),
        open: counts.open.into(),
        completed: counts.closed.into(),
        failed: counts.failed().into(),
        error: error.to_owned(),
    })
}

/// Has one entry for a host name that is served with and without TLS.
fn route_connections(context: &Context, state: &State) -> impl Iterator<Item = Connection> {
    let mut found = BTreeMap::<(String, String), Connection>::new();

    for route in ingress::routes(state, &context.api.node_metrics()) {
        let Some((service, port)) = route.target.rsplit_once(':').filter(|_| route.status != "off") else {
            continue;
        };
        let address = route.urls.first().and_then(|url| url.split_once("://"));
        let address = address.map_or(route.rule.as_str(), |(_, it)| it.trim_end_matches('/'));

        let connection =
            found.entry((address.to_owned(), route.target.clone())).or_insert_with(|| Connection {
                client: end("route", &address),
                server: end(SERVICE, &service),
                port: port.parse().unwrap_or_default(),
                protocol: "http".to_owned(),
                ..Connection::default()
            });
        connection.completed += route.responses.saturating_sub(route.errors);
        connection.failed += route.errors;

        if route.status == "no tasks" {
            connection.error = route.status;
        } else if route.errors > 0 {
            "server errors".clone_into(&mut connection.error);
        }
    }
    found.into_values()
}

fn port_connections(state: &State, service: &Service) -> Vec<Connection> {
    let counts = task_counts(state, service);
    let error = if counts.running == 0 && counts.desired > 0 { "no tasks" } else { "" };

    let ports = service.spec.endpoint.ports.iter().filter(|port| port.published_port != 0);
    ports
        .map(|port| Connection {
            client: end("port", &port.published_port),
            server: end(SERVICE, &service.spec.name),
            port: port.target_port,
            protocol: port.protocol.as_str().to_owned(),
            error: error.to_owned(),
            ..Connection::default()
        })
        .collect()
}

pub(crate) async fn paths(
    context: &Context,
    ListRequestPaths { name }: ListRequestPaths,
) -> Handled<v1::RequestPaths> {
    let state = context.api.state()?;
    let mut services = services_of(&state, &name)?;
    services.retain(|service| ingress::has_routes(&state, service));

    let Some(settings) = state.ingress().enabled().filter(|_| !services.is_empty()) else {
        return Ok(Reply::json(&v1::RequestPaths::default()));
    };
    let omitted = services.split_off(services.len().min(PATH_SERVICES_MAX));

    let nodes = state.nodes().filter(|node| settings.runs_on(node)).map(|node| node.id).collect();
    let query = TrafficQuery::Paths(services.iter().map(|service| service.id).collect());
    let reports = context.api.traffic(nodes, query).await;

    let mut paths = Vec::new();
    for service in services {
        let lists = reports.iter().flat_map(|(_, report)| report).flat_map(|report| &report.paths);
        let own = lists.filter(|(id, _)| *id == service.id).flat_map(|(_, paths)| paths.clone());
        paths.extend(
            top_paths(own, SERVICE_PATHS_MAX).into_iter().map(|(label, counts)| (service, label, counts)),
        );
    }
    paths.sort_by_key(|(.., counts)| std::cmp::Reverse(counts.weight()));

    let mut warnings = missing_nodes(&state, &reports);
    warnings.extend(
        omitted.iter().map(|it| format!("the stack has too many routes to list those of {}", it.spec.name)),
    );

    let paths = paths.into_iter().map(|(service, label, counts)| path_json(service, label.as_str(), counts));
    Ok(Reply::json(&v1::RequestPaths { paths: paths.collect(), warnings }))
}

fn path_json(service: &Service, path: &str, counts: PathCounts) -> v1::RequestPath {
    v1::RequestPath {
        service: service.spec.name.clone(),
        path: path.to_owned(),
        requests: counts.requests,
        errors: counts.errors,
        mean_seconds: counts.total_us as f64 / counts.requests as f64 / 1e6,
        longest_seconds: counts.longest_us as f64 / 1e6,
    }
}
