//! The Git sources of a stack.

use shoal_api::extension::{HttpError, Permission};
use shoal_api_types::v1::operations::{InspectSource, ResumeSource};
use shoal_api_types::v1::{GitSource, StackSummary};

use crate::logs;
use crate::pages::{Outcome, cells};
use crate::ui::{
    Button, Cell, Details, Html, Page, Tone, alert, code, link_button, markup, muted, pre, status,
    time_of_text,
};
use crate::visit::Visit;

pub(super) const RESUME: &str = "resume-source";

/// Returns the sources of the stack and of its previews.
pub(super) async fn sources(visit: &Visit, stack: &str) -> Result<Vec<GitSource>, HttpError> {
    let names: Vec<String> = visit
        .state
        .sources()
        .iter()
        .filter(|it| it.stack == stack && !it.is_check)
        .map(|it| it.name())
        .collect();

    let mut found = Vec::new();
    for name in names {
        found.push(visit.call(InspectSource { name }).await?);
    }
    Ok(found)
}

/// Returns the origin of a stack's current release, for the list of stacks.
pub(super) fn cell(stack: &StackSummary) -> Cell {
    let commit = cells::commit(&stack.commit);
    let Some(source) = &stack.source else { return Cell::html(commit).matching(&stack.commit) };

    Cell::html(markup!("{} {} {}", status(&source.state), &source.branch, commit))
        .matching(format!("{} {} {}", source.state, source.branch, stack.commit))
}

pub(super) fn add_panel(page: &mut Page, visit: &Visit, source: &GitSource) {
    let mut details = Details::default()
        .row("Status", status(&source.state))
        .row("Repository", code(&source.url))
        .row("Branch", code(&source.branch))
        .row("Deployed commit", cells::commit(&source.commit))
        .row("Last successful poll", source.polled_at.as_deref().map_or_else(|| muted("never"), time_of_text))
        .row("Poll error", source.error.as_deref().map(pre).unwrap_or_default());

    for branch in &source.branches {
        if let Some(error) = &branch.error {
            let failure = markup!("{} of {}{}", cells::commit(&branch.commit), &branch.name, pre(error));
            details = details.row("Failed commit", failure);
        }
    }

    let title = if source.is_previews { "Git source of previews" } else { "Git source" };
    page.panel(
        &format!("git-{}", source.name),
        title,
        details.row("Action", resume_button(visit, source)).html(),
    );
}

/// Returns whether a source needs someone's attention.
pub(super) fn is_troubled(source: &GitSource) -> bool {
    source.is_suspended || source.error.is_some() || source.branches.iter().any(|it| it.error.is_some())
}

/// Adds the output of the builds.
pub(super) fn add_logs(page: &mut Page, visit: &Visit, sources: &[GitSource]) {
    let selected = sources.iter().find(|it| it.name == visit.parameter("source")).or_else(|| sources.first());
    let Some(source) = selected else { return };

    let visible = visit.state.service_named(&source.service).map(|service| service.id.to_string());
    let is_shared = visit.state.sources().iter().any(|it| it.name() == source.name && !it.is_administrator);
    let Some(service) = visible.or_else(|| is_shared.then(|| source.service.clone())) else {
        let notice = "This source deploys as an administrator, so deployers cannot read its build logs. The error \
                      of a failed commit is shown above.";
        page.block("logs", alert(Tone::Info, notice));
        return;
    };

    if sources.len() > 1 {
        let choice = |it: &GitSource| {
            link_button(&format!("Builds of {}", it.name), &visit.url_with(&[("source", &it.name)]), false)
        };
        page.block(
            "sources",
            markup!(r#"<p class="actions">{}</p>"#, sources.iter().map(choice).collect::<Html>()),
        );
    }
    page.block("logs", logs::viewer(visit, "service", &service));
}

pub(super) async fn resume(visit: &Visit) -> Result<Outcome, HttpError> {
    let name = visit.field("name")?.to_owned();
    visit.call(ResumeSource { name }).await?;
    Ok(Outcome::Reload)
}

fn resume_button(visit: &Visit, source: &GitSource) -> Html {
    let is_blocked = source.is_suspended || source.branches.iter().any(|it| it.error.is_some());
    if !is_blocked || !visit.context.allows(Permission::Deploy) {
        return Html::default();
    }

    let label = if source.is_suspended { "Resume" } else { "Retry" };
    let consequence =
        format!("The head of {} is deployed, even if it has failed or was rolled back.", source.branch);
    Button::new(label, RESUME)
        .field("name", &source.name)
        .confirm(format!("{label} the source {}?", source.name), consequence)
        .html()
}
