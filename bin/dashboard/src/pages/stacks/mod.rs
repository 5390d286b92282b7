//! Stacks: the list, a stack's page, and the editor with its plan.

mod backups;
mod changes;
pub(crate) mod deploy;
mod edit;
pub(crate) mod editor;
mod git;
mod host_names;
mod paths;
mod plan;
mod previews;
mod release;
mod release_actions;
mod source;
pub(crate) mod stack;
mod summary;
mod variables;

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_api::extension::Permission;
use shoal_api::status::describe_stack;
use shoal_api_types::v1::StackSummary;
use shoal_model::labels::stack_of;
use shoal_model::release::ReleasePhase;
use shoal_model::{Service, Timestamp};
use shoal_state::store::State;

use super::{cells, counted, problems, services};
use crate::links;
use crate::ui::{Cell, Html, Page, Table, Tone, badge, code, link_button, markup, status};
use crate::visit::Visit;

/// The path segment of the editor for a new stack. No stack name starts with an underscore.
pub(crate) const NEW: &str = "_new";

/// The services of a stack, sorted by name.
struct Stack<'a> {
    name: &'a str,
    services: Vec<&'a Arc<Service>>,
}

impl<'a> Stack<'a> {
    fn named(state: &'a State, name: &'a str) -> Self {
        let mut services: Vec<_> =
            state.regular_services().filter(|it| stack_of(&it.spec.labels) == Some(name)).collect();
        services.sort_by_key(|service| &service.spec.name);
        Self { name, services }
    }

    fn all(state: &'a State) -> Vec<Self> {
        // A source may not have made a release, and the first release may not have created a service.
        let followed = state.sources().iter().filter(|it| !it.is_check).map(|it| it.stack.as_str());
        let mut stacks: BTreeMap<_, _> = state
            .releases()
            .stacks()
            .chain(followed)
            .map(|name| (name, Self { name, services: Vec::new() }))
            .collect();

        for service in state.regular_services() {
            let Some(name) = stack_of(&service.spec.labels) else { continue };
            stacks.entry(name).or_insert_with(|| Self { name, services: Vec::new() }).services.push(service);
        }
        stacks.into_values().collect()
    }

    /// Returns the status of the release in progress. Without one, returns that of the problem,
    /// service or failed release that needs attention most.
    fn health(&self, visit: &Visit) -> &'static str {
        let releases = visit.state.releases();
        let phase =
            releases.active(self.name).or_else(|| releases.latest(self.name)).map(|it| it.status.phase);
        let result = match phase {
            Some(ReleasePhase::Waiting | ReleasePhase::Running) => return "updating",
            Some(ReleasePhase::AwaitingPromotion) => return "awaiting promotion",
            Some(ReleasePhase::RollingBack) => return "rolling back",
            Some(ReleasePhase::Failed) => Some("failed"),
            Some(ReleasePhase::RolledBack) => Some("rolled back"),
            Some(ReleasePhase::Succeeded | ReleasePhase::Canceled | ReleasePhase::Superseded) | None => None,
        };

        let urgency = |word: &&str| {
            // A running service takes precedence over a job that has not run yet or has succeeded.
            let tone = if *word == "scheduled" { Tone::Neutral } else { Tone::of(word) };
            let tones = [Tone::Neutral, Tone::Good, Tone::Info, Tone::Warning, Tone::Bad];
            (tones.iter().position(|it| *it == tone), *word == "running")
        };

        // Of equally urgent words, the last is chosen.
        problems::health(visit.problems().of_stack(self.name))
            .into_iter()
            .chain(self.services.iter().map(|service| services::health(visit, service)))
            .chain(result)
            .max_by_key(urgency)
            .unwrap_or("empty")
    }

    fn summary(&self, state: &State) -> StackSummary {
        describe_stack(state, self.name, self.services.len() as u64)
    }

    fn running_tasks(&self, state: &State) -> u64 {
        let tasks = self.services.iter().flat_map(|service| state.tasks_of_service(service.id));
        tasks.filter(|task| task.is_live() && state.is_running(task)).count() as u64
    }

    fn updated_at(&self, state: &State) -> Timestamp {
        let released_at = state.releases().latest(self.name).map(|release| release.meta.updated_at);
        self.services
            .iter()
            .map(|service| service.meta.updated_at)
            .chain(released_at)
            .max()
            .or_else(|| {
                state.sources().iter().find(|it| it.stack == self.name).map(|it| it.status.created_at)
            })
            .unwrap_or_default()
    }
}

pub(super) fn names(state: &State) -> impl Iterator<Item = &str> {
    Stack::all(state).into_iter().map(|stack| stack.name)
}

pub(crate) fn list(visit: &Visit) -> Page {
    let mut page = Page::new("Stacks");
    page.subtitle("Applications that are deployed from a Compose file.");
    let hint = if visit.context.allows(Permission::Deploy) {
        page.action(link_button("New stack", &format!("/ui/stacks/{NEW}"), true));
        markup!("Select New stack to paste a Compose file, or run {}.", code("shoal stack deploy"))
    } else {
        "Stacks appear here when someone deploys them.".into()
    };
    let state = &visit.state;
    let table =
        Table::new("stacks", Stack::all(state), |stack| format!("{:x}", crate::ui::hash(&stack.name)))
            .column("Name", |stack| Cell::link(stack.name, links::stack(stack.name)))
            .column("Status", |stack| Cell::status(stack.health(visit)))
            .column("Release", |stack| release_cell(&stack.summary(state)))
            .wide_only()
            .column("Source", |stack| git::cell(&stack.summary(state)))
            .wide_only()
            .column("URL", |stack| super::ingress::urls_cell(state, &stack.services))
            .column("Services", |stack| cells::services(stack.services.iter().map(|it| &it.spec.name)))
            .wide_only()
            .column("Running tasks", |stack| Cell::number(stack.running_tasks(state)))
            .wide_only()
            .column("Updated", |stack| Cell::time(stack.updated_at(state)))
            .wide_only()
            .empty("No stacks", hint);
    page.table(visit, table);
    page
}

fn release_cell(stack: &StackSummary) -> Cell {
    let number = stack.release.map(|it| it.to_string()).unwrap_or_default();

    let mut parts = vec![Html::from(&number)];
    if !stack.drift.is_empty() {
        parts.push(status("drift"));
    }
    if let Some(count @ 1..) = stack.previews {
        parts.push(badge(Tone::Neutral, &counted(count as usize, "preview")));
    }
    Cell::html(Html::join(parts, " ")).matching(number)
}
