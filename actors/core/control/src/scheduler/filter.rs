//! Scheduler filters, which select the eligible nodes and count the rejected ones.

use std::fmt;

use serde::{Deserialize, Serialize};
use shoal_faults::{Bug, is_injected};
use shoal_model::NodeState;
use shoal_model::limits::TASKS_PER_NODE_MAX;
use shoal_model::units::format_size_floor;

use super::bits::Bits;
use super::demand::Demand;
use super::explain::cpus;
use super::node_info::NodeTable;

/// Maximum number of expressions or names that a message quotes for one filter.
const SUBJECTS_MAX: usize = 4;

/// A scheduler filter. Filters run in declaration order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Filter {
    /// The node is ready and accepts new tasks.
    Ready,
    /// The node has enough free resources for the task's reservations.
    Resources,
    /// The node satisfies the placement constraints.
    Constraints,
    /// The image supports the node's platform.
    Platform,
    /// The task's host-mode ports are free on the node.
    HostPort,
    /// The node is below the service's maximum replicas per node.
    MaxReplicas,
    /// The node is below the limit on total tasks per node.
    TaskLimit,
    /// The node has the task's volumes.
    Volume,
    /// The node has fewer containers than its engine label `containerslots`.
    ContainerSlots,
    /// The node has the containers whose volumes or namespaces the container shares.
    Dependency,
    /// The containers, tasks and images on the node satisfy the affinities.
    Affinity,
    /// The node has the files that the container mounts.
    BindMount,
    /// The node has no obsolete copy with the container's name or ID.
    ObsoleteCopy,
    /// The cluster allows the container's host access.
    HostAccess,
    /// The node has the container's local networks.
    Network,
    /// The node has the image, which no manager can supply.
    Image,
}

impl Filter {
    /// Every filter, in order.
    pub const ALL: [Self; 16] = [
        Self::Ready,
        Self::Resources,
        Self::Constraints,
        Self::Platform,
        Self::HostPort,
        Self::MaxReplicas,
        Self::TaskLimit,
        Self::Volume,
        Self::ContainerSlots,
        Self::Dependency,
        Self::Affinity,
        Self::BindMount,
        Self::ObsoleteCopy,
        Self::HostAccess,
        Self::Network,
        Self::Image,
    ];

    /// Returns whether preempting lower-priority tasks can satisfy this filter.
    pub(super) fn is_fixable_by_preemption(self) -> bool {
        matches!(self, Self::Resources | Self::HostPort)
    }

    /// Returns the message that this filter rejected the given number of nodes. The wording follows
    /// Swarm's, which users and tools recognize.
    #[must_use]
    pub fn rejection(self, nodes: u32) -> String {
        let plural = if nodes == 1 { "" } else { "s" };
        match self {
            Self::Ready => format!("{nodes} node{plural} not available for new tasks"),
            Self::Resources => format!("insufficient resources on {nodes} node{plural}"),
            Self::Constraints => format!("scheduling constraints not satisfied on {nodes} node{plural}"),
            Self::Platform => format!("unsupported platform on {nodes} node{plural}"),
            Self::HostPort => format!("host-mode port already in use on {nodes} node{plural}"),
            Self::MaxReplicas => format!("max replicas per node limit exceeded on {nodes} node{plural}"),
            Self::Volume => format!("volume not available on {nodes} node{plural}"),
            Self::TaskLimit => format!("{TASKS_PER_NODE_MAX} tasks already on {nodes} node{plural}"),
            Self::ContainerSlots => format!("no free container slot on {nodes} node{plural}"),
            Self::Dependency => format!("required container not found on {nodes} node{plural}"),
            Self::Affinity => format!("affinity not satisfied on {nodes} node{plural}"),
            Self::BindMount => format!("bind mount source not available on {nodes} node{plural}"),
            Self::ObsoleteCopy => format!("obsolete copy not removed yet on {nodes} node{plural}"),
            Self::HostAccess => format!("host access denied on {nodes} node{plural}"),
            Self::Network => format!("network not available on {nodes} node{plural}"),
            Self::Image => format!("image not available on {nodes} node{plural}"),
        }
    }
}

