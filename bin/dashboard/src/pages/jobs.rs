//! The list of jobs, and the runs of one job.

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_api::extension::now;
use shoal_control::problems::failed_job_task;
use shoal_model::{Service, Slot, Task, TaskState, Timestamp, units};
use shoal_state::store::State;

use super::{counted, service, services, tasks};
use crate::links;
use crate::ui::{Button, Card, Cell, Html, Page, Table, code, markup, natural_order, time};
use crate::visit::Visit;

/// A run of a job, reconstructed from the tasks that the cluster retains.
struct Run<'a> {
    /// Oldest first, and never empty.
    tasks: Vec<&'a Arc<Task>>,
}

impl Run<'_> {
    fn started_at(&self) -> Timestamp {
        self.tasks.first().map(|task| task.meta.created_at).unwrap_or_default()
    }

    /// Returns the number of slots that have a completed task, and the number of slots.
    fn progress(&self) -> (usize, usize) {
        let mut slots: BTreeMap<Slot, bool> = BTreeMap::new();
        for task in &self.tasks {
            *slots.entry(task.slot).or_default() |= task.status.state == TaskState::Complete;
        }
        (slots.values().filter(|is_complete| **is_complete).count(), slots.len())
    }

    fn is_active(&self) -> bool {
        self.tasks.iter().any(|task| task.is_live())
    }

    fn failed_task(&self) -> Option<&Arc<Task>> {
        self.tasks
            .iter()
            .copied()
            .rfind(|task| matches!(task.status.state, TaskState::Failed | TaskState::Rejected))
    }

    fn result(&self) -> &'static str {
        let (completed, slots) = self.progress();
        match completed == slots {
            true => "succeeded",
            false if self.is_active() && self.failed_task().is_some() => "restarting",
            false if self.is_active() => "running",
            false => "failed",
        }
    }

    fn duration(&self) -> Cell {
        // `meta.updated_at` is not the end, because it changes again when the next run starts.
        let end = self.tasks.iter().map(|task| task.status.at).max().filter(|_| !self.is_active());
        let duration = end.map(|end| end.since(self.started_at()));
        let cell = |duration| Cell::text(units::format_duration(duration)).sorted_by(duration.as_secs());
        duration.map(cell).unwrap_or_default()
    }

    /// Links to the task that explains the result: the last one that failed, or else the last one.
    fn log_link(&self) -> Cell {
        let task = self.failed_task().or_else(|| self.tasks.last().copied());
        task.map(|task| Cell::link(tasks::name(task), links::task(task.id))).unwrap_or_default()
    }
}

/// Returns the runs of a job, newest first.
fn runs<'a>(state: &'a State, job: &Service) -> Vec<Run<'a>> {
    let mut tasks: Vec<_> = state.tasks_of_service(job.id).collect();
    tasks.sort_by_key(|task| (task.meta.created_at, task.id));
    let mut runs: BTreeMap<u64, Vec<_>> = BTreeMap::new();
    for task in tasks {
        runs.entry(state.run_of(task).unwrap_or(task.spec_version)).or_default().push(task);
    }
    runs.into_values().rev().map(|tasks| Run { tasks }).collect()
}

/// Returns the result of the latest run as a status word. A job stays failed until it succeeds.
pub(super) fn health(state: &State, job: &Service) -> &'static str {
    if failed_job_task(state, job).is_some() {
        return "failed";
    }

    let without_runs = if job.spec.is_scheduled() { "scheduled" } else { "no runs" };
    runs(state, job).first().map_or(without_runs, Run::result)
}

/// Returns a job's cron expression and the time of its next run.
fn schedule(state: &State, job: &Service) -> Option<(String, Option<Timestamp>)> {
    let schedule = job.spec.settings().job().ok()?.schedule?;
    let status = state.schedule(job.id).filter(|status| status.schedule == schedule.text);
    let next = schedule.next_after(now().max(status.map(|status| status.decided).unwrap_or_default()));
    Some((schedule.text, next))
}

