//! Dashboard page for a task: its resource usage and a shell in its container.

use askama::Template;
use shoal_api::extension::{HttpError, resolve_task};
use shoal_core::store::State;

use super::parts::List;
use super::rows;
use super::view::{Page, render, tasks};

#[derive(Template)]
#[template(path = "task.html")]
struct TaskPage<'a> {
    name: &'a str,
    can_open_shell: bool,
    /// URL of the shell's event stream.
    shell_url: String,
    /// URL of the task's charts.
    charts_url: String,
    tasks: &'a List,
}

/// Renders the task page.
///
/// # Errors
/// 404 if the task does not exist.
pub(super) fn show(state: &State, id: &str) -> Result<Page, HttpError> {
    let task = resolve_task(state, id)?;
    let list = tasks(state, [&task].into_iter());
    let name = rows::slot_text(&task);
    let body = render(&TaskPage {
        name: &name,
        can_open_shell: !task.status.state.is_terminal(),
        shell_url: format!("/ui/shell?task={}", task.id),
        charts_url: format!("/ui/charts?task={}", task.id),
        tasks: &list,
    })?;
    Ok(Page::new(name, body, vec![list]))
}