/// Number of nodes rejected by each filter. A node counts only for the first filter that rejects
/// it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rejections {
    counts: [u32; Filter::ALL.len()],
    /// The expressions and names of the rules that rejected a node.
    subjects: Vec<(Filter, String)>,
    /// Whether the nodes were rejected for a cluster container, which Swarm has no wording for.
    is_for_container: bool,
}

impl Rejections {
    /// Creates a count of one node rejected by `filter`.
    #[must_use]
    pub fn one(filter: Filter) -> Self {
        let mut rejections = Self::default();
        rejections.counts[filter as usize] = 1;
        rejections
    }

    /// Returns the number of nodes rejected by `filter`.
    #[must_use]
    pub fn count(&self, filter: Filter) -> u32 {
        self.counts[filter as usize]
    }

    fn subjects_of(&self, filter: Filter) -> impl Iterator<Item = &String> {
        self.subjects.iter().filter(move |(of, _)| *of == filter).map(|(_, subject)| subject)
    }

    fn summary(&self, filter: Filter) -> String {
        let text = filter.rejection(self.count(filter));
        match filter {
            Filter::HostPort if self.is_for_container => text.replace("host-mode ", ""),
            // The first container leaves one node, so a second one rejects only if it is elsewhere.
            Filter::Dependency if self.subjects_of(filter).count() > 1 => {
                "required containers are not on the same node".to_owned()
            }
            _ => text,
        }
    }
}

impl fmt::Display for Rejections {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut rejected: Vec<Filter> =
            Filter::ALL.into_iter().filter(|filter| self.count(*filter) > 0).collect();
        rejected.sort_by_key(|filter| std::cmp::Reverse(self.count(*filter)));
        f.write_str("no suitable node")?;
        for (at, filter) in rejected.iter().enumerate() {
            f.write_str(if at == 0 { " (" } else { "; " })?;
            f.write_str(&self.summary(*filter))?;
            for (at, subject) in self.subjects_of(*filter).take(SUBJECTS_MAX).enumerate() {
                write!(f, "{} {subject}", if at == 0 { ":" } else { "," })?;
            }
        }
        f.write_str(if rejected.is_empty() { "" } else { ")" })
    }
}

impl NodeTable {
    /// Returns the nodes that pass every filter, and the rejection count of each filter.
    pub(super) fn pipeline(&mut self, demand: &Demand) -> (Bits, Rejections) {
        let mut left = self.known.clone();
        let mut rejections = Rejections::default();
        let mut before = left.count();
        for filter in Filter::ALL {
            for rule in demand.rules_of(filter).filter(|rule| !rule.subject.is_empty()) {
                let count = left.count();
                left.intersect(&rule.nodes);
                if left.count() < count {
                    rejections.subjects.push((filter, rule.subject.clone()));
                }
            }
            if self.apply_filter(filter, demand, &mut left) {
                let after = left.count();
                rejections.counts[filter as usize] = before - after;
                before = after;
            }
        }
        (left, rejections)
    }

    /// Returns why no node accepts a cluster container, with the resources and ports that it lacks.
    /// Free amounts are omitted, because the message is stored whenever it changes.
    pub(super) fn container_rejections(&mut self, demand: &Demand) -> Rejections {
        let mut rejections = Rejections { is_for_container: true, ..self.pipeline(demand).1 };
        let mut ready = self.known.clone();
        self.apply_filter(Filter::Ready, demand, &mut ready);
        let resources = [
            (&self.cpus, demand.nano_cpus, format!("{} CPUs", cpus(demand.nano_cpus))),
            (
                &self.memory,
                demand.memory_bytes,
                format!("{} of memory", format_size_floor(demand.memory_bytes)),
            ),
        ];
        for (column, amount, text) in resources {
            let mut lacking = ready.clone();
            lacking.retain(|at| column.available(at, demand.overcommit) < amount);
            if lacking.count() > 0 {
                rejections.subjects.push((Filter::Resources, format!("needs {text}")));
            }
        }
        for port in demand.ports.iter().filter(|port| self.port_users(port).any(|slot| ready.get(slot))) {
            rejections.subjects.push((Filter::HostPort, port.to_string()));
        }
        rejections
    }

    /// Returns the nodes that pass every filter except the resource filter.
    pub(super) fn candidates(&mut self, demand: &Demand) -> Bits {
        let mut left = self.known.clone();
        for filter in Filter::ALL.into_iter().filter(|filter| *filter != Filter::Resources) {
            self.apply_filter(filter, demand, &mut left);
        }
        left
    }

