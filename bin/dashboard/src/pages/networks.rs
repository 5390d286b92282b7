//! The list of networks and published ports, with the services that use them.

use std::sync::Arc;
use std::time::Duration;

use shoal_model::{Network, NetworkKind, PortConfig, PortMode};
use shoal_state::store::State;

use super::services;
use crate::links;
use crate::ui::{Cell, Html, Page, Table, code, link, markup, natural_order};
use crate::visit::Visit;

/// Maximum number of services that are named per network.
const SERVICES_MAX: usize = 8;
/// Connection counts change without a commit.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) fn show(visit: &Visit) -> Page {
    let mut page = Page::new("Networks");
    page.subtitle("Networks connect services with each other, and published ports expose them to clients.");
    page.table(visit, networks(&visit.state)).table(visit, ports(visit));
    page.refresh_interval = Some(REFRESH_INTERVAL);
    page
}

fn networks(state: &State) -> Table<'_, &Arc<Network>> {
    let mut networks: Vec<_> = state.networks().collect();
    networks.sort_by_cached_key(|network| natural_order(&network.spec.name));
    let subnets = |network: &&Arc<Network>| {
        Cell::code(
            network.spec.pools.iter().map(|pool| pool.subnet.to_string()).collect::<Vec<_>>().join(" "),
        )
    };
    Table::new("networks", networks, |network| network.id.to_string())
        .title("Networks")
        .column("Name", |network| Cell::text(&network.spec.name))
        .column("Type", |network| Cell::text(kind(network)))
        .wide_only()
        .column("Subnets", subnets)
        .wide_only()
        .column("Services", |network| members(state, network))
        .empty("No networks", markup!("Create one with {}.", code("shoal network create")))
}

fn kind(network: &Network) -> String {
    let kind = match network.spec.kind {
        NetworkKind::Overlay { .. } => "overlay",
        NetworkKind::Ingress => "routing mesh",
        NetworkKind::Local(_) => "node-local",
    };
    let internal = if network.spec.internal { ", internal" } else { "" };
    format!("{kind}{internal}{}", if network.spec.attachable { ", attachable" } else { "" })
}

fn members(state: &State, network: &Network) -> Cell {
    let members: Vec<_> = state
        .services()
        .filter(|service| service.spec.task.networks.iter().any(|used| used.network == network.id))
        .collect();
    let named =
        members.iter().take(SERVICES_MAX).map(|service| link(&service.spec.name, &services::url(service)));
    let more =
        (members.len() > SERVICES_MAX).then(|| format!("{} more", members.len() - SERVICES_MAX).into());
    let names: Vec<&str> = members.iter().map(|service| service.spec.name.as_str()).collect();
    Cell::html(Html::join(named.chain(more), ", ")).matching(names.join(" "))
}

/// A port that a service or container publishes.
struct Port<'a> {
    config: &'a PortConfig,
    owner: &'a str,
    url: String,
    /// The nodes that open the port in host mode.
    hosts: &'static str,
}

fn ports(visit: &Visit) -> Table<'_, (usize, Port<'_>)> {
    let services = visit.state.services().map(|service| {
        (&service.spec.name, services::url(service), &service.spec.endpoint.ports, "nodes running a task")
    });
    let containers = visit.state.containers().map(|container| {
        (&container.name, links::container(&container.name), &container.ports, "the container's node")
    });
    let mut ports = Vec::new();
    for (owner, url, configs, hosts) in services.chain(containers) {
        ports.extend(configs.iter().map(|config| Port { config, owner, url: url.clone(), hosts }));
    }
    ports.sort_by_key(|port| port.config.published_port);
    let stats = visit.context.api.mesh();
    let connections = move |port: &Port<'_>| {
        let mut local = stats.ports.iter();
        match local.find(|local| local.service == port.owner && local.published == port.config.published_port)
        {
            Some(local) if local.error.is_empty() => Cell::text(format!("{} open", local.open)),
            Some(local) => Cell::text(&local.error),
            None => Cell::default(),
        }
    };
    let protocol = |port: &Port<'_>| format!("{:?}", port.config.protocol).to_lowercase();
    Table::new("ports", ports.into_iter().enumerate(), |(at, _)| at.to_string())
        .title("Published ports")
        .column("Port", move |(_, port)| {
            let number = port.config.published_port;
            Cell::code(format!("{number}/{}", protocol(port))).sorted_by(number.into())
        })
        .column("Service or container", |(_, port)| Cell::link(port.owner, port.url.clone()))
        .column("Target", |(_, port)| Cell::number(port.config.target_port.into()))
        .column("Published on", |(_, port)| {
            Cell::text(if port.config.mode == PortMode::Host { port.hosts } else { "all nodes" })
        })
        .wide_only()
        .column("Connections on this node", move |(_, port)| connections(port))
        .wide_only()
        .empty(
            "No published ports",
            markup!("Publish one with {}.", code("shoal service update --publish-add")),
        )
}
