//! The preview of a deployment's changes.

use std::collections::BTreeMap;

use serde_json::json;
use shoal_api_types::v1::{Forecast, ObjectChange, Plan, RunningCounts, ServiceForecast};

use super::changes;
use super::editor::{list, locate};
use crate::input::BASE;
use crate::pages::counted;
use crate::ui::{Card, Html, Page, Tone, alert, diff, empty_state, markup};
use crate::visit::Visit;

pub(super) struct Preview<'a> {
    pub(super) stack: &'a str,
    pub(super) text: String,
    /// The file of the last deployment from the editor.
    pub(super) saved: Option<String>,
    pub(super) plan: Plan,
    pub(super) forecast: Forecast,
    pub(super) warnings: Vec<String>,
}

impl Preview<'_> {
    pub(super) fn page(&self, visit: &Visit) -> Page {
        let objects = &self.forecast.objects;
        let removed =
            Vec::from_iter(objects.iter().filter(|it| it.action == "remove").map(|it| it.name.as_str()));
        let mut page = Page::new(format!("Plan for {}", self.stack));
        page.crumb("Stacks", "/ui/stacks")
            .subtitle("Nothing has changed yet. Deploy submits this plan as one release.");
        page.action(self.buttons(visit, !removed.is_empty()));
        self.add_alerts(&mut page, &removed);
        add_forecast(
            &mut page,
            self.forecast.clone(),
            "The stack already matches this file. Deploying only saves the file.",
        );
        if let Some(saved) = &self.saved {
            page.panel("file", "Changes to the file", diff(saved, &self.text));
        }
        page
    }

    /// Returns the form that carries the text and the plan to the next step.
    fn buttons(&self, visit: &Visit, is_destructive: bool) -> Html {
        let plan = json!(self.plan).to_string();
        let fields = [("name", self.stack), (BASE, visit.base()), ("text", &self.text), ("plan", &plan)];
        let hidden = |(name, value): (&str, &str)| {
            markup!(r#"<input type="hidden" name="{}" value="{}">"#, name, value)
        };
        markup!(
            r#"<form method="post" class="actions">{}<button name="do" value="edit">Back to editor</button><button name="do" value="apply" class="primary{}">Deploy</button></form>"#,
            fields.into_iter().map(hidden).collect::<Html>(),
            if is_destructive { " danger" } else { "" },
        )
    }

    fn add_alerts(&self, page: &mut Page, removed: &[&str]) {
        if !removed.is_empty() {
            let message = markup!(
                "<b>These services are not in the file and will be removed:</b> {}. Their volumes are kept.",
                removed.join(", "),
            );
            page.block("removals", alert(Tone::Bad, message));
        }
        if !self.warnings.is_empty() {
            let warning = |warning: &String| match locate(warning) {
                (Some(line), message) => format!("Line {line}: {message}").into(),
                (None, message) => message.into(),
            };
            page.block("warnings", alert(Tone::Warning, list(self.warnings.iter().map(warning))));
        }
    }
}

/// Adds the effects of a release. `unchanged` is shown if it has none.
pub(super) fn add_forecast(page: &mut Page, mut forecast: Forecast, unchanged: &str) {
    // The preview lists the effects of the release, and not the release itself.
    forecast.objects.retain(|object| object.kind != "release");
    let Forecast { objects, tasks, .. } = &forecast;

    let count = |action: &str| objects.iter().filter(|it| it.action == action).count().to_string();
    let affected = tasks.started + tasks.stopped + tasks.replaced + tasks.moved + tasks.waiting;
    page.cards([
        Card::new("To create", count("create")),
        Card::new("To change", count("change")),
        Card::new("To remove", count("remove")),
        Card::new("Tasks affected", affected.to_string()),
    ]);

    let changes = match &objects[..] {
        [] => empty_state("Nothing would change", unchanged),
        all => changes::list(all, |object| note(&forecast, object)),
    };
    page.panel("changes", "Changes to the cluster", changes);
}

fn note(forecast: &Forecast, object: &ObjectChange) -> String {
    let service = forecast.services.iter().find(|it| object.kind == "service" && it.name == object.name);
    Vec::from_iter(object.allocations.iter().cloned().chain(service.into_iter().flat_map(notes))).join(" · ")
}

/// Describes the effect on a service's tasks.
fn notes(service: &ServiceForecast) -> Vec<String> {
    let mut counts: BTreeMap<(&str, &str), usize> = BTreeMap::new();
    for task in &service.tasks {
        *counts.entry((&task.action, &task.reason)).or_default() += 1;
    }
    let note = |((action, reason), count): ((&str, &str), usize)| {
        let tasks = counted(count, "task");
        match action {
            "wait" | "stay" => format!("{tasks} will {action}: {reason}"),
            _ => format!("{tasks} to {action}"),
        }
    };
    let mut notes: Vec<String> = counts.into_iter().map(note).collect();
    let RunningCounts { before, minimum, after } = service.running;
    if minimum < before.min(after) {
        notes.push(format!("{minimum} of {before} running at the lowest point"));
    }
    // The forecast describes the final state of the update in the present tense.
    match service.update_state.as_str() {
        "" => {}
        state if state.starts_with("update awaiting promotion") => {
            notes.push("the update will wait until you promote it".to_owned())
        }
        state => notes.push(format!("expected result: {state}")),
    }
    notes
}
