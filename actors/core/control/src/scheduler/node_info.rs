//! The scheduler's view of all nodes, stored as flat vectors over a dense index.

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_faults::{Bug, is_injected};
use shoal_model::limits::TASKS_PER_NODE_MAX;
use shoal_model::{
    ClusterContainer, Node, NodeId, NodeState, Resources, ServiceId, TaskId, TaskSpec, TaskState, Timestamp,
};
use shoal_state::store::State;

use super::attributes::Masks;
use super::bits::Bits;
use super::column::Column;
use super::demand::{HostPort, taken_ports};
use super::failures::Failures;
use super::spread::Trees;

/// The amount that one live task adds to a node's entry in [`NodeTable::order`].
const ONE_TASK: u64 = 1 << 32;

/// A task's reservation on a node.
#[derive(Debug, Clone)]
pub(super) struct Held {
    pub(super) slot: u32,
    pub(super) service: ServiceId,
    pub(super) spec: Arc<TaskSpec>,
    pub(super) ports: Arc<[HostPort]>,
    /// Whether the task should keep running. Only live tasks count toward spreading and per-node
    /// limits.
    pub(super) live: bool,
    /// Whether the placement has been proposed but not yet observed as committed.
    pub(super) proposed: bool,
}

/// All nodes and their free resources, shared by tasks and cluster containers. Placements take
/// effect immediately. Each copy of a container counts as a live task, whatever its state.
///
/// Each node has an index into the vectors (`slot` in the code), which is reused after the node is
/// removed. Ties are broken by node ID, never by index, so tables for the same state make the same
/// decisions regardless of how they were built.
#[derive(Debug, Clone, Default)]
pub struct NodeTable {
    pub(super) nodes: Vec<Option<Arc<Node>>>,
    index: BTreeMap<NodeId, u32>,
    spare: Vec<u32>,
    /// Tie-breaking sort key per node: the live task count in the upper 32 bits, and the rank by
    /// node ID in the lower 32. After a node is added, the ranks are stale until `refresh_ranks`
    /// runs.
    pub(super) order: Vec<u64>,
    pub(super) by_rank: Vec<u32>,
    rank_stale: bool,
    pub(super) known: Bits,
    pub(super) ready: Bits,
    /// Nodes below the per-node task limit.
    pub(super) below_task_limit: Bits,
    pub(super) cpus: Column,
    pub(super) memory: Column,
    pub(super) generic: BTreeMap<String, Column>,
    /// Live task counts by service and node index. Zero counts are omitted.
    pub(super) services: BTreeMap<ServiceId, BTreeMap<u32, u32>>,
    /// Task counts by host port and node index. Zero counts are omitted.
    pub(super) ports: BTreeMap<HostPort, BTreeMap<u32, u32>>,
    pub(super) failures: Failures,
    pub(super) masks: Masks,
    pub(super) trees: Trees,
}

impl NodeTable {
    /// Creates a table of the state's nodes, without counting their tasks.
    #[must_use]
    pub fn new(state: &State) -> Self {
        let mut table = Self::default();
        for node in state.nodes() {
            table.put(node);
        }
        table
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.index.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.index.is_empty()
    }

    #[must_use]
    pub fn node(&self, slot: u32) -> Option<&Arc<Node>> {
        self.nodes.get(slot as usize).and_then(Option::as_ref)
    }

    #[must_use]
    pub fn slot(&self, id: NodeId) -> Option<u32> {
        self.index.get(&id).copied()
    }

