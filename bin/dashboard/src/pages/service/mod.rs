//! The page of a service or job.

mod actions;
mod configuration;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use shoal_api::extension::{HttpError, now, resolve_service};
use shoal_api::status::count;
use shoal_control::orchestrator::has_outdated_spec;
use shoal_control::scheduler::{NodeVerdict, Scheduler};
use shoal_model::labels::stack_of;
use shoal_model::units::format_metric;
use shoal_model::{CHANGES_MAX, Metric, ObjectId, Service, ServiceMode, Task};
use shoal_net::mesh::PortStats;
use shoal_state::store::State;

pub(crate) use self::actions::perform;
pub(super) use self::actions::{can_deploy, rollout_buttons};
use super::{bytes_text, counted, events, image_name, jobs, ports_text, services, tasks, without_cli_advice};
use crate::ui::{
    Card, Cell, Html, Page, Table, Tone, alert, capitalized, code, diff, empty_state, flatten, link, markup,
    muted, status, time,
};
use crate::visit::Visit;
use crate::{charts, links, logs, revisions};

/// Maximum number of nodes in the list that explains why pending tasks cannot be scheduled.
const REASONS_MAX: usize = 20;
/// Traffic statistics change without a commit.
const TRAFFIC_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) async fn show(visit: &Visit, name: &str) -> Result<Page, HttpError> {
    let state = &visit.state;
    let service = resolve_service(state, name)?;
    let mut page = header(visit, &service);
    let failed = service.update.as_ref().and_then(|update| update.state.failed_task());
    if let Some(task) = failed.filter(|_| visit.parameter("tab").is_empty()) {
        super::log_search::add_last_lines(&mut page, visit, task).await;
    }
    let mut tabs = vec!["Runs", "Tasks", "Logs", "Metrics", "Configuration", "Revisions", "Settings"];
    tabs.retain(|&tab| match tab {
        "Runs" => service.spec.mode.is_job(),
        "Settings" => can_deploy(visit),
        _ => true,
    });
    match page.tabs(visit, &services::url(&service), &tabs) {
        "Runs" => jobs::add_runs(page.cards(cards(visit, &service)), visit, &service),
        "Logs" => {
            page.block("logs", logs::viewer(visit, "service", &service.id.to_string()));
        }
        "Metrics" => add_metrics(&mut page, visit, &service),
        "Configuration" => configuration::add(&mut page, visit, visit.context.visible_spec(&service.spec)),
        "Revisions" => add_revisions(&mut page, visit, &service),
        "Settings" => actions::add_settings(&mut page, visit, &service),
        _ => {
            add_scheduling_problems(page.cards(cards(visit, &service)), state, &service);
            page.table(visit, tasks::table(visit, state.tasks_of_service(service.id)));
        }
    }
    Ok(page)
}

/// Returns a page with everything above the tabs.
fn header(visit: &Visit, service: &Service) -> Page {
    let mut page = Page::new(&service.spec.name);
    if service.spec.mode.is_job() {
        page.crumb("Jobs", "/ui/jobs");
    } else {
        page.crumb("Services", "/ui/services");
    }
    if let Some(stack) = stack_of(&service.spec.labels) {
        page.crumb(stack, &links::stack(stack));
    }
    page.badge(status(services::health(visit, service))).subtitle(summary(&visit.state, service));
    if can_deploy(visit) {
        actions::add_buttons(&mut page, service);
    }
    if let Some(message) = update_message(&visit.state, service) {
        page.block("update", message);
    }
    super::problems::add_panel(&mut page, visit.problems().of_service(&service.spec.name));
    page
}

fn summary(state: &State, service: &Service) -> Html {
    let mode = match service.spec.mode {
        ServiceMode::Replicated { replicas } => counted(replicas as usize, "replica"),
        ServiceMode::Global => "One task per node".to_owned(),
        ServiceMode::ReplicatedJob { completions, concurrent } => {
            format!("{}, {concurrent} at a time,", counted(completions as usize, "task"))
        }
        ServiceMode::GlobalJob => "One run per node".to_owned(),
    };
    let ports = &service.spec.endpoint.ports;
    let ports = if ports.is_empty() { Html::default() } else { markup!(" on {}", code(&ports_text(ports))) };
    let urls = shoal_api::status::ingress::urls_of(state, service.id);
    let urls =
        if urls.is_empty() { Html::default() } else { markup!(" at {}", super::ingress::url_links(&urls)) };
    markup!("{} of {}{}{}", mode, code(&image_name(&service.spec.task.container.image)), ports, urls)
}

