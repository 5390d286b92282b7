//! Converts a cluster container into a [`Demand`], the requirements by which nodes are filtered.

use std::collections::BTreeSet;

use shoal_model::labels::{NotAllowed, PERMISSIONS, PLACEMENT_OVERCOMMIT, PLACEMENT_STRATEGY};
use shoal_model::{
    ClusterContainer, ContainerId, ExpressionKind, Node, NodeId, NodeRestriction, Platform, ResolvedImage,
    Resources, RestrictionCause, ServiceId, TaskSpec, VolumeScope,
};
use shoal_state::storage::node_names;
use shoal_state::store::State;
use shoal_state::tenancy::owner_constraints;

use super::Scheduler;
use super::attributes::platform_fits;
use super::bits::Bits;
use super::containers::HeldCopy;
use super::demand::{Demand, Rule};
use super::filter::Filter;
use super::ranking::container_strategy;

/// The engine label that limits the number of containers on a node.
const SLOTS_LABEL: &str = "containerslots";

/// Returns a container's demand for `resources` and ports, without its other requirements.
pub(super) fn capacity_demand(state: &State, container: &ClusterContainer, resources: Resources) -> Demand {
    let mut spec = TaskSpec::default();
    spec.resources.reservations = resources;
    let (labels, (strategy, overcommit)) = (&container.spec.labels, container_strategy(state));
    Demand {
        strategy: Some(PLACEMENT_STRATEGY.stored(labels).unwrap_or(strategy)),
        overcommit: PLACEMENT_OVERCOMMIT.stored(labels).unwrap_or(overcommit),
        seed: container.id.as_u128(),
        ..Demand::new(ServiceId::default(), 0, &spec, &container.ports)
    }
}

impl Scheduler {
    /// Returns a container's demand. The reservations of the `replaced` containers must have been
    /// released.
    pub(super) fn container_demand(
        &mut self,
        state: &State,
        container: &ClusterContainer,
        replaced: &[HeldCopy],
    ) -> Demand {
        let spec = &container.spec;
        let mut demand = capacity_demand(state, container, spec.resources.clone());
        demand.platforms.extend(image_platform(state, container).cloned());
        demand.constraints = owner_constraints(state, None);
        demand.ignores_availability = spec.is_cluster_client();
        let is_replaced = |id| replaced.iter().any(|old| old.container.id.as_task() == id);
        let expressions = spec.expressions.iter().filter(|expression| !expression.is_image_affinity());
        demand.rules = expressions
            .map(|expression| match expression.kind {
                ExpressionKind::Constraint => self.table.constraint_rule(expression),
                // Compose 1 adds an affinity to the replaced container, to take over its volumes.
                ExpressionKind::Affinity => self
                    .affinity_rule(state, expression, None, |id| !expression.passes(true) && is_replaced(id)),
            })
            .chain(spec.restrictions.iter().map(|restriction| self.restriction_rule(container, restriction)))
            .chain(spec.dependencies.iter().map(|id| self.dependency_rule(state, *id)))
            .chain(spec.volumes.iter().filter_map(|name| self.volume_rule(state, name)))
            .chain([self.slots_rule(), self.obsolete_copy_rule(state, container)])
            .chain(permission_rule(state, container))
            .collect();
        let stay = replaced.iter().find_map(|old| self.replacement_rule(&demand, old));
        demand.rules.extend(stay);
        demand
    }

    /// Keeps a container on the node of the one that it replaces, if that node is eligible. A soft
    /// rule would not do, because soft rules are dropped together.
    fn replacement_rule(&mut self, demand: &Demand, old: &HeldCopy) -> Option<Rule> {
        let (candidates, _) = self.table.pipeline(demand);
        let eligible = self.table.preferred(demand, &candidates).unwrap_or(candidates);
        let rejection = format!("does not have container {}, which is being replaced", old.container.name);
        let nodes = [old.slot].into_iter().collect();
        eligible.get(old.slot).then(|| Rule::new(Filter::Dependency, nodes, String::new(), rejection))
    }

    fn mask(&self, nodes: &BTreeSet<NodeId>) -> Bits {
        nodes.iter().filter_map(|id| self.table.slot(*id)).collect()
    }

    fn restriction_rule(&self, container: &ClusterContainer, restriction: &NodeRestriction) -> Rule {
        let nodes = self.mask(&restriction.nodes);
        let (filter, noun, name) = match &restriction.cause {
            RestrictionCause::ImageAffinity(expression) => return Rule::of_expression(expression, nodes),
            RestrictionCause::FailedCreate => {
                let nodes = if container.generation == 0 { nodes } else { self.table.known.clone() };
                return Rule::new(Filter::Ready, nodes, String::new(), "has failed to create it".to_owned());
            }
            RestrictionCause::Image => (Filter::Image, "image", &container.spec.image),
            RestrictionCause::BindMount(path) | RestrictionCause::ClusterSocket(path) => {
                (Filter::BindMount, "the files of bind mount", path)
            }
            RestrictionCause::Volume(name) => (Filter::Volume, "the data of volume", name),
            RestrictionCause::Dependency(name) => return self.same_node_rule(name, nodes),
            RestrictionCause::Network(name) => (Filter::Network, "network", name),
        };
        Rule::new(filter, nodes, name.clone(), format!("does not have {noun} {name}"))
    }

