//! Dashboard page that lists the cluster containers.

use std::sync::Arc;

use askama::Template;
use shoal_api::extension::{HttpError, escape};
use shoal_api::status::describe_container;
use shoal_api_types::v1::Container;
use shoal_core::model::ClusterContainer;
use shoal_core::store::State;

use super::parts::{List, Part};
use super::rows;
use super::view::{Page, render};

/// Maximum number of listed containers. Others can be found by searching.
const CONTAINERS_MAX: usize = 200;

#[derive(Template)]
#[template(path = "containers.html")]
struct ContainersPage<'a> {
    search: &'a str,
    containers: &'a List,
}

#[derive(Template)]
#[template(path = "container_row.html")]
struct ContainerRow<'a> {
    id: &'a str,
    container: Container,
    image: String,
    ports: String,
    reserved: String,
}

/// Returns the URL that searches for a container.
pub(super) fn link(name: &str) -> String {
    format!("/ui/containers?q={}", escape(name))
}

/// Renders the containers whose name contains `search`.
pub(super) fn show(state: &State, search: &str) -> Result<Page, HttpError> {
    let containers = list(state, state.containers().filter(|container| container.name.contains(search)));
    let body = render(&ContainersPage { search, containers: &containers })?;
    Ok(Page::new("Containers", body, vec![containers]))
}

/// Renders container rows by name, with waiting containers first.
pub(super) fn list<'a>(state: &State, containers: impl Iterator<Item = &'a Arc<ClusterContainer>>) -> List {
    let mut all: Vec<_> = containers.collect();
    all.sort_by_key(|container| (container.message.is_empty(), &container.name));
    List::new("containers", all.into_iter().take(CONTAINERS_MAX).map(|container| row(state, container)))
}

fn row(state: &State, container: &ClusterContainer) -> Part {
    let id = format!("c-{}", container.id);
    let resources = &container.spec.resources;
    let cpus = (resources.nano_cpus > 0).then(|| format!("{} CPU", resources.nano_cpus as f64 / 1e9));
    let memory = (resources.memory_bytes > 0).then(|| rows::bytes_text(resources.memory_bytes));
    let row = ContainerRow {
        id: &id,
        container: describe_container(state, container),
        image: rows::image_name(&container.spec.image),
        ports: rows::ports_text(&container.ports),
        reserved: cpus.into_iter().chain(memory).collect::<Vec<_>>().join(", "),
    };
    Part::new(id.clone(), &row)
}
