//! Tasks that have a field which their node's version does not know.
//!
//! The version gate cannot prevent them, because it skips nodes that are down. Such a task never
//! runs without the field. It is rejected, so that it is replaced, and the node keeps its other
//! tasks.

use std::sync::Arc;

use shoal_model::{NodeId, Task, TaskState, TaskStatus, Timestamp, is_assigned_to_node};
use shoal_state::store::{State, is_readable, needs_of};

use super::{Assignments, Dispatcher};

impl Dispatcher {
    /// Takes the tasks out of `assignments` that the node cannot read. It stops those that it has.
    pub(super) fn withhold_unreadable(&mut self, state: &State, node: NodeId, assignments: &mut Assignments) {
        let Some(session) = self.sessions.get_mut(&node) else { return };
        let version = session.version;
        if version >= state.needs() {
            return;
        }

        let is_unreadable = |task: &mut Arc<Task>| !is_readable(task, version);
        match assignments {
            Assignments::Complete { tasks, .. } => {
                session.withheld.extend(tasks.extract_if(.., is_unreadable).map(|task| task.id));
            }
            Assignments::Incremental { changed, removed, .. } => {
                for task in changed.extract_if(.., is_unreadable) {
                    removed.push(task.id);
                    session.withheld.insert(task.id);
                }
            }
        }
    }

    /// Reports each withheld task as rejected, until that has been committed.
    pub(super) fn reject_withheld(&mut self, state: &State, now: Timestamp) {
        for (node, session) in &mut self.sessions {
            let is_open = |task: &Task| is_assigned_to_node(task, *node) && !task.status.state.is_terminal();
            session.withheld.retain(|id| state.task(*id).is_some_and(|task| is_open(task)));

            for task in session.withheld.iter().filter_map(|id| state.task(*id)) {
                let error = format!(
                    "the task needs {} or later, but its node runs {}: upgrade the node",
                    needs_of(task).required(),
                    session.version
                );
                let status = TaskStatus { state: TaskState::Rejected, at: now, error, ..task.status.clone() };
                // The task is assigned to the node, so the report is valid.
                let _ = self.pending.reports.take(state, *node, task.id, status);
            }
        }
    }
}
