//! The list of services.

use std::rc::Rc;
use std::sync::Arc;

use shoal_api::extension::now;
use shoal_api::status::count;
use shoal_control::orchestrator::task_counts;
use shoal_model::labels::stack_of;
use shoal_model::units::format_metric;
use shoal_model::{Metric, Service, ServiceMode};
use shoal_state::store::State;

use super::{image_name, jobs, ports_text, problems};
use crate::links;
use crate::ui::{Cell, Page, Table, Tone, code, link, markup, natural_order};
use crate::visit::Visit;

pub(crate) fn show(visit: &Visit) -> Page {
    let mut page = Page::new("Services");
    page.subtitle("Long-running workloads. Services that need attention come first.");
    page.table(visit, table(visit, long_running(visit)));
    page
}

/// Returns the services that are not jobs.
pub(super) fn long_running(visit: &Visit) -> impl Iterator<Item = &Arc<Service>> {
    visit.state.services().filter(|service| !service.spec.mode.is_job())
}

/// Summarizes a service in a status word, such as `running`, `updating` or `degraded`. A service with
/// a problem is never green.
pub(crate) fn health(visit: &Visit, service: &Service) -> &'static str {
    let word = task_health(&visit.state, service);
    match Tone::of(word) {
        Tone::Good | Tone::Neutral => {
            problems::health(visit.problems().of_service(&service.spec.name)).unwrap_or(word)
        }
        Tone::Info | Tone::Warning | Tone::Bad => word,
    }
}

fn task_health(state: &State, service: &Service) -> &'static str {
    if service.spec.mode.is_job() {
        return jobs::health(state, service);
    }
    let counts = task_counts(state, service);
    let is_running =
        || state.tasks_of_service(service.id).any(|task| task.is_live() && state.is_running(task));
    match service.update.as_ref().map(|update| &update.state) {
        Some(update) if update.awaits_promotion() => "awaiting promotion",
        Some(update) if update.is_paused() => "paused",
        Some(update) if update.is_under_way() && update.is_rollback() => "rolling back",
        Some(update) if update.is_under_way() => "updating",
        _ if matches!(service.spec.mode, ServiceMode::Replicated { replicas: 0 }) => "scaled to zero",
        _ if counts.completed > 0 && counts.completed >= counts.desired => "done",
        _ if !count(state, service).1 => "running",
        _ if is_running() => "degraded",
        _ => "down",
    }
}

/// Returns the URL of a service or job.
pub(super) fn url(service: &Service) -> String {
    if service.spec.mode.is_job() {
        links::job(&service.spec.name)
    } else {
        links::service(&service.spec.name)
    }
}

pub(super) fn stack_cell(service: &Service) -> Cell {
    stack_of(&service.spec.labels).map(|stack| Cell::link(stack, links::stack(stack))).unwrap_or_default()
}

/// Returns a table of services, sorted by name with the unhealthy ones first.
pub(crate) fn table<'a>(
    visit: &'a Visit,
    services: impl Iterator<Item = &'a Arc<Service>>,
) -> Table<'a, &'a Arc<Service>> {
    let state = &visit.state;
    let mut services: Vec<_> = services.collect();
    services.sort_by_cached_key(|service| {
        let tone = Tone::of(health(visit, service));
        (tone != Tone::Bad, tone != Tone::Warning, natural_order(&service.spec.name))
    });
    let samples = Rc::new(visit.context.api.node_metrics().services(state, now()));
    let usage = |metric: Metric| {
        let samples = Rc::clone(&samples);
        move |service: &&Arc<Service>| {
            let value = samples.get(&service.id).and_then(|sample| sample.get(metric)).map(f64::from);
            let cell =
                |value| Cell::text(format_metric(metric.name(), value)).sorted_by((value * 1e3) as u64);
            value.map(cell).unwrap_or_default()
        }
    };
    let hint = markup!("Deploy a {} or run {}.", link("stack", "/ui/stacks"), code("shoal service create"));
    Table::new("services", services, |service| service.id.to_string())
        .column("Name", |service| Cell::link(&service.spec.name, url(service)))
        .column("Status", |service| Cell::status(health(visit, service)))
        .column("Tasks", |service| Cell::text(count(state, service).0))
        .column("Stack", |service| stack_cell(service))
        .wide_only()
        .column("Image", |service| Cell::code(image_name(&service.spec.task.container.image)))
        .wide_only()
        .column("Address", |service| match ports_text(&service.spec.endpoint.ports) {
            ports if ports.is_empty() => super::ingress::urls_cell(state, &[service]),
            ports => Cell::code(ports),
        })
        .wide_only()
        .column("CPU", usage(Metric::Cpu))
        .wide_only()
        .column("Memory", usage(Metric::Memory))
        .wide_only()
        .empty("No services", hint)
}