fn last_run_at(state: &State, job: &Service) -> Option<Timestamp> {
    runs(state, job).first().map(Run::started_at)
}

pub(super) fn run_button(job: &Service) -> Button {
    let consequence = if job.spec.is_scheduled() {
        "This starts a run in addition to the scheduled ones."
    } else {
        "This starts a new run and stops the current one, if any."
    };
    Button::new("Run now", "restart").confirm(format!("Run {} now?", job.spec.name), consequence)
}

pub(crate) fn show(visit: &Visit) -> Page {
    let state = &visit.state;
    let mut jobs: Vec<_> = state.regular_services().filter(|service| service.spec.mode.is_job()).collect();
    jobs.sort_by_cached_key(|job| natural_order(&job.spec.name));
    let run = |job: &&Arc<Service>| {
        let button = service::can_deploy(visit).then(|| run_button(job).field("name", &job.spec.name));
        button.map(|button| Cell::html(button.html())).unwrap_or_default()
    };
    let table = Table::new("jobs", jobs, |job| job.id.to_string())
        .column("Name", |job| Cell::link(&job.spec.name, services::url(job)))
        .column("Status", |job| Cell::status(services::health(visit, job)))
        .column("Stack", |job| services::stack_cell(job))
        .wide_only()
        .column("Schedule", |job| schedule(state, job).map(|(text, _)| Cell::code(text)).unwrap_or_default())
        .wide_only()
        .column("Last run", |job| last_run_at(state, job).map(Cell::time).unwrap_or_default())
        .wide_only()
        .column("Next run", |job| {
            schedule(state, job).and_then(|(_, next)| next).map(Cell::time).unwrap_or_default()
        })
        .wide_only()
        .actions(run)
        .empty("No jobs", markup!("Create one with {}.", code("shoal service create --mode replicated-job")));
    let mut page = Page::new("Jobs");
    page.subtitle("Workloads that run to completion, once or on a schedule.").table(visit, table);
    page
}

/// Returns the summary cards of a job's page.
pub(super) fn cards(state: &State, job: &Service) -> [Card; 2] {
    let or_dash = |at: Option<Timestamp>| at.map_or_else(|| Html::from("–"), time);
    let next = match schedule(state, job) {
        Some((text, next)) => Card::new("Next run", or_dash(next)).note(code(&text)),
        None => Card::new("Next run", "–").note("No schedule"),
    };
    [Card::new("Last run", or_dash(last_run_at(state, job))).note(health(state, job)), next]
}

/// Adds the tables of a job's runs and of the runs that its schedule skipped.
pub(super) fn add_runs(page: &mut Page, visit: &Visit, job: &Service) {
    let progress = |run: &Run<'_>| {
        let (completed, slots) = run.progress();
        Cell::text(format!("{completed}/{slots}"))
    };
    let key = |run: &Run<'_>| run.tasks.first().map(|task| task.id.to_string()).unwrap_or_default();
    let table = Table::new("runs", runs(&visit.state, job), key)
        .column("Started", |run| Cell::time(run.started_at()))
        .column("Result", |run| Cell::status(run.result()))
        .column("Duration", Run::duration)
        .wide_only()
        .column("Completed", progress)
        .wide_only()
        .column("Log", Run::log_link)
        .empty("No runs yet", "Runs are listed for as long as the cluster retains their tasks.");
    page.table(visit, table);
    let Some(status) = visit.state.schedule(job.id).filter(|status| !status.skipped.is_empty()) else {
        return;
    };
    let skipped = Table::new("skipped", status.skipped.iter().rev(), |skipped| skipped.due.0.to_string())
        .title("Skipped runs")
        .column("Due", |skipped| Cell::time(skipped.due))
        .column("Count", |skipped| {
            Cell::text(counted(skipped.count as usize, "run")).sorted_by(skipped.count)
        })
        .column("Reason", |skipped| Cell::text(skipped.why.text()));
    page.table(visit, skipped);
}
