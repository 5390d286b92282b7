//! The service catalog, as the Consul API reports it.

use std::collections::BTreeMap;

use serde::Deserialize;
use shoal_api::extension::{HttpError, escape};
use shoal_api_types::v1::operations::CONSUL_PATH;
use shoal_model::labels::CONSUL_API;

use super::cells;
use crate::ui::{Cell, Page, Table, Tone, alert, code, hash, markup};
use crate::visit::Visit;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Check {
    #[serde(rename = "CheckID")]
    id: String,
    name: String,
    node: String,
    service_name: String,
    status: String,
    output: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Instance {
    node: Node,
    service: Service,
    checks: Vec<Check>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Node {
    node: String,
    address: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Service {
    #[serde(rename = "ID")]
    id: String,
    address: String,
    #[serde(default)]
    port: u16,
    tags: Option<Vec<String>>,
}

impl Instance {
    fn address(&self) -> String {
        let Service { address, port, .. } = &self.service;
        let host = if address.is_empty() { &self.node.address } else { address };
        if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
    }
}

pub(crate) async fn list(visit: &Visit) -> Result<Page, HttpError> {
    let services: BTreeMap<String, Vec<String>> =
        visit.get(&format!("{CONSUL_PATH}/v1/catalog/services")).await?;
    let checks: Vec<Check> = visit.get(&format!("{CONSUL_PATH}/v1/health/state/any")).await?;
    let mut page = Page::new("Catalog");
    page.subtitle("Services and health checks for discovery through the Consul API and DNS.");
    let labels = visit.state.cluster().map(|cluster| &cluster.spec.labels);
    if labels.and_then(|labels| labels.get(CONSUL_API.key)).is_none_or(|value| value != "true") {
        let remedy = markup!(
            "The Consul API is off, so the catalog does not list the cluster's tasks. An administrator can turn it on with {}.",
            code("shoal cluster update --consul-api"),
        );
        page.block("off", alert(Tone::Info, remedy));
    }
    if page.tabs(visit, "/ui/catalog", &["Services", "Checks"]) == "Checks" {
        page.table(visit, checks_table(checks.iter()));
        return Ok(page);
    }
    let mut by_service: BTreeMap<&str, Vec<&Check>> = BTreeMap::new();
    checks.iter().for_each(|check| by_service.entry(&check.service_name).or_default().push(check));
    let of = |service: &str| by_service.get(service).map_or(&[][..], Vec::as_slice);
    let table = Table::new("services", &services, |(name, _)| format!("{:x}", hash(name)))
        .column("Name", |(name, _)| service_link(name))
        .column("Health", |(name, _)| health(of(name)))
        .column("Checks", |(name, _)| Cell::number(of(name).len() as u64))
        .column("Tags", |(_, tags)| cells::names(*tags))
        .wide_only()
        .empty(
            "No services",
            "Services appear here when they publish a port or register through the Consul API.",
        );
    page.table(visit, table);
    Ok(page)
}

pub(crate) async fn show(visit: &Visit, name: &str) -> Result<Page, HttpError> {
    let instances: Vec<Instance> =
        visit.get(&format!("{CONSUL_PATH}/v1/health/service/{}", escape(name))).await?;
    let mut page = Page::new(name);
    page.crumb("Catalog", "/ui/catalog");
    let table =
        Table::new("instances", &instances, |it| format!("{:x}", hash(&(&it.node.node, &it.service.id))))
            .title("Instances")
            .column("ID", |it| Cell::code(&it.service.id))
            .wide_only()
            .column("Node", |it| Cell::text(&it.node.node))
            .column("Address", |it| Cell::code(it.address()))
            .column("Health", |it| health(&Vec::from_iter(&it.checks)))
            .column("Tags", |it| cells::names(it.service.tags.iter().flatten()))
            .wide_only()
            .empty("No instances", "Nothing is registered under this name.");
    page.table(visit, table);
    // A node's own checks are repeated for each of its instances.
    let checks: BTreeMap<_, _> =
        instances.iter().flat_map(|it| &it.checks).map(|it| ((&it.node, &it.id), it)).collect();
    page.table(visit, checks_table(checks.into_values()).title("Checks"));
    Ok(page)
}

fn service_link(name: &str) -> Cell {
    Cell::link(name, format!("/ui/catalog/{}", escape(name)))
}

/// Returns the worst status.
fn health(checks: &[&Check]) -> Cell {
    let is_present = |status: &&str| checks.iter().any(|check| check.status == *status);
    Cell::status(["critical", "warning", "passing"].into_iter().find(is_present).unwrap_or("no checks"))
}

fn checks_table<'a>(checks: impl Iterator<Item = &'a Check>) -> Table<'a, &'a Check> {
    Table::new("checks", checks, |it| format!("{:x}", hash(&(&it.node, &it.id))))
        .column("Check", |it| Cell::text(&it.name))
        .column("Status", |it| Cell::status(&it.status))
        .column("Service", |it| service_link(&it.service_name))
        .wide_only()
        .column("Node", |it| Cell::text(&it.node))
        .column("Output", |it| Cell::text(&it.output))
        .wide_only()
        .empty("No checks", "Health checks of nodes, tasks and registered services appear here.")
}
