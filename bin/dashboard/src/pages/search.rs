//! Finds objects of all kinds by name, and services also by image and URL.

use shoal_api::extension::{HttpError, escape};
use shoal_api::status::{ingress, node_name};
use shoal_api_types::v1::Volume;
use shoal_api_types::v1::operations::ListVolumes;
use shoal_model::ContentKind;

use super::{contents, image_name, services, stacks};
use crate::links;
use crate::ui::{Cell, Page, Table, hash, link_button};
use crate::visit::Visit;

struct Found {
    kind: &'static str,
    name: String,
    url: String,
    details: String,
}

pub(crate) async fn show(visit: &Visit) -> Result<Page, HttpError> {
    let state = &visit.state;
    let mut all = Vec::new();
    let mut add =
        |kind, name: &str, url, details| all.push(Found { kind, name: name.to_owned(), url, details });
    for name in stacks::names(state) {
        add("Stack", name, links::stack(name), String::new());
    }
    for service in state.regular_services() {
        let kind = if service.spec.mode.is_job() { "Job" } else { "Service" };
        let mut details = vec![image_name(&service.spec.task.container.image)];
        details.extend(ingress::urls_of(state, service.id));
        add(kind, &service.spec.name, services::url(service), details.join(" "));
    }
    for node in state.nodes() {
        add(
            "Node",
            &node_name(node),
            links::node(node.id),
            super::nodes::labels_text(node.spec.labels.iter()),
        );
    }
    for Volume { name, .. } in visit.call(ListVolumes {}).await? {
        add("Volume", &name, links::volume(&name), String::new());
    }
    for (title, kind) in [("Secret", ContentKind::Secret), ("Config", ContentKind::Config)] {
        for item in contents::items(state, kind) {
            add(title, item.name(), contents::url(kind, item.name()), String::new());
        }
    }
    for name in state.networks().map(|network| &network.spec.name) {
        add("Network", name, format!("/ui/networks?q={}", escape(name)), String::new());
    }
    let mut page = Page::new("Search");
    let logs = format!("/ui/log-search?text={}", escape(visit.parameter("q")));
    page.action(link_button("Search the logs", &logs, false));
    let table = Table::new("found", all, |it| format!("{:x}", hash(&it.url)))
        .column("Name", |it| Cell::link(&it.name, it.url.clone()))
        .column("Kind", |it| Cell::text(it.kind))
        .column("Details", |it| Cell::code(&it.details))
        .wide_only();
    page.table(visit, table);
    Ok(page)
}
