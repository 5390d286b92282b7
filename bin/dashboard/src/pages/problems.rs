//! The panel that lists problems, and their effect on a status.

use shoal_api::status::shown_problems;
use shoal_model::problems::{Object, Problem, Severity, Subject};

use super::without_cli_advice;
use crate::links;
use crate::ui::{Html, Page, link, markup, muted, status, with_code};

/// Returns the status word for an object with these problems, of which the most severe is first.
pub(super) fn health(problems: &[Problem]) -> Option<&'static str> {
    problems.first().map(|worst| if worst.severity == Severity::Critical { "unhealthy" } else { "warning" })
}

/// Adds the list of problems, unless it is empty.
pub(super) fn add_panel(page: &mut Page, problems: &[Problem]) {
    if problems.is_empty() {
        return;
    }

    let shown = shown_problems(problems);
    let omitted = problems.len() - shown.len();
    let more = (omitted > 0).then(|| markup!("<li>{}</li>", muted(format!("and {omitted} more"))));
    let rows: Html = shown.into_iter().map(problem_row).chain(more).collect();
    page.panel(
        "problems",
        "Needs attention",
        markup!(r#"<ul class="rows" aria-live="polite">{}</ul>"#, rows),
    );
}

fn problem_row(problem: &Problem) -> Html {
    let subject = match problem.subject.object() {
        Object::Cluster => "The cluster".into(),
        Object::Node { name, id } => link(name, &links::node(id)),
        Object::Service(name) => match &problem.subject {
            Subject::Stack { name, .. } => link(name, &links::stack(name)),
            _ => link(name, &links::service(name)),
        },
        Object::Container(name) => link(name, &links::container(name)),
    };
    markup!(
        "<li><span>{}</span> <span>{} {}<br>{}</span></li>",
        status(problem.severity.as_str()),
        subject,
        with_code(without_cli_advice(&problem.message())),
        muted(markup!("Remedy: {}", with_code(&problem.remedy())))
    )
}