/// Describes an update that is in progress, is paused, or was rolled back automatically.
fn update_message(state: &State, service: &Service) -> Option<Html> {
    let update = service.update.as_ref()?;
    if update.state.is_completed() && update.state.failure().is_none() {
        return None;
    }
    let text = shoal_api::status::update_failure(state, service).unwrap_or_else(|| update.to_string());
    let text = capitalized(without_cli_advice(&text));
    if !update.state.is_under_way() || update.state.awaits_promotion() {
        let tone = if update.state.awaits_promotion() { Tone::Info } else { Tone::Warning };
        let failed = update.state.failed_task().filter(|id| state.task(*id).is_some());
        let log = failed.map(|id| link("View the task's log", &links::task(id))).unwrap_or_default();
        return Some(alert(tone, markup!("{}. {}", text.trim_end_matches('.'), log)));
    }
    Some(alert(Tone::Info, markup!("{} {}", text, update_meter(state, service))))
}

/// Shows how many tasks are up to date. It counts slots, because a canary or a task that starts
/// first runs in addition to the task that it replaces.
pub(super) fn update_meter(state: &State, service: &Service) -> Html {
    let mut slots = BTreeMap::new();
    for task in state.tasks_of_service(service.id).filter(|task| task.is_live()) {
        *slots.entry(task.slot).or_insert(false) |=
            state.is_running(task) && !has_outdated_spec(state, service, task);
    }
    markup!(
        r#"<span class="meter"><progress aria-label="Updated tasks" value="{0}" max="{1}"></progress> {0} of {1} tasks up to date</span>"#,
        slots.values().filter(|is_updated| **is_updated).count().to_string(),
        slots.len().to_string(),
    )
}

fn revision_card(state: &State, service: &Service) -> Card {
    let id = ObjectId::Service(service.id);
    let current = revisions::revision(state, id, u64::MAX);
    let changed_at = state.changes(id).last().map_or(service.meta.created_at, |change| change.at);
    let note = match service.update.as_ref().filter(|update| update.state.is_completed()) {
        Some(update) if update.state.is_rollback() => "Rollback completed".into(),
        Some(_) => "Update completed".into(),
        None => markup!("Changed {}", time(changed_at)),
    };
    // Scaling, or rolling back to the running configuration, makes a revision but replaces no task.
    let live = state.tasks_of_service(service.id).filter(|task| task.is_live());
    let up_to_date = live.filter(|task| !has_outdated_spec(state, service, task));
    let newest = up_to_date.map(|task| task.spec_version).max();
    let note = match newest.and_then(|version| revisions::revision(state, id, version)) {
        Some(number) if Some(number) < current => markup!("{}. Same tasks as r{}", note, number.to_string()),
        _ => note,
    };
    Card::new("Revision", current.map_or_else(|| "–".to_owned(), |number| number.to_string())).note(note)
}

fn cards(visit: &Visit, service: &Service) -> Vec<Card> {
    let state = &visit.state;
    let revision = revision_card(state, service);
    let (tasks, is_degraded) = count(state, service);
    if service.spec.mode.is_job() {
        return jobs::cards(state, service)
            .into_iter()
            .chain([Card::new("Tasks", tasks), revision])
            .collect();
    }
    let tasks = match state.scale(service.id) {
        _ if is_degraded => Card::new("Tasks", tasks).note("Some are not running").tone(Tone::Warning),
        Some(scale) => Card::new("Tasks", tasks).note(markup!(
            "Autoscaled {} {}",
            time(scale.at),
            format!("from {} to {} tasks: {}", scale.from, scale.to, scale.why),
        )),
        None => Card::new("Tasks", tasks).note("Running / desired"),
    };
    let samples = visit.context.api.node_metrics().services(state, now());
    let usage =
        |name, metric: Metric, note| match samples.get(&service.id).and_then(|sample| sample.get(metric)) {
            Some(value) => Card::new(name, format_metric(metric.name(), value.into())).note(note),
            None => Card::new(name, "–").note("No metrics"),
        };
    vec![
        tasks,
        revision,
        usage("CPU", Metric::Cpu, "Cores, all tasks"),
        usage("Memory", Metric::Memory, "All tasks"),
    ]
}

