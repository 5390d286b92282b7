//! Checks the names, ports, volumes and placements of cluster containers.

use std::collections::{BTreeMap, BTreeSet};

use shoal_model::{ClusterContainer, ContainerState, NodeId, PortConfig, PortMode};

use super::ports::host_ports_conflict;
use super::{Violation, placement};
use crate::store::State;

fn violation(container: &ClusterContainer, why: String) -> Violation {
    Violation::InconsistentContainer { container: container.id, why }
}

pub(super) fn check_consistency(state: &State, found: &mut Vec<Violation>) {
    let (mut names, mut engine_ids) = (BTreeSet::new(), BTreeSet::new());
    for container in state.containers() {
        let mut require =
            |holds: bool, why: &str| found.extend((!holds).then(|| violation(container, why.into())));
        require(names.insert(&container.name), "another container has its name");
        let named = state.container_named(&container.name);
        require(named.is_some_and(|named| named.id == container.id), "its name does not resolve to it");
        let has_engine_id = !container.engine_id.is_empty();
        require(!has_engine_id || engine_ids.insert(&container.engine_id), "another container has its ID");
        require(has_engine_id == container.state.exists(), "its engine ID does not match its state");
        let is_pending = container.state == ContainerState::Pending;
        require(container.node.is_none() == is_pending, "its node does not match its state");
        for name in &container.spec.volumes {
            let is_usable = state
                .cluster_volume(name)
                .is_some_and(|volume| is_pending || !volume.is_local() || volume.node == container.node);
            require(is_usable, "one of its volumes is missing or on another node");
        }
    }
    check_ports(state, found);
}

/// Checks that each ingress port has only one owner in the cluster, and that each host-mode port
/// has only one owner per node.
fn check_ports(state: &State, found: &mut Vec<Violation>) {
    let mut owners: BTreeMap<u16, Vec<(Option<&ClusterContainer>, &PortConfig)>> = BTreeMap::new();
    for port in state.services().flat_map(|service| &service.spec.endpoint.ports) {
        owners.entry(port.published_port).or_default().push((None, port));
    }
    for container in state.containers().chain(state.obsolete_containers()) {
        let replica = container.spec.compose_replica();
        for port in &container.ports {
            let (number, is_ingress) = (port.published_port, port.mode == PortMode::Ingress);
            let others = owners.entry(number).or_default();
            let is_taken = others.iter().any(|(owner, other)| {
                let is_own = owner.is_some_and(|owner| owner.id == container.id);
                let shares_node = owner
                    .filter(|it| replica.is_none() || it.spec.compose_replica() != replica)
                    .is_some_and(|it| it.node.is_some() && it.node == container.node);
                let is_shared = is_ingress || other.mode == PortMode::Ingress || shares_node;
                !is_own && is_shared && host_ports_conflict(port, other)
            });
            if if number == 0 { is_ingress } else { is_taken } {
                found.push(violation(container, format!("its port {number} is not reserved for it")));
            }
            others.push((Some(container), port));
        }
    }
}

/// Returns whether this generation of `container` had no node in `before`.
pub(super) fn was_unassigned(before: &State, container: &ClusterContainer) -> bool {
    let mut copies =
        before.container(container.id).into_iter().chain(before.obsolete_copies_of(container.id));
    !copies.any(|old| old.generation == container.generation && old.node.is_some())
}

/// Checks the containers that were assigned to a node between `before` and `after`.
pub(super) fn check_assignments(before: &State, after: &State, found: &mut Vec<Violation>) {
    for container in after.containers().filter(|container| was_unassigned(before, container)) {
        if let Some(node) = container.node
            && let Some(why) = forbidden(before, after, node, container)
        {
            found.push(Violation::MisplacedContainer { container: container.id, node, why });
        }
    }
}

fn forbidden(before: &State, after: &State, id: NodeId, container: &ClusterContainer) -> Option<String> {
    let Some(node) = before.node(id).or_else(|| after.node(id)) else {
        return Some("there is no such node".into());
    };
    if after.obsolete_containers().any(|copy| copy.node == Some(id) && copy.name == container.name) {
        return Some("the node has an obsolete copy with its name".into());
    }
    let placed = placement::Occupant::of_container(before, container);
    placement::unavailability(node).or_else(|| placement::lack_of_capacity(before, after, node, &placed))
}
