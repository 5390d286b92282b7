//! Dashboard page that lists published ports and networks, with the services that use them.

use std::sync::Arc;

use askama::Template;
use shoal_api::extension::{Context, HttpError};
use shoal_core::model::{Network, PortMode};
use shoal_core::store::State;

use super::parts::{List, Part};
use super::view::{Page, render};
use super::{containers, rows};

#[derive(Template)]
#[template(path = "networks.html")]
struct NetworksPage<'a> {
    ports: &'a List,
    networks: &'a List,
}

#[derive(Template)]
#[template(path = "plain_row.html")]
struct PlainRow<'a> {
    id: &'a str,
    cells: Vec<Cell>,
}

/// A table cell, rendered as plain text if `link` is empty.
struct Cell {
    text: String,
    link: String,
}

impl Cell {
    fn text(text: impl Into<String>) -> Self {
        Self { text: text.into(), link: String::new() }
    }

    fn link(text: impl Into<String>, link: String) -> Self {
        Self { text: text.into(), link }
    }
}

fn row(id: String, cells: Vec<Cell>) -> Part {
    let row = PlainRow { id: &id, cells };
    Part::new(id.clone(), &row)
}

/// Renders the networks page.
pub(super) fn show(context: &Context, state: &State) -> Result<Page, HttpError> {
    let stats = context.api.mesh();
    let mut ports = Vec::new();
    let services = state.services().map(|service| {
        let (name, ports) = (&service.spec.name, &service.spec.endpoint.ports);
        (service.id.to_string(), name, rows::service_link(name), ports, "nodes running a task")
    });
    let containers = state.containers().filter(|container| !container.ports.is_empty()).map(|container| {
        let name = &container.name;
        (container.id.to_string(), name, containers::link(name), &container.ports, "the container's node")
    });
    for (owner, name, link, published, hosts) in services.chain(containers) {
        for port in published {
            let local = stats
                .ports
                .iter()
                .find(|local| local.service == *name && local.published == port.published_port);
            let published_on = if port.mode == PortMode::Host { hosts } else { "all nodes" };
            let id = format!("p-{}-{:?}-{owner}", port.published_port, port.protocol);
            let cells = vec![
                Cell::text(port.published_port.to_string()),
                Cell::link(name, link.clone()),
                Cell::text(port.target_port.to_string()),
                Cell::text(published_on),
                Cell::text(local.map_or_else(String::new, |local| {
                    if local.error.is_empty() { format!("{} open", local.open) } else { local.error.clone() }
                })),
            ];
            ports.push((port.published_port, row(id, cells)));
        }
    }
    ports.sort_by_key(|(port, _)| *port);
    let ports = List::new("ports", ports.into_iter().map(|(_, part)| part));
    let network = |network: &Arc<Network>| {
        let users = state
            .services()
            .filter(|service| service.spec.task.networks.iter().any(|used| used.network == network.id));
        let names: Vec<&str> = users.map(|service| service.spec.name.as_str()).collect();
        let cells = vec![Cell::text(&network.spec.name), Cell::text(names.join(", "))];
        row(format!("w-{}", network.id), cells)
    };
    let networks = List::new("networks", state.networks().map(network));
    let body = render(&NetworksPage { ports: &ports, networks: &networks })?;
    Ok(Page::new("Networks and ports", body, vec![ports, networks]))
}