    /// Returns the `candidates` that have the resources and pass all soft rules. Returns `None` if
    /// there are no such nodes or no soft rules.
    pub(super) fn preferred(&mut self, demand: &Demand, candidates: &Bits) -> Option<Bits> {
        let mut soft = demand.rules.iter().filter(|rule| rule.is_soft).peekable();
        soft.peek()?;
        let mut left = candidates.clone();
        soft.for_each(|rule| left.intersect(&rule.nodes));
        self.apply_filter(Filter::Resources, demand, &mut left);
        (left.count() > 0).then_some(left)
    }

    /// Removes the nodes that `filter` rejects from `left`. Returns `false` if the filter was
    /// skipped.
    pub(super) fn apply_filter(&mut self, filter: Filter, demand: &Demand, left: &mut Bits) -> bool {
        let mut has_rules = false;
        for rule in demand.rules_of(filter) {
            left.intersect(&rule.nodes);
            has_rules = true;
        }
        match filter {
            Filter::Ready if demand.ignores_availability => {
                left.intersect(&self.select(|_, node| node.status.state == NodeState::Ready));
            }
            Filter::Ready if demand.is_tied => {
                left.intersect(&self.select(|_, node| node.accepts_tied_tasks()));
            }
            Filter::Ready if demand.is_last_resort => {
                left.intersect(
                    &self.select(|_, node| node.accepts_tied_tasks() && node.status.conditions.is_empty()),
                );
            }
            Filter::Ready => left.intersect(&self.ready),
            Filter::Resources => {
                let (cpus, memory, overcommit) = (demand.nano_cpus, demand.memory_bytes, demand.overcommit);
                if cpus > 0 || memory > 0 {
                    left.retain(|at| {
                        self.cpus.available(at, overcommit) >= cpus
                            && self.memory.available(at, overcommit) >= memory
                    });
                }
                for (kind, count) in &demand.generic {
                    let column = self.generic.get(kind);
                    left.retain(|at| column.map_or(0, |column| column.free(at)) >= *count);
                }
            }
            Filter::Constraints if is_injected(Bug::ConstraintsIgnored) => return false,
            Filter::Constraints => {
                for constraint in &demand.constraints {
                    left.intersect(self.masks.constraint(&self.nodes, constraint));
                }
            }
            Filter::Platform if demand.platforms.is_empty() => return false,
            Filter::Platform => left.intersect(self.masks.platforms(&self.nodes, &demand.platforms)),
            Filter::HostPort if is_injected(Bug::HostPortsIgnored) => return false,
            Filter::HostPort => {
                for port in &demand.ports {
                    for slot in self.port_users(port) {
                        left.set(slot, false);
                    }
                }
            }
            Filter::MaxReplicas if demand.max_replicas == 0 || is_injected(Bug::MaxReplicasIgnored) => {
                return false;
            }
            Filter::MaxReplicas => {
                let nodes = self.services.get(&demand.service);
                let replaced = demand.replaced.keys().map(|slot| (slot, &0));
                for (slot, count) in nodes.into_iter().flatten().chain(replaced) {
                    if demand.is_at_max_replicas(*slot, *count) {
                        left.set(*slot, false);
                    }
                }
            }
            Filter::TaskLimit => left.intersect(&self.below_task_limit),
            Filter::Volume => {
                let Some(volume) = &demand.volume else { return has_rules };
                left.retain(|at| self.nodes[at].as_ref().is_some_and(|node| volume.nodes.contains(&node.id)));
            }
            Filter::ContainerSlots
            | Filter::Dependency
            | Filter::Affinity
            | Filter::BindMount
            | Filter::ObsoleteCopy
            | Filter::HostAccess
            | Filter::Network
            | Filter::Image => return has_rules,
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejection_message_lists_filters_and_node_counts() {
        let mut rejections = Rejections::default();
        assert_eq!(rejections.to_string(), "no suitable node");
        rejections.counts[..5].copy_from_slice(&[0, 2, 3, 0, 1]);
        assert_eq!(
            rejections.to_string(),
            "no suitable node (scheduling constraints not satisfied on 3 nodes; \
             insufficient resources on 2 nodes; host-mode port already in use on 1 node)"
        );
    }
}