/// Explains for each ineligible node why it cannot run the service's pending tasks.
fn add_scheduling_problems(page: &mut Page, state: &State, service: &Service) {
    let is_pending = |task: &Arc<Task>| task.is_live() && tasks::health(state, task) == "waiting";
    if !state.tasks_of_service(service.id).any(is_pending) {
        return;
    }
    let explained = Scheduler::new(state).explain_waiting(state, service, now());
    let row = |node: &NodeVerdict| {
        let causes: Vec<&str> = node.rejections.iter().map(|rejection| rejection.why.as_str()).collect();
        markup!("<li>{} <span>{}</span></li>", link(&node.name, &links::node(node.node)), causes.join("; "))
    };
    let rejected = explained.iter().flat_map(|one| &one.nodes).filter(|node| !node.fits());
    let rows: Html = rejected.take(REASONS_MAX).map(row).collect();
    if !rows.is_empty() {
        page.panel("reasons", "Why tasks are waiting", markup!(r#"<ul class="rows">{}</ul>"#, rows));
    }
}

fn add_metrics(page: &mut Page, visit: &Visit, service: &Service) {
    page.block("metrics", charts::placeholder("service", &service.id.to_string()));
    let stats = visit.context.api.mesh();
    let ports: Vec<&PortStats> =
        stats.ports.iter().filter(|port| port.service == service.spec.name).collect();
    if ports.is_empty() {
        return;
    }
    let first_byte = |port: &&PortStats| match port.first_byte.count() {
        0 => Cell::default(),
        count => Cell::text(format_metric("latency", port.first_byte.sum_us as f64 / count as f64 / 1e6)),
    };
    let table = Table::new("traffic", ports, |port| format!("{}-{:?}", port.published, port.protocol))
        .title("Traffic through this node")
        .column("Port", |port| Cell::number(port.published.into()))
        .column("Open", |port| Cell::text(port.open.to_string()))
        .column("Accepted", |port| Cell::number(port.accepted))
        .column("Refused", |port| Cell::number(port.refused))
        .column("Received", |port| Cell::text(bytes_text(port.bytes_in)).sorted_by(port.bytes_in))
        .wide_only()
        .column("Sent", |port| Cell::text(bytes_text(port.bytes_out)).sorted_by(port.bytes_out))
        .wide_only()
        .column("Time to first byte", first_byte)
        .wide_only();
    page.table(visit, table).refresh_interval = Some(TRAFFIC_INTERVAL);
}

fn add_revisions(page: &mut Page, visit: &Visit, service: &Service) {
    let text = |spec| flatten(&visit.context.visible_spec(spec));
    let changes = match &service.previous_spec {
        Some(previous) => diff(&text(previous), &text(&service.spec)),
        None if visit.state.changes(ObjectId::Service(service.id)).len() > 1 || service.update.is_some() => {
            empty_state(
                "No previous configuration",
                "There is nothing to roll back to, for example because a rollback discarded it. The history lists the changes.",
            )
        }
        None => empty_state("No previous configuration", "This service has not been updated."),
    };
    page.panel("diff", "Changes since the previous configuration", changes);
    let revisions = Table::new("retained", visit.state.revisions(service.id).rev(), |it| it.0.to_string())
        .title("Retained revisions")
        .column("Revision", |(number, _)| Cell::text(number.to_string()))
        .column("Image", |(_, task)| Cell::html(code(&image_name(&task.container.image))))
        .column("Action", |(number, task)| match **task == service.spec.task {
            true => Cell::text("Matches the current tasks"),
            false if can_deploy(visit) => {
                Cell::html(actions::restore_button(service, *number, &task.container.image).html())
            }
            false => Cell::default(),
        })
        .empty("No revisions", "The latest revisions are listed here, and can be restored.");
    page.table(visit, revisions);
    page.table(visit, events::history(&visit.state, ObjectId::Service(service.id)));
    let note = format!(
        "The cluster keeps the previous configuration, the tasks of up to 10 revisions, and a summary of \
         the last {CHANGES_MAX} changes. Changes to values that are hidden from you do not appear in the comparison."
    );
    page.block("retention", muted(note));
}
