//! The list of cluster containers.

use std::sync::Arc;

use shoal_api::status::describe_container;
use shoal_model::ClusterContainer;
use shoal_state::store::State;

use super::{bytes_text, image_name, ports_text};
use crate::ui::{Cell, Page, Table, code, markup};
use crate::visit::Visit;

pub(crate) fn show(visit: &Visit) -> Page {
    let mut page = Page::new("Containers");
    page.subtitle("Standalone containers that were created through the cluster endpoint.");
    page.table(visit, table(&visit.state, visit.state.containers()));
    page
}

/// Returns a table of containers, sorted by name with the waiting ones first.
pub(super) fn table<'a>(
    state: &'a State,
    containers: impl Iterator<Item = &'a Arc<ClusterContainer>>,
) -> Table<'a, &'a Arc<ClusterContainer>> {
    let mut containers: Vec<_> = containers.collect();
    containers.sort_by_key(|container| (container.message.is_empty(), &container.name));
    let health = |container: &&Arc<ClusterContainer>| {
        let described = describe_container(state, container);
        Cell::status(if described.health.is_empty() { described.state } else { described.health })
    };
    let reschedule = |container: &&Arc<ClusterContainer>| {
        let described = describe_container(state, container);
        Cell::text(match described.generation {
            0 => described.reschedule,
            count => format!("{} ({count}×)", described.reschedule),
        })
    };
    Table::new("containers", containers, |container| container.id.to_string())
        .column("Name", |container| Cell::text(&container.name))
        .column("State", health)
        .column("Node", |container| super::node_cell(state, container.node))
        .column("Image", |container| Cell::code(image_name(&container.spec.image)))
        .wide_only()
        .column("Ports", |container| Cell::code(ports_text(&container.ports)))
        .wide_only()
        .column("Reserved", |container| Cell::text(reserved(container)))
        .wide_only()
        .column("Reschedule", reschedule)
        .wide_only()
        .column("Message", |container| Cell::text(&container.message))
        .empty(
            "No containers",
            markup!("Run {} against the cluster endpoint to create one.", code("docker run")),
        )
}

fn reserved(container: &ClusterContainer) -> String {
    let resources = &container.spec.resources;
    let cpus = (resources.nano_cpus > 0).then(|| format!("{} CPU", resources.nano_cpus as f64 / 1e9));
    let memory = (resources.memory_bytes > 0).then(|| bytes_text(resources.memory_bytes));
    cpus.into_iter().chain(memory).collect::<Vec<_>>().join(", ")
}
