//! Managers that run previews, whose branches anyone with access to the repository can change.

use std::collections::BTreeSet;

use shoal_model::problems::{Problem, ProblemKind, Severity};
use shoal_model::{Node, ObjectId, Role};
use shoal_state::store::State;

use super::node_subject;

/// Maximum number of previews that a problem names.
const NAMES_MAX: usize = 10;

pub(super) fn problems(state: &State) -> Vec<Problem> {
    // Without a worker the operator has no choice, so nobody is notified.
    let has_worker = state.nodes().any(|node| node.role == Role::Worker);
    let severity = if has_worker { Severity::Warning } else { Severity::Notice };

    let managers = state.nodes().filter(|node| node.role == Role::Manager);
    managers.filter_map(|node| Some(of_manager(state, node)?.with_severity(severity))).collect()
}

fn of_manager(state: &State, node: &Node) -> Option<Problem> {
    let tasks = state.tasks_of_node(node.id).filter(|task| task.is_live() && task.occupies_node());
    let stacks: BTreeSet<&str> = tasks
        .filter_map(|task| {
            state.tenants().owner(ObjectId::Service(task.service_id))?.preview_of(&task.service_name)
        })
        .collect();
    if stacks.is_empty() {
        return None;
    }

    let named = Vec::from_iter(stacks.iter().copied().take(NAMES_MAX)).join(", ");
    let rest = stacks.len().saturating_sub(NAMES_MAX);
    let more = if rest == 0 { String::new() } else { format!(" and {rest} more") };

    let cause = format!("is a manager, and runs the code of these previews: {named}{more}");
    Some(Problem::new(ProblemKind::PreviewsOnManager, node_subject(node), cause))
}
