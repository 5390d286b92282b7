//! Shows the releases of a stack: one with its steps and changes, the drift, and the history.

use shoal_api::extension::HttpError;
use shoal_api_types::v1::{ObjectChange, Release, ReleaseStep};
use shoal_model::TaskId;

use super::{changes, release_actions};
use crate::links;
use crate::pages::{cells, log_search, without_cli_advice};
use crate::ui::{
    Cell, Html, Page, Table, Tone, alert, capitalized, code, link, markup, muted, status, time_of_text,
};
use crate::visit::Visit;

/// Returns the release that the URL selects, or else the active or the latest one. `releases` has the
/// newest first.
pub(super) fn selected<'a>(visit: &Visit, releases: &'a [Release]) -> Result<Option<&'a Release>, HttpError> {
    let number = visit.parameter("release");
    if number.is_empty() {
        return Ok(releases.iter().rfind(|it| !it.is_finished()).or_else(|| releases.first()));
    }

    let found = releases.iter().find(|it| it.number.to_string() == number);
    found
        .map(Some)
        .ok_or_else(|| HttpError::not_found("the release does not exist, or is no longer retained"))
}

/// Adds a release with its result, and the output of its failed step.
pub(super) async fn add_result(page: &mut Page, visit: &Visit, release: &Release, all: &[Release]) {
    let failure = release.failure.as_ref();
    let cause = failure.map(|it| alert(Tone::Bad, capitalized(&it.message))).unwrap_or_default();
    page.panel(
        "release",
        &format!("Release {}", release.number),
        markup!("{}{}", summary(release, all), cause),
    );

    if let Some(task) = failure.and_then(|it| it.task_id.parse::<TaskId>().ok()) {
        log_search::add_last_lines(page, visit, task).await;
    }
}

pub(super) fn add_steps_and_changes(page: &mut Page, visit: &Visit, release: &Release) {
    let steps: Html = release.steps.iter().map(|it| step(visit, release, it)).collect();
    let steps = markup!(r#"<ul class="rows steps">{}</ul>"#, steps);
    if release.changes.is_empty() {
        page.panel("steps", "Steps", steps);
    } else {
        page.half_panel("steps", "Steps", steps);
        page.half_panel("changes", "Changes", changes::list(&release.changes, |_| String::new()));
    }
}

/// Returns the release from which the services differ, unless a later one that failed has made all
/// of these changes.
pub(super) fn drifted(releases: &[Release]) -> Option<&Release> {
    let latest = releases.first()?;
    let is_explained = |change: &ObjectChange| !latest.is_current && latest.changes.contains(change);
    releases.iter().find(|release| !release.drift.iter().all(is_explained))
}

pub(super) fn add_drift(page: &mut Page, releases: &[Release]) {
    if let Some(release) = drifted(releases) {
        let title = format!("Drift from release {}", release.number);
        page.panel("drift", &title, changes::list(&release.drift, |_| String::new()));
    }
}

pub(super) fn history<'a>(visit: &'a Visit, releases: &'a [Release]) -> Table<'a, &'a Release> {
    Table::new("releases", Vec::from_iter(releases), |it| it.number.to_string())
        .column("Release", |it| {
            let note = if it.is_current { " (current)" } else { "" };
            Cell::link(format!("{}{note}", it.number), url(it)).sorted_by(it.number.into())
        })
        .column("Status", |it| Cell::status(phase_word(&it.phase)))
        .column("Author", |it| Cell::text(it.made_by()))
        .wide_only()
        .column("Changes", |it| match it.rollback_to {
            Some(number) => Cell::text(format!("Rollback to release {number}")),
            None => match it.code.as_ref().filter(|code| !code.subject.is_empty()) {
                Some(code) => Cell::text(&code.subject),
                None => cells::names(it.changes.iter().map(|change| &change.name)),
            },
        })
        .wide_only()
        .column("Submitted", |it| cells::time(&it.created_at))
        .actions(move |it| Cell::html(release_actions::restore_button(visit, it)))
        .empty(
            "No releases",
            markup!("Deploy the stack with the editor or with {}.", code("shoal stack deploy")),
        )
}

fn summary(release: &Release, all: &[Release]) -> Html {
    let origin = match release.rollback_to {
        Some(number) => format!("Rollback to release {number}"),
        None => "Submitted".to_owned(),
    };
    let mut facts =
        vec![markup!("{} by <b>{}</b>, {}", origin, release.made_by(), time_of_text(&release.created_at))];
    if !release.commit.is_empty() {
        let subject = release.code.as_ref().map_or("", |it| &it.subject);
        facts.push(markup!("commit {} {}", code(&release.commit), subject));
    }
    if release.has_uncommitted_changes() {
        facts.push(markup!("{}", "with uncommitted changes"));
    }
    if !release.changed_variables.is_empty() {
        facts.push(markup!("new values of {}", release.changed_variables.join(", ")));
    }

    for other in all.iter().filter(|other| other.number != release.number) {
        let name = link(format!("release {}", other.number), &url(other));
        if !other.is_finished() {
            facts.push(markup!("{} is {}", name, phase_word(&other.phase)));
        } else if other.is_current {
            facts.push(markup!("{} is the last that succeeded", name));
        }
    }

    markup!(r#"<p class="release">{} {}</p>"#, status(&phase_word(&release.phase)), Html::join(facts, " · "))
}

fn step(visit: &Visit, release: &Release, step: &ReleaseStep) -> Html {
    let name = match visit.state.service_named(&step.service) {
        Some(_) => link(&step.name, &links::service(&step.service)),
        None => markup!("<b>{}</b>", &step.name),
    };
    let kind = match step.kind.as_str() {
        "job" => "job",
        "remove" => "removal",
        _ => "",
    };

    let mut notes = vec![Html::from(without_cli_advice(&step.progress))];
    if let Some(number) = step.release.filter(|_| !release.is_current && step.kind == "service") {
        notes.push(format!("now at release {number}").into());
    }
    if let Ok(task) = step.task_id.parse::<TaskId>() {
        notes.push(link("Output", &format!("/ui/log-search?task={task}")));
    }
    notes.retain(|note| !note.is_empty());

    markup!(
        "<li><span>{}</span><div>{} {}<p>{}</p></div></li>",
        status(&phase_word(&step.phase)),
        name,
        muted(kind),
        muted(Html::join(notes, " · ")),
    )
}

/// Returns the status word for a phase. `running` would be green, although the result is open.
fn phase_word(phase: &str) -> String {
    if phase == "running" { "in progress".to_owned() } else { phase.replace('_', " ") }
}

fn url(release: &Release) -> String {
    format!("{}?tab=history&release={}", links::stack(&release.stack), release.number)
}
