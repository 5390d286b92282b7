//! Explains why each filter rejects a node for a task or a cluster container.

use serde::{Deserialize, Serialize};
use shoal_model::fields::InfoSince;
use shoal_model::limits::TASKS_PER_NODE_MAX;
use shoal_model::units::format_size_floor;
use shoal_model::{Availability, Node, NodeId, NodeState, TaskId, Timestamp};
use shoal_state::store::State;

use super::attributes::{platform_fits, platform_of};
use super::demand::Demand;
use super::exposure::Exposure;
use super::filter::Filter;
use super::node_info::NodeTable;
use super::score::Score;

/// The reason one filter rejects one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FilterRejection {
    pub filter: Filter,
    pub why: String,
}

/// The scheduler's evaluation of one node for one task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeVerdict {
    pub node: NodeId,
    pub name: String,
    /// All reasons for rejecting the node. Empty if the task fits.
    pub rejections: Vec<FilterRejection>,
    /// Names of the lower-priority tasks that would be preempted on this node.
    pub preempts: Vec<String>,
    /// Ranking among the eligible nodes, or `None` if the node is not eligible.
    pub score: Option<Score>,
    /// Why the task avoids the node, if it belongs to a preview.
    #[serde(default, with = "InfoSince::<5>")]
    pub exposure: Option<Exposure>,
    /// Number of the service's live tasks on the node.
    pub service_tasks: u32,
    /// Total number of live tasks and cluster containers on the node.
    pub tasks: u32,
}

impl NodeVerdict {
    /// Returns whether the node passes all filters.
    #[must_use]
    pub fn fits(&self) -> bool {
        self.rejections.is_empty()
    }

    /// Adds the names of the tasks and containers that hold a conflicting host port.
    pub(super) fn name_port_holders(&mut self, state: &State, demand: &Demand) {
        for rejection in self.rejections.iter_mut().filter(|it| it.filter == Filter::HostPort) {
            let tasks = state.tasks_of_node(self.node).filter(|task| task.occupies_node());
            let tasks = tasks.filter(|task| demand.clashes_with(&task.ports)).map(|task| task.slot_name());
            let containers = demand.clashing_containers(state, self.node);
            let holders: Vec<String> = tasks.chain(containers.iter().map(|it| it.name.clone())).collect();
            if !holders.is_empty() {
                rejection.why = format!("{} by {}", rejection.why, holders.join(", "));
            }
        }
    }
}

/// Explains why a set of equivalent tasks is pending.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Explanation {
    pub tasks: Vec<TaskId>,
    /// Evaluation of each candidate node. A global task has only one.
    pub nodes: Vec<NodeVerdict>,
}

impl NodeTable {
    /// Evaluates every node against `demand`, ordered by node ID.
    #[must_use]
    pub fn verdicts(&mut self, demand: &Demand, now: Timestamp) -> Vec<NodeVerdict> {
        let mut scores = self.scores(demand, now);
        let candidates = self.candidates(demand);
        let applies_soft_rules = self.preferred(demand, &candidates).is_some();
        let rejections = |slot, node: &Node| {
            let mut rejections = self.rejections(slot, node, demand);
            for rule in
                demand.rules.iter().filter(|it| applies_soft_rules && it.is_soft && !it.nodes.get(slot))
            {
                rejections.push(FilterRejection { filter: rule.filter, why: rule.rejection.clone() });
            }
            rejections
        };
        self.iter()
            .map(|(slot, node)| NodeVerdict {
                node: node.id,
                name: node.name().to_owned(),
                rejections: rejections(slot, node),
                preempts: Vec::new(),
                score: scores.remove(&slot),
                exposure: demand.avoided.get(&node.id).copied(),
                service_tasks: self.tasks_of(demand.service, slot),
                tasks: self.tasks_on(slot),
            })
            .collect()
    }

