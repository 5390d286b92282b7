//! Invariant checker for states and state transitions, used by tests, the simulator and the
//! managers' periodic check of their state.
//!
//! It shares no code with the orchestrator or the scheduler, so it verifies their results
//! independently. Violations are returned as values.

mod addresses;
mod catalog;
mod containers;
mod converged;
mod placement;
mod ports;
mod slots;
mod transition;

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

use shoal_model::{ContainerId, NodeId, ServiceId, Slot, TaskId};

use crate::store::State;

pub use converged::{Divergence, converged};
pub use transition::check_transition;

/// A broken invariant.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Violation {
    /// A slot has too many tasks whose desired state is ready or running, not counting those on
    /// down nodes.
    DuplicateSlotTasks { service: ServiceId, slot: Slot, tasks: Vec<TaskId> },
    /// A service gained tasks beyond its replica count.
    ExcessReplicas {
        service: ServiceId,
        /// Number of slots with a task that is meant to run.
        slots: usize,
        /// The service's replica count.
        wanted: u64,
    },
    /// A task was placed on an ineligible node.
    Misplaced { task: TaskId, node: NodeId, why: String },
    /// A task's fields are inconsistent.
    InconsistentTask { task: TaskId, why: String },
    /// A task's state moved backwards, or an immutable field changed.
    TaskRegressed { task: TaskId, why: String },
    /// An ingress port was allocated twice, or has no published port number.
    DuplicatePort { published: u16, services: Vec<ServiceId> },
    /// An address has several owners or lies outside its network's ranges, or two subnets overlap.
    DuplicateAddress { address: IpAddr, owners: Vec<String> },
    /// A task was deleted while it may still be running.
    LiveTaskDeleted(TaskId),
    /// A job slot that had completed was started again.
    JobSlotRerun { service: ServiceId, slot: Slot },
    /// The started and skipped runs of a schedule do not add up to the runs that were due.
    UnaccountedRuns {
        service: ServiceId,
        /// Number of runs that were due.
        due: u64,
        /// Number of runs that were started or skipped.
        counted: u64,
    },
    /// A service refers to a secret or config that does not exist.
    ContentMissing { service: ServiceId, name: String },
    /// A cluster container shares its name, ID or a port, or its fields are inconsistent.
    InconsistentContainer { container: ContainerId, why: String },
    /// A cluster container was assigned to a node that is unavailable or lacks capacity.
    MisplacedContainer { container: ContainerId, node: NodeId, why: String },
    /// An index is inconsistent with the stored objects, or an attachment is invalid.
    Index(String),
    /// The catalog differs from the cluster, or one of its indexes is wrong.
    Catalog(String),
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::DuplicateSlotTasks { service, slot, tasks } => {
                write!(
                    f,
                    "slot {slot:?} of service {service} has {} tasks that should be running: \
                     {tasks:?}",
                    tasks.len()
                )
            }
            Self::ExcessReplicas { service, slots, wanted } => {
                write!(f, "service {service} grew to {slots} slots, expected {wanted}")
            }
            Self::Misplaced { task, node, why } => write!(f, "task {task} was placed on node {node}: {why}"),
            Self::InconsistentTask { task, why } => write!(f, "task {task}: {why}"),
            Self::TaskRegressed { task, why } => write!(f, "task {task} regressed: {why}"),
            Self::DuplicatePort { published, services } => {
                write!(f, "port {published} was allocated to several services: {services:?}")
            }
            Self::DuplicateAddress { address, owners } => {
                write!(f, "address {address} was allocated incorrectly to {owners:?}")
            }
            Self::LiveTaskDeleted(task) => {
                write!(f, "task {task} was deleted although it may still be running")
            }
            Self::UnaccountedRuns { service, due, counted } => {
                write!(
                    f,
                    "the schedule of service {service} was due {due} times, and {counted} runs are accounted for"
                )
            }
            Self::JobSlotRerun { service, slot } => {
                write!(f, "slot {slot:?} of job {service} started again after it had completed")
            }
            Self::ContentMissing { service, name } => {
                write!(f, "service {service} requires {name}, which does not exist")
            }
            Self::InconsistentContainer { container, why } => write!(f, "container {container}: {why}"),
            Self::MisplacedContainer { container, node, why } => {
                write!(f, "container {container} was placed on node {node}: {why}")
            }
            Self::Catalog(why) => write!(f, "catalog: {why}"),
            Self::Index(what) => f.write_str(what),
        }
    }
}

/// Returns the invariants that `state` violates.
#[must_use]
pub fn check(state: &State) -> Vec<Violation> {
    let mut found = Vec::new();
    indexes(state, &mut found);
    slots::check_task_consistency(state, &mut found);
    slots::check_no_duplicate_slots(state, &mut found);
    ports::check_unique_allocation(state, &mut found);
    addresses::check_unique_allocation(state, &mut found);
    containers::check_consistency(state, &mut found);
    catalog::check_consistency(state, &mut found);
    check_contents_exist(state, &mut found);
    found
}

fn check_contents_exist(state: &State, found: &mut Vec<Violation>) {
    for service in state.services() {
        let grants = &service.spec.task.container.grants;
        let missing = grants.iter().filter(|grant| state.content(grant.content).is_none());
        found.extend(
            missing.map(|grant| Violation::ContentMissing { service: service.id, name: grant.name.clone() }),
        );
    }
}

fn indexes(state: &State, found: &mut Vec<Violation>) {
    for service in state.services() {
        let named = state.service_named(&service.spec.name).map(|named| named.id);
        if named != Some(service.id) {
            found.push(Violation::Index(format!(
                "name {} does not resolve to its service",
                service.spec.name
            )));
        }
    }
    let nodes: BTreeSet<NodeId> = state.tasks().filter_map(|task| task.node_id).collect();
    let of_service: BTreeSet<(ServiceId, TaskId)> = state
        .services_with_tasks()
        .flat_map(|id| state.tasks_of_service(id).map(move |task| (id, task.id)))
        .collect();
    let (by_service, all) = (of_service.len(), state.tasks().len());
    if by_service != all {
        found.push(Violation::Index(format!("the service index has {by_service} tasks, expected {all}")));
    }
    let of_node: BTreeSet<(NodeId, TaskId)> =
        nodes.iter().flat_map(|id| state.tasks_of_node(*id).map(|task| (*id, task.id))).collect();
    for task in state.tasks() {
        if !of_service.contains(&(task.service_id, task.id)) {
            found.push(Violation::Index(format!("task {} is missing from its service's index", task.id)));
        }
        if task.node_id.is_some_and(|node| !of_node.contains(&(node, task.id))) {
            found.push(Violation::Index(format!("task {} is missing from its node's index", task.id)));
        }
    }
    for attachment in state.attachments() {
        if state.node(attachment.node).is_none() || attachment.networks.is_empty() {
            found.push(Violation::Index(format!(
                "attachment of container {} has an unknown node or no networks",
                attachment.id
            )));
        }
    }
    for node in state.nodes() {
        if let Some(task) = state.tasks_of_node(node.id).find(|task| task.node_id != Some(node.id)) {
            found.push(Violation::Index(format!("task {} is in another node's index", task.id)));
        }
    }
}