    fn dependency_rule(&self, state: &State, id: ContainerId) -> Rule {
        let other = state.container(id);
        let nodes = other.and_then(|other| self.containers.slot_of(other)).into_iter().collect();
        let name = other.map_or_else(|| format!("{id} (removed)"), |other| other.name.clone());
        self.same_node_rule(&name, nodes)
    }

    /// Requires the node of the container `name`. `nodes` is empty if it has none.
    fn same_node_rule(&self, name: &str, nodes: Bits) -> Rule {
        let mut subject = name.to_owned();
        nodes.each(|at| {
            if let Some(node) = &self.table.nodes[at] {
                subject = format!("{name} is on {}", node.name());
            }
        });
        Rule::new(Filter::Dependency, nodes, subject, format!("does not have container {name}"))
    }

    fn volume_rule(&self, state: &State, name: &str) -> Option<Rule> {
        let nodes = volume_nodes(state, name)?;
        let subject = format!("{name} is on {}", node_names(state, &nodes));
        let rejection = format!("does not have the data of volume {name}");
        Some(Rule::new(Filter::Volume, self.mask(&nodes), subject, rejection))
    }

    fn slots_rule(&self) -> Rule {
        let limit = |node: &Node| node.description.as_ref()?.engine.labels.get(SLOTS_LABEL)?.parse().ok();
        let has_slot = |slot, node: &Node| {
            limit(node).is_none_or(|limit: i64| i64::from(self.table.tasks_on(slot)) < limit)
        };
        let rejection = format!("has reached the limit in its engine label {SLOTS_LABEL}");
        Rule::new(Filter::ContainerSlots, self.table.select(has_slot), String::new(), rejection)
    }

    fn obsolete_copy_rule(&self, state: &State, container: &ClusterContainer) -> Rule {
        let mut nodes = self.table.known.clone();
        let copies =
            state.obsolete_containers().filter(|it| it.id == container.id || it.name == container.name);
        copies.filter_map(|copy| self.table.slot(copy.node?)).for_each(|slot| nodes.set(slot, false));
        let rejection = format!("has not removed an obsolete copy of {} yet", container.name);
        Rule::new(Filter::ObsoleteCopy, nodes, String::new(), rejection)
    }
}

/// Returns the platform that a container needs. If no node has that of its image, it is left to the
/// manager's kind of engine, which may emulate it.
fn image_platform<'a>(state: &'a State, container: &'a ClusterContainer) -> Option<&'a Platform> {
    let Some(ResolvedImage::Engine(image)) = container.spec.resolved_image else { return None };
    let own = &container.spec.platform;
    if own.is_some() && state.nodes().any(|node| platform_fits(own.as_slice(), node)) {
        return own.as_ref();
    }
    Some(&state.node(image.node)?.description.as_ref()?.platform)
}

/// Returns a rule that rejects every node if the cluster no longer grants a permission that the
/// container needs. The permission may have been revoked since the API checked it.
fn permission_rule(state: &State, container: &ClusterContainer) -> Option<Rule> {
    let missing = container.spec.permissions.iter().find(|it| !state.permissions().allows(it))?;
    let reason = NotAllowed(PERMISSIONS.into_iter().find(|known| known == missing).unwrap_or("all"));
    let rejection = format!("needs the permission {missing}");
    Some(Rule::new(Filter::HostAccess, Bits::default(), reason.to_string(), rejection))
}

/// Returns the nodes on which a container finds the volume's data, or `None` if any node will do.
fn volume_nodes(state: &State, name: &str) -> Option<BTreeSet<NodeId>> {
    let record = state.cluster_volume(name);
    if record.is_some_and(|record| !record.is_local()) {
        return None;
    }
    if let Some(node) = record.and_then(|record| record.node) {
        return Some([node].into());
    }
    // A shared volume also limits placement to the nodes that have it. Any other engine would
    // create an empty local volume with the same name.
    let volume = state.volume(name)?;
    let is_shared = |node: &NodeId| volume.copies.get(node).is_some_and(|it| it.scope == VolumeScope::Shared);
    let pinned: BTreeSet<NodeId> = volume.pins.values().map(|pin| pin.node).collect();
    Some(if pinned.iter().all(is_shared) { volume.copies.keys().copied().collect() } else { pinned })
}
