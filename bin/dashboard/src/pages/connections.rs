//! The live map of the connections between services.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_api::extension::HttpError;
use shoal_api::status::count;
use shoal_api_types::v1::operations::ListConnections;
use shoal_api_types::v1::{Connection, ConnectionEnd, Connections};
use tokio::sync::Semaphore;

use super::{add_warnings, services};
use crate::links;
use crate::ui::{Cell, Edge, Graph, Html, Page, Table, Tone, Vertex, badge, empty_state, hash, link, markup};
use crate::visit::Visit;

/// Each rendering also keeps the nodes watching.
const INTERVAL: Duration = Duration::from_secs(3);
const SERVICE: &str = "service";
/// Maximum number of outside addresses with a vertex of their own. Those with failures come first.
const ADDRESSES_MAX: usize = 12;
const OTHER_ADDRESSES: &str = "other addresses";
/// Maximum number of ports in the label of an edge.
const PORTS_MAX: usize = 3;
const EDGES_MAX: usize = 1_000;

/// Limits the number of layouts that are computed at once for administrators.
static PERMITS: Semaphore = Semaphore::const_new(1);

pub(crate) async fn show(visit: &Visit) -> Result<Page, HttpError> {
    let mut page = Page::new("Connections");
    page.subtitle("Which services talk to which. Select a service for its tasks and logs.");
    add(&mut page, visit, None).await?;
    Ok(page)
}

/// Adds the map and the table for a stack, or for all services.
pub(super) async fn add(page: &mut Page, visit: &Visit, stack: Option<&str>) -> Result<(), HttpError> {
    let Connections { connections, warnings } =
        visit.call(ListConnections { stack: stack.map(str::to_owned) }).await?;
    page.refresh_interval = Some(INTERVAL);
    add_warnings(page, "missing-connections", &warnings);

    let graph = graph(visit, &connections);
    let image = match graph.edges.len() {
        0 => Some(empty_state(
            "No connections",
            "They appear here while they are open, and for two more minutes.",
        )),
        1..=EDGES_MAX => {
            let draw = move || graph.html("Connections between services. The table below lists the same.");
            visit.context.run_blocking(&PERMITS, draw).await.ok().flatten()
        }
        _ => None,
    };

    let too_large =
        || empty_state("Too many connections for a map", "Open the map of one stack, or filter the table.");
    page.panel("connection-map", "Map", image.unwrap_or_else(too_large));
    if !connections.is_empty() {
        page.table(visit, table(visit, &connections));
    }
    Ok(())
}

fn graph(visit: &Visit, connections: &[Connection]) -> Graph {
    let outside = connections.iter().filter(|it| it.server.kind == "address");
    let mut drawn = BTreeSet::new();
    for (_, address) in BTreeSet::from_iter(outside.map(|it| (it.error.is_empty(), &it.server.name))) {
        drawn.extend((drawn.len() < ADDRESSES_MAX).then_some(address));
    }

    let key = |end: &ConnectionEnd| match end.kind.as_str() {
        "address" if !drawn.contains(&end.name) => (end.kind.clone(), OTHER_ADDRESSES.to_owned()),
        _ => (end.kind.clone(), end.label()),
    };
    let mut pairs = BTreeMap::<_, Vec<&Connection>>::new();
    for connection in connections {
        pairs.entry((key(&connection.client), key(&connection.server))).or_default().push(connection);
    }

    let ends = Vec::from_iter(BTreeSet::from_iter(pairs.keys().flat_map(|(from, to)| [from, to])));
    let position = |end| ends.binary_search(&end).unwrap_or_default();
    Graph {
        vertices: ends.iter().map(|(kind, name)| vertex(visit, kind, name)).collect(),
        edges: pairs.iter().map(|((from, to), all)| edge(position(from), position(to), all)).collect(),
    }
}

fn vertex(visit: &Visit, kind: &str, name: &str) -> Vertex {
    let Some(service) = visit.state.service_named(name).filter(|_| kind == SERVICE) else {
        let note = match kind {
            "port" => "published",
            "address" => "outside",
            kind => kind,
        };
        return Vertex { name: name.to_owned(), note: note.to_owned(), tone: Tone::Neutral, url: None };
    };

    let health = services::health(visit, service);
    Vertex {
        name: name.to_owned(),
        note: if health == "running" {
            format!("{} running", count(&visit.state, service).0)
        } else {
            health.to_owned()
        },
        tone: Tone::of(health),
        url: Some(services::url(service)),
    }
}

fn edge(from: usize, to: usize, connections: &[&Connection]) -> Edge {
    let text = |it: &Connection| {
        let port = if it.protocol == "udp" { it.port_text() } else { it.port.to_string() };
        if it.error.is_empty() { port } else { format!("{port} {}", it.error) }
    };
    let ports = BTreeSet::from_iter(connections.iter().map(|it| (it.error.is_empty(), it.port, text(it))));

    let mut label = Vec::from_iter(ports.iter().take(PORTS_MAX).map(|(.., text)| text.as_str()));
    label.extend((ports.len() > PORTS_MAX).then_some("…"));

    let sum = |count: fn(&Connection) -> u64| connections.iter().map(|it| count(it)).sum::<u64>();
    let (open, completed, failed) = (sum(|it| it.open), sum(|it| it.completed), sum(|it| it.failed));
    Edge {
        from,
        to,
        label: label.join(", "),
        description: format!("{open} open, {completed} completed, {failed} failed"),
        tone: if connections.iter().all(|it| it.error.is_empty()) { Tone::Neutral } else { Tone::Bad },
    }
}

fn table<'a>(visit: &'a Visit, connections: &'a [Connection]) -> Table<'a, &'a Connection> {
    let mut rows = Vec::from_iter(connections);
    rows.sort_by_key(|it| it.error.is_empty());

    let end =
        move |end: &ConnectionEnd| match visit.state.service_named(&end.name).filter(|_| end.kind == SERVICE)
        {
            Some(service) => Cell::link(&end.name, services::url(service)),
            None => Cell::text(end.label()),
        };
    let number = |count: u64| if count == 0 { Cell::default() } else { Cell::number(count) };
    let logs = |it: &Connection| match [&it.client, &it.server].into_iter().find(|end| end.kind == SERVICE) {
        Some(end) if !it.error.is_empty() => {
            markup!(" {}", link("Logs", &format!("{}?tab=logs", links::service(&end.name))))
        }
        _ => Html::default(),
    };

    Table::new("connections", rows, |it| {
        format!("{:x}", hash(&(it.client.label(), it.server.label(), it.port_text())))
    })
    .title("Open, or within the last two minutes")
    .column("Client", move |it| end(&it.client))
    .column("Server", move |it| end(&it.server))
    .column("Port", |it| Cell::code(it.port_text()).sorted_by(it.port.into()))
    .column("Open", move |it| number(it.open))
    .wide_only()
    .column("Completed", move |it| number(it.completed))
    .wide_only()
    .column("Failed", move |it| number(it.failed))
    .wide_only()
    .column("Error", move |it| match it.error.as_str() {
        "" => Cell::default(),
        error => Cell::html(markup!("{}{}", badge(Tone::Bad, error), logs(it))).matching(error),
    })
}
