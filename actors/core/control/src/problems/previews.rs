//! Nodes on which untrusted code runs next to something that it must not reach: managers with
//! previews, and dedicated nodes that are not only their tenant's.

use std::collections::BTreeSet;

use shoal_model::problems::{Problem, ProblemKind, Severity};
use shoal_model::{Node, ObjectId, Role};
use shoal_state::store::State;
use shoal_state::tenancy::{implied_constraints, owner_constraints};

use super::node_subject;

/// Maximum number of previews or services that a problem names.
const NAMES_MAX: usize = 10;

pub(super) fn problems(state: &State) -> Vec<Problem> {
    // Without a worker the operator has no choice, so no notification is sent.
    let has_worker = state.nodes().any(|node| node.role == Role::Worker);
    let severity = if has_worker { Severity::Warning } else { Severity::Notice };

    let managers = state.nodes().filter(|node| node.role == Role::Manager);
    let with_previews = managers.filter_map(|node| Some(of_manager(state, node)?.with_severity(severity)));

    let of_others = owner_constraints(state, None);
    let dedicated = state.nodes().filter(|node| !of_others.iter().all(|it| it.matches(node)));
    with_previews.chain(dedicated.filter_map(|node| of_dedicated(state, node))).collect()
}

fn of_dedicated(state: &State, node: &Node) -> Option<Problem> {
    let running = state.tasks_of_node(node.id).filter(|task| task.is_live());
    let pins = state.volumes().flat_map(|(_, volume)| &volume.pins).filter(|(_, pin)| pin.node == node.id);
    let services = running
        .filter_map(|task| state.service(task.service_id))
        .chain(pins.filter_map(|(service, _)| state.service_named(service)));

    let foreign = services.filter(|it| !implied_constraints(state, it).iter().all(|it| it.matches(node)));
    let foreign: BTreeSet<&str> = foreign.map(|service| service.spec.name.as_str()).collect();

    let mut causes = Vec::new();
    if node.role == Role::Manager {
        causes.push("is a manager".to_owned());
    }
    if state.ingress().enabled().is_some_and(|settings| settings.runs_on(node)) {
        causes.push("serves the ingress".to_owned());
    }
    if !foreign.is_empty() {
        causes.push(format!("has tasks or volumes of these services: {}", list(&foreign)));
    }

    let cause = format!("is dedicated to a tenant, but {}", causes.join(", and "));
    (!causes.is_empty()).then(|| Problem::new(ProblemKind::DedicatedNodeShared, node_subject(node), cause))
}

fn list(names: &BTreeSet<&str>) -> String {
    let first = Vec::from_iter(names.iter().copied().take(NAMES_MAX)).join(", ");
    match names.len().saturating_sub(NAMES_MAX) {
        0 => first,
        rest => format!("{first} and {rest} more"),
    }
}

fn of_manager(state: &State, node: &Node) -> Option<Problem> {
    let tasks = state.tasks_of_node(node.id).filter(|task| task.is_live() && task.occupies_node());
    let stacks: BTreeSet<&str> = tasks
        .filter_map(|task| {
            state.tenants().owner(ObjectId::Service(task.service_id))?.preview_of(&task.service_name)
        })
        .collect();
    let first = *stacks.first()?;
    let tenant = state.tenants().of_stack(first)?;

    let cause = format!("is a manager, and runs the code of these previews: {}", list(&stacks));
    let problem = Problem::new(ProblemKind::PreviewsOnManager, node_subject(node), cause);
    Some(
        problem
            .naming("STACK", &tenant.previews.as_ref()?.parent)
            .naming("PREVIEW", tenant.preview_name(first)?),
    )
}