    /// Returns all nodes with their indexes, ordered by ID.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u32, &Arc<Node>)> {
        self.index.values().filter_map(|slot| Some((*slot, self.node(*slot)?)))
    }

    /// Returns the nodes for which `passes` returns `true`, given their index.
    pub(super) fn select(&self, passes: impl Fn(u32, &Node) -> bool) -> Bits {
        let nodes = (0u32..).zip(&self.nodes);
        nodes
            .filter(|(slot, node)| node.as_ref().is_some_and(|it| passes(*slot, it)))
            .map(|it| it.0)
            .collect()
    }

    /// Inserts or updates a node. Returns whether it is new.
    pub(super) fn put(&mut self, node: &Arc<Node>) -> bool {
        let known = self.slot(node.id);
        let slot = known.unwrap_or_else(|| self.add(node.id));
        let at = slot as usize;
        if self.nodes[at].as_ref().is_some_and(|old| Arc::ptr_eq(old, node)) {
            return false;
        }
        self.set_capacity(slot, node.description.as_ref().map(|d| &d.resources));
        let blind = is_injected(Bug::AvailabilityIgnored) && node.status.state == NodeState::Ready;
        self.ready.set(slot, blind || node.is_schedulable());
        self.masks.update(slot, Some(node));
        self.trees.update(slot, node);
        self.nodes[at] = Some(Arc::clone(node));
        known.is_none()
    }

    fn add(&mut self, id: NodeId) -> u32 {
        let slot = self.spare.pop().unwrap_or_else(|| {
            self.nodes.push(None);
            self.order.push(0);
            u32::try_from(self.nodes.len() - 1).unwrap_or(u32::MAX)
        });
        self.index.insert(id, slot);
        self.known.set(slot, true);
        self.below_task_limit.set(slot, true);
        self.rank_stale = true;
        slot
    }

    fn set_capacity(&mut self, slot: u32, has: Option<&Resources>) {
        let none = Resources::default();
        let has = has.unwrap_or(&none);
        self.cpus.set_capacity(slot, has.nano_cpus);
        self.memory.set_capacity(slot, has.memory_bytes);
        for kind in has.generic.keys() {
            if !self.generic.contains_key(kind) {
                self.generic.insert(kind.clone(), Column::default());
            }
        }
        for (kind, column) in &mut self.generic {
            column.set_capacity(slot, has.generic.get(kind).copied().unwrap_or_default());
        }
    }

    /// Removes a node and returns its index. Its reservations must be released first.
    pub(super) fn remove(&mut self, id: NodeId) -> Option<u32> {
        let slot = self.index.remove(&id)?;
        self.nodes[slot as usize] = None;
        self.known.set(slot, false);
        self.ready.set(slot, false);
        self.cpus.clear(slot);
        self.memory.clear(slot);
        self.generic.values_mut().for_each(|column| column.clear(slot));
        self.masks.update(slot, None);
        self.trees.remove(slot);
        self.failures.forget(slot);
        self.spare.push(slot);
        Some(slot)
    }

    /// Adds a task's reservation to its node.
    pub(super) fn hold(&mut self, held: &Held) {
        self.reserve(held.slot, &held.spec.resources.reservations, &held.ports);
        if held.live {
            self.count_task(held.slot);
            *self.services.entry(held.service).or_default().entry(held.slot).or_default() += 1;
        }
    }

    pub(super) fn release(&mut self, held: &Held) {
        self.unreserve(held.slot, &held.spec.resources.reservations, &held.ports);
        if held.live {
            self.uncount_task(held.slot);
            decrease(&mut self.services, &held.service, held.slot);
        }
    }

    pub(super) fn hold_container(&mut self, slot: u32, container: &ClusterContainer) {
        self.reserve(slot, &container.spec.resources, &taken_ports(&container.ports));
        self.count_task(slot);
    }

    pub(super) fn release_container(&mut self, slot: u32, container: &ClusterContainer) {
        self.unreserve(slot, &container.spec.resources, &taken_ports(&container.ports));
        self.uncount_task(slot);
    }

    fn reserve(&mut self, slot: u32, reserved: &Resources, ports: &[HostPort]) {
        self.cpus.reserve(slot, reserved.nano_cpus);
        self.memory.reserve(slot, reserved.memory_bytes);
        for (kind, count) in &reserved.generic {
            self.generic.entry(kind.clone()).or_default().reserve(slot, *count);
        }
        for port in ports {
            *self.ports.entry(port.clone()).or_default().entry(slot).or_default() += 1;
        }
    }

    fn unreserve(&mut self, slot: u32, reserved: &Resources, ports: &[HostPort]) {
        self.cpus.release(slot, reserved.nano_cpus);
        self.memory.release(slot, reserved.memory_bytes);
        for (kind, count) in &reserved.generic {
            if let Some(column) = self.generic.get_mut(kind) {
                column.release(slot, *count);
            }
        }
        for port in ports {
            decrease(&mut self.ports, port, slot);
        }
    }

    /// Subtracts `tasks` (counts by node index) from the service's task counts, so that spreading
    /// ignores them until [`Self::restore_counts`].
    pub(super) fn discount(&mut self, service: ServiceId, tasks: &BTreeMap<u32, u32>) {
        for (slot, count) in tasks {
            (0..*count).for_each(|_| decrease(&mut self.services, &service, *slot));
        }
    }

    pub(super) fn restore_counts(&mut self, service: ServiceId, tasks: &BTreeMap<u32, u32>) {
        for (slot, count) in tasks {
            *self.services.entry(service).or_default().entry(*slot).or_default() += count;
        }
    }

    /// Increments a node's live task count.
    pub(super) fn count_task(&mut self, slot: u32) {
        self.order[slot as usize] += ONE_TASK;
        if self.tasks_on(slot) >= TASKS_PER_NODE_MAX {
            self.below_task_limit.set(slot, false);
        }
    }

    fn uncount_task(&mut self, slot: u32) {
        let order = &mut self.order[slot as usize];
        *order = order.checked_sub(ONE_TASK).unwrap_or(*order);
        self.below_task_limit.set(slot, self.tasks_on(slot) < TASKS_PER_NODE_MAX);
    }

    /// Returns the number of live tasks on a node.
    pub(super) fn tasks_on(&self, slot: u32) -> u32 {
        (self.order[slot as usize] >> 32) as u32
    }

    /// Returns the indexes of the nodes that have a conflicting host port in use.
    pub(super) fn port_users(&self, port: &HostPort) -> impl Iterator<Item = u32> {
        let alike = self.ports.range(port.range_start()..);
        let alike =
            alike.take_while(|(taken, _)| (taken.protocol, taken.number) == (port.protocol, port.number));
        alike.filter(|(taken, _)| taken.clashes(port)).flat_map(|(_, nodes)| nodes.keys().copied())
    }

    /// Returns the number of the service's live tasks on a node.
    pub(super) fn tasks_of(&self, service: ServiceId, slot: u32) -> u32 {
        self.services.get(&service).and_then(|nodes| nodes.get(&slot)).copied().unwrap_or_default()
    }

    /// Records a failure on the task's node if the task is a replica that failed or was rejected.
    pub(super) fn record_failure(&mut self, task: &shoal_model::Task, id: TaskId, at: Timestamp) {
        let failed = matches!(task.status.state, TaskState::Failed | TaskState::Rejected);
        // Global tasks are bound to their node, so their failures cannot affect placement.
        let chosen = matches!(task.slot, shoal_model::Slot::Replica(_));
        if failed
            && chosen
            && let Some(slot) = task.node_id.and_then(|node| self.slot(node))
        {
            self.failures.record(task.service_id, task.spec_version, slot, id, at);
        }
    }

    /// Recomputes the ranks by node ID if they are stale.
    pub(super) fn refresh_ranks(&mut self) {
        if !self.rank_stale {
            return;
        }
        self.by_rank.clear();
        for (rank, slot) in (0u32..).zip(self.index.values()) {
            let order = &mut self.order[*slot as usize];
            *order = *order & !u64::from(u32::MAX) | u64::from(rank);
            self.by_rank.push(*slot);
        }
        self.rank_stale = false;
    }
}

fn decrease<K: Ord>(counts: &mut BTreeMap<K, BTreeMap<u32, u32>>, key: &K, slot: u32) {
    let Some(nodes) = counts.get_mut(key) else { return };
    if let Some(count) = nodes.get_mut(&slot) {
        *count = count.saturating_sub(1);
        if *count == 0 {
            nodes.remove(&slot);
        }
    }
    if nodes.is_empty() {
        counts.remove(key);
    }
}
