//! Verifies placements by recomputing each node's usage from scratch.

use shoal_model::constraint::normalize_arch;
use shoal_model::labels::PLACEMENT_OVERCOMMIT;
use shoal_model::{
    Availability, ClusterContainer, Node, NodeState, PortConfig, PortMode, Resources, Task, TaskId, TaskState,
};

use super::containers::was_unassigned;
use crate::store::State;

/// Returns the reason if the task's constraints or platforms exclude `node`.
pub(super) fn ineligibility(node: &Node, task: &Task) -> Option<String> {
    placement_ineligibility(node, &task.spec.placement)
}

/// Like `ineligibility`, for an arbitrary placement.
pub(super) fn placement_ineligibility(node: &Node, placement: &shoal_model::Placement) -> Option<String> {
    for constraint in &placement.constraints {
        if !constraint.matches(node) {
            return Some(format!("constraint {constraint} does not hold"));
        }
    }
    let mut platforms = placement.platforms.iter();
    let runs = placement.platforms.is_empty()
        || platforms.any(|wanted| {
            let actual = node.description.as_ref().map(|it| it.platform.clone()).unwrap_or_default();
            (wanted.os.is_empty() || actual.os == wanted.os)
                && (wanted.architecture.is_empty()
                    || normalize_arch(&actual.architecture) == normalize_arch(&wanted.architecture))
        });
    (!runs).then(|| "the task does not support the node's platform".into())
}

/// Returns the reason if placing `task` on `node` was invalid. `before` and `after` are the states
/// before and after the assignment.
pub(super) fn forbidden(before: &State, after: &State, node: &Node, task: &Task) -> Option<String> {
    unavailability(node)
        .or_else(|| ineligibility(node, task))
        .or_else(|| lack_of_capacity(before, after, node, &Occupant::of_task(before, task)))
        .or_else(|| too_many(before, after, node, task))
}

pub(super) fn unavailability(node: &Node) -> Option<String> {
    if node.status.state != NodeState::Ready {
        return Some(format!("the node is {:?}", node.status.state));
    }
    (node.spec.availability != Availability::Active)
        .then(|| format!("the node's availability is {:?}", node.spec.availability))
}

/// A task or a copy of a container that reserves capacity on its node.
pub(super) struct Occupant<'a> {
    id: TaskId,
    resources: &'a Resources,
    ports: &'a [PortConfig],
    /// The overcommit fraction with which this occupant was assigned. `None` if it already had its
    /// node before the checked command.
    overcommit: Option<f64>,
    replica: Option<[&'a str; 3]>,
}

impl<'a> Occupant<'a> {
    fn of_task(before: &State, task: &'a Task) -> Self {
        let is_new = before.task(task.id).is_none_or(|old| old.status.state < TaskState::Assigned);
        let overcommit = || before.service(task.service_id).map_or(0.0, |it| it.spec.settings().overcommit());
        let resources = &task.spec.resources.reservations;
        Self {
            id: task.id,
            resources,
            ports: &task.ports,
            overcommit: is_new.then(overcommit),
            replica: None,
        }
    }

    pub(super) fn of_container(before: &State, container: &'a ClusterContainer) -> Self {
        let overcommit = || {
            PLACEMENT_OVERCOMMIT
                .stored(&container.spec.labels)
                .or_else(|| PLACEMENT_OVERCOMMIT.stored(&before.cluster()?.spec.labels))
                .unwrap_or_else(|| PLACEMENT_OVERCOMMIT.default_value())
        };
        let overcommit = was_unassigned(before, container).then(overcommit);
        let (resources, ports) = (&container.spec.resources, &container.ports);
        Self {
            id: container.id.as_task(),
            resources,
            ports,
            overcommit,
            replica: container.spec.compose_replica(),
        }
    }

    /// Returns whether Compose is replacing one of the two with the other.
    fn is_twin_of(&self, other: &Self) -> bool {
        self.replica.is_some() && self.replica == other.replica && self.id != other.id
    }
}

/// Returns the reason if `node` lacked the resources or host ports for `placed`.
pub(super) fn lack_of_capacity(
    before: &State,
    after: &State,
    node: &Node,
    placed: &Occupant<'_>,
) -> Option<String> {
    let tasks = after.tasks_of_node(node.id).filter(|task| task.occupies_node());
    let obsolete = after.obsolete_containers().filter(|copy| copy.node == Some(node.id));
    let containers = after.containers_of_node(node.id).chain(obsolete);
    let occupants: Vec<Occupant<'_>> = (tasks.map(|task| Occupant::of_task(before, task)))
        .chain(containers.map(|container| Occupant::of_container(before, container)))
        .filter(|other| !other.is_twin_of(placed))
        .collect();
    overcommitted(&occupants, node, placed).or_else(|| ports_taken(&occupants, placed))
}

fn overcommitted(occupants: &[Occupant<'_>], node: &Node, placed: &Occupant<'_>) -> Option<String> {
    let there =
        node.description.as_ref().map(|description| description.resources.clone()).unwrap_or_default();
    let exceeds = |unit: &str, overcommit: f64, amount: &dyn Fn(&Resources) -> u64| {
        // Skip occupants with a higher overcommit. The same command may have assigned them after
        // `placed`.
        let is_replacement =
            |it: &Occupant<'_>| it.overcommit.is_some() && occupants.iter().any(|other| other.is_twin_of(it));
        let counted = occupants.iter().filter(|it| it.overcommit <= placed.overcommit && !is_replacement(it));
        let taken: i128 = counted.map(|other| i128::from(amount(other.resources))).sum();
        let has =
            i128::from(amount(&there)).saturating_add((amount(&there) as f64 * overcommit).round() as i128);
        (amount(placed.resources) > 0 && taken > has).then(|| format!("{taken} of {has} {unit} are reserved"))
    };
    let overcommit = placed.overcommit.unwrap_or_default();
    let generic = |kind: &String| exceeds(kind, 0.0, &|it| it.generic.get(kind).copied().unwrap_or_default());
    exceeds("nano-CPUs", overcommit, &|it| it.nano_cpus)
        .or_else(|| exceeds("bytes", overcommit, &|it| it.memory_bytes))
        .or_else(|| placed.resources.generic.keys().find_map(generic))
}

fn ports_taken(occupants: &[Occupant<'_>], placed: &Occupant<'_>) -> Option<String> {
    let is_fixed = |port: &&PortConfig| port.mode == PortMode::Host && port.published_port != 0;
    let others = occupants.iter().filter(|other| other.id != placed.id);
    let others: Vec<_> = others.flat_map(|other| other.ports.iter().filter(is_fixed)).collect();
    placed
        .ports
        .iter()
        .filter(is_fixed)
        .find(|port| others.iter().any(|other| super::ports::host_ports_conflict(port, other)))
        .map(|port| format!("port {} is taken", port.published_port))
}

fn too_many(before: &State, after: &State, node: &Node, placed: &Task) -> Option<String> {
    let most = placed.spec.placement.max_replicas;
    let copies = |state: &State| {
        let mine = |task: &&std::sync::Arc<Task>| task.service_id == placed.service_id;
        state
            .tasks_of_node(node.id)
            .filter(mine)
            .filter(|task| task.is_live() && task.occupies_node())
            .count() as u64
    };
    (most > 0 && copies(after) > most && copies(after) > copies(before))
        .then(|| format!("{} replicas on the node, expected at most {most}", copies(after)))
}