    /// Returns all reasons for rejecting a node, in filter order. Ignores soft rules.
    pub(super) fn rejections(&self, slot: u32, node: &Node, demand: &Demand) -> Vec<FilterRejection> {
        let mut rejections = Vec::new();
        for filter in Filter::ALL {
            let mut reject = |why| rejections.push(FilterRejection { filter, why });
            let failed = demand.rules_of(filter).filter(|rule| !rule.nodes.get(slot));
            failed.for_each(|rule| reject(rule.rejection.clone()));
            match filter {
                Filter::Ready if demand.ignores_availability && node.status.state == NodeState::Ready => {}
                Filter::Ready if demand.is_tied && node.accepts_tied_tasks() => {}
                Filter::Ready => not_ready(node).into_iter().for_each(reject),
                Filter::Resources => {
                    self.missing_resources(slot as usize, demand).into_iter().for_each(reject)
                }
                Filter::Constraints => demand
                    .constraints
                    .iter()
                    .filter(|constraint| !constraint.matches(node))
                    .for_each(|constraint| reject(format!("does not satisfy {constraint}"))),
                Filter::Platform => {
                    if !platform_fits(&demand.platforms, node) {
                        reject(wrong_platform(demand, node));
                    }
                }
                Filter::HostPort => demand
                    .ports
                    .iter()
                    .filter(|port| self.port_users(port).any(|taken| taken == slot))
                    .for_each(|port| reject(format!("port {port} is in use"))),
                Filter::MaxReplicas => {
                    let (tasks, most) = (self.tasks_of(demand.service, slot), demand.max_replicas);
                    if demand.is_at_max_replicas(slot, tasks) {
                        let tasks = tasks + demand.replaced.get(&slot).copied().unwrap_or(0);
                        reject(format!("runs {tasks} of at most {most} tasks of this service"));
                    }
                }
                Filter::Volume => {
                    let elsewhere = demand.volume.iter().filter(|volume| !volume.nodes.contains(&node.id));
                    elsewhere.for_each(|volume| reject(volume.rejection.clone()));
                }
                Filter::TaskLimit => {
                    let tasks = self.tasks_on(slot);
                    if tasks >= TASKS_PER_NODE_MAX {
                        reject(format!("has reached the limit of {tasks} tasks"));
                    }
                }
                Filter::ContainerSlots
                | Filter::Dependency
                | Filter::Affinity
                | Filter::BindMount
                | Filter::ObsoleteCopy
                | Filter::HostAccess
                | Filter::Network
                | Filter::Image => {}
            }
        }
        rejections
    }

    pub(super) fn missing_resources(&self, at: usize, demand: &Demand) -> Vec<String> {
        let mut missing_resources = Vec::new();
        let free = self.cpus.available(at, demand.overcommit);
        if free < demand.nano_cpus {
            missing_resources.push(format!("needs {} CPUs, {} free", cpus(demand.nano_cpus), cpus(free)));
        }
        let free = self.memory.available(at, demand.overcommit);
        if free < demand.memory_bytes {
            missing_resources.push(format!(
                "needs {} of memory, {} free",
                format_size_floor(demand.memory_bytes),
                format_size_floor(free)
            ));
        }
        for (kind, count) in &demand.generic {
            let free = self.generic.get(kind).map_or(0, |column| column.free(at));
            if free < *count {
                missing_resources.push(format!("needs {count} {kind}, {free} free"));
            }
        }
        missing_resources
    }
}

fn not_ready(node: &Node) -> Option<String> {
    if node.status.is_degraded() {
        return Some(format!("is not ready: {}", node.status.message()));
    }
    if node.accepts_tied_tasks() && !node.status.conditions.is_empty() {
        return Some(format!("accepts no new tasks: {}", node.status.message()));
    }
    let state = match node.status.state {
        NodeState::Unknown => Some("has not connected yet"),
        NodeState::Down => Some("is down"),
        NodeState::Disconnected => Some("is disconnected from the leader"),
        NodeState::Ready => None,
    };
    let availability = match node.spec.availability {
        Availability::Active => node.in_maintenance().then_some("is in maintenance"),
        Availability::Pause => Some("is paused"),
        Availability::Drain => Some("is drained"),
    };
    match (state, availability) {
        (Some(state), Some(availability)) => Some(format!("{state} and {availability}")),
        (one, other) => one.or(other).map(str::to_owned),
    }
}

fn wrong_platform(demand: &Demand, node: &Node) -> String {
    let text = |os: &str, arch: &str| {
        let any = |field: &str| if field.is_empty() { "any".to_owned() } else { field.to_owned() };
        format!("{}/{}", any(os), any(arch))
    };
    let wanted: Vec<String> = demand.platforms.iter().map(|p| text(&p.os, &p.architecture)).collect();
    let (os, arch) = platform_of(node);
    let has = if os.is_empty() && arch.is_empty() { "unknown".to_owned() } else { text(os, arch) };
    format!("the image requires {}, but the node's platform is {has}", wanted.join(" or "))
}

pub(super) fn cpus(nano: u64) -> String {
    let whole = nano / 1_000_000_000;
    let rest = format!("{:09}", nano % 1_000_000_000);
    let rest = rest.trim_end_matches('0');
    if rest.is_empty() { whole.to_string() } else { format!("{whole}.{rest}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_and_byte_amounts_are_human_readable() {
        assert_eq!(cpus(2_000_000_000), "2");
        assert_eq!(cpus(500_000_000), "0.5");
        assert_eq!(format_size_floor(0), "0 B");
        assert_eq!(format_size_floor(512 << 20), "512 MiB");
        assert_eq!(format_size_floor(3 << 29), "1.5 GiB");
    }
}
