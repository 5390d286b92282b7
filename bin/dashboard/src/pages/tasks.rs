//! The table of tasks, which the pages of services and nodes show.

use std::cmp::Reverse;
use std::sync::Arc;

use shoal_api::extension::now;
use shoal_api::status::{task_message, task_status};
use shoal_model::{Slot, Task, TaskState};
use shoal_state::store::State;

use super::{image_name, node_cell};
use crate::links;
use crate::revisions::release;
use crate::ui::{Cell, Table, muted, with_code};
use crate::visit::Visit;

/// Returns a status word. The replacement of a crashed task is `restarting` during its delay.
pub(super) fn health(state: &State, task: &Task) -> &'static str {
    match task_status(state, task) {
        "waiting" if task.start_after.is_some_and(|at| at > now()) => "restarting",
        status => status,
    }
}

/// Returns a slot name such as `web.1`. For a global service, returns only the service name, since
/// the node is shown separately.
pub(super) fn name(task: &Task) -> String {
    match task.slot {
        Slot::Replica(number) => format!("{}.{number}", task.service_name),
        Slot::Node(_) => task.service_name.to_string(),
    }
}

/// Returns a table of the tasks that should be running, by slot, followed by the stopped tasks,
/// newest first.
pub(crate) fn table<'a>(
    visit: &'a Visit,
    tasks: impl Iterator<Item = &'a Arc<Task>>,
) -> Table<'a, &'a Arc<Task>> {
    let state = &visit.state;
    let (mut live, mut ended): (Vec<_>, Vec<_>) = tasks.partition(|task| task.desired <= TaskState::Running);
    live.sort_by(|a, b| {
        (&a.service_name, a.slot, a.spec_version).cmp(&(&b.service_name, b.slot, b.spec_version))
    });
    ended.sort_by_key(|task| Reverse((task.meta.created_at, task.id)));
    let message = |task: &&Arc<Task>| {
        let text = task_message(state, task);
        Cell::html(muted(with_code(&text))).matching(text)
    };
    Table::new("tasks", live.into_iter().chain(ended), |task| task.id.to_string())
        .column("Task", |task| Cell::link(name(task), links::task(task.id)))
        .column("State", |task| Cell::status(health(state, task)))
        .column("Release", |task| {
            let (html, text) = release(state, task);
            Cell::html(html).matching(text)
        })
        .wide_only()
        .column("Node", |task| node_cell(state, task.node_id))
        .wide_only()
        .column("Image", |task| Cell::code(image_name(&task.spec.container.image)))
        .wide_only()
        .column("Created", |task| Cell::time(task.meta.created_at))
        .wide_only()
        .column("Message", message)
        .empty("No tasks", "Tasks appear here when they are scheduled.")
}
