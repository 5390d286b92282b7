//! A task: what it uses, and a shell in its container.

use askama::Template;
use shoal_core::store::State;

use super::super::error::HttpError;
use super::super::handlers;
use super::parts::List;
use super::rows;
use super::view::{Page, render, tasks};

#[derive(Template)]
#[template(path = "task.html")]
struct TaskPage<'a> {
    name: &'a str,
    runs: bool,
    /// Where a shell begins, and where the curves are.
    shell: String,
    plots: String,
    tasks: &'a List,
}

/// Show it.
///
/// # Errors
/// 404 if there is none of that id.
pub(super) fn show(state: &State, id: &str) -> Result<Page, HttpError> {
    let task = handlers::tasks::resolve(state, id)?;
    let list = tasks(state, [&task].into_iter());
    let name = rows::slot_text(&task);
    let body = render(&TaskPage {
        name: &name,
        runs: !task.status.state.is_terminal(),
        shell: format!("/ui/shell?task={}", task.id),
        plots: format!("/ui/plots?task={}", task.id),
        tasks: &list,
    })?;
    Ok(Page::new(name, body, vec![list]))
}
