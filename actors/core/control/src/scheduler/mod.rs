//! The scheduler, which assigns pending tasks and cluster containers to nodes.
//!
//! Filters ([`Filter`]) select the eligible nodes, and the strategy picks one of them. Both use the
//! [`NodeTable`], a set of flat per-node vectors that is updated incrementally from events. In this
//! module, a `slot: u32` is a node's index in that table, and is unrelated to a task's [`Slot`].
//!
//! A placement is counted as soon as it is decided, before it is committed. If a step fails to
//! commit, pass it to [`Scheduler::rejected`] or rebuild the scheduler with [`Scheduler::new`].
//! Until then its tasks count as placed.

mod affinity_index;
mod attributes;
mod bits;
mod column;
mod container_rules;
mod containers;
mod decide;
mod demand;
mod explain;
mod exposure;
mod expressions;
mod failures;
mod filter;
mod heaps;
mod new_data;
mod node_info;
mod overlaps;
mod predecessor;
mod preempt;
mod prepared;
mod priority;
mod queue;
mod ranking;
mod restarts;
mod score;
mod spread;
mod strategy;
#[cfg(test)]
mod tests;
mod volumes;
pub(crate) mod wait_reason;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub use demand::Demand;
pub use explain::{Explanation, FilterRejection, NodeVerdict};
pub use exposure::Exposure;
pub(crate) use expressions::constraint_filter;
pub use filter::{Filter, Rejections};
pub use node_info::NodeTable;
pub use ranking::container_strategy;
pub use score::{BranchTasks, Score};
pub use strategy::Placed;

use shoal_model::{NodeId, ObjectId, Service, Slot, Task, TaskId, TaskSpec, Timestamp};
use shoal_state::plan::Step;
use shoal_state::storage::requirement;
use shoal_state::store::{Event, State, Write};
use shoal_state::tenancy::{implied_constraints, service_owner};

use self::containers::Containers;
use self::demand::{Rule, VolumeNodes, taken_ports};
use self::node_info::Held;
use self::priority::priority_of;
use self::queue::{Group, GroupKey, Queue, waits};

/// Places tasks and cluster containers. Built from a state, then kept up to date by
/// [`Scheduler::observe`].
#[derive(Debug, Clone, Default)]
pub struct Scheduler {
    table: NodeTable,
    held: BTreeMap<TaskId, Held>,
    queue: Queue,
    /// See [`restarts`].
    restarting: BTreeSet<TaskId>,
    containers: Containers,
}

impl Scheduler {
    #[must_use]
    pub fn new(state: &State) -> Self {
        let mut scheduler = Self { table: NodeTable::new(state), ..Self::default() };
        for task in state.tasks() {
            scheduler.sync_task(state, task.id);
        }
        state.containers().for_each(|container| scheduler.add_container(container, false));
        state.obsolete_containers().for_each(|copy| scheduler.add_container(copy, true));
        scheduler
    }

    /// Like [`Scheduler::new`], but also indexes the containers, which makes affinities with labels
    /// and patterns faster. Building the index only pays off for many placements.
    #[must_use]
    pub fn indexed(state: &State) -> Self {
        let mut scheduler = Self::new(state);
        scheduler.containers.build_index();
        scheduler
    }

    /// Updates the scheduler for a state change. `state` may be newer than the event.
    pub fn observe(&mut self, state: &State, event: &Event) {
        match event.object {
            ObjectId::Node(id) => self.sync_node(state, id),
            ObjectId::Task(id) => self.sync_task(state, id),
            ObjectId::Container(id) => {
                self.record_create_result(state, id, event.at);
                self.sync_container(state, id);
            }
            // The removed service's pending tasks may have reserved capacity by preempting other
            // tasks. Release it.
            ObjectId::Service(id) if state.service(id).is_none() => {
                let tasks: Vec<TaskId> = state.tasks_of_service(id).map(|task| task.id).collect();
                tasks.into_iter().for_each(|task| self.sync_task(state, task));
            }
            ObjectId::Service(_)
            | ObjectId::Cluster
            | ObjectId::Network(_)
            | ObjectId::Attachment(_)
            | ObjectId::Release(_)
            | ObjectId::Content(_) => {}
        }
    }

    /// Reverts a step that failed to commit by reloading its tasks and containers from the state.
    pub fn rejected(&mut self, state: &State, step: &Step) {
        for write in &step.writes {
            if let Write::TaskAssign { id, .. } | Write::TaskStatus(id, _) | Write::Preempt { task: id, .. } =
                write
            {
                self.release(*id);
                self.sync_task(state, *id);
            } else if let Write::Container(write) = write {
                self.release_container(write.id);
                self.sync_container(state, write.id);
            }
        }
    }

    /// Returns the number of pending tasks.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.queue.len()
    }

    /// Evaluates every node for one more task of the service, ordered by node ID. The service does
    /// not need to exist yet.
    #[must_use]
    pub fn explain(&mut self, state: &State, service: &Service, now: Timestamp) -> Vec<NodeVerdict> {
        let ports = service.spec.endpoint.host_ports();
        let mut demand = Demand::new(service.id, service.meta.spec_version, &service.spec.task, &ports);
        self.apply_settings(state, service, &mut demand, |_| false);
        demand.rules.extend(self.network_rule(state, service, &service.spec.task));
        let spec = Arc::clone(&service.spec.task);
        let slot = Slot::Replica(service.spec.mode.slots().unwrap_or_default().saturating_add(1));
        let task = Task::new(TaskId::default(), service.id, &service.spec.name, slot, spec);
        demand.volume = VolumeNodes::of(&requirement(state, service, &task));
        self.verdicts(state, &demand, now)
    }

    /// Evaluates the nodes for each pending task of the service, grouping equivalent tasks.
    #[must_use]
    pub fn explain_waiting(&mut self, state: &State, service: &Service, now: Timestamp) -> Vec<Explanation> {
        let of_service = |(key, group): (&GroupKey, &Group)| {
            let demand = self.group_demand(state, service, key, group);
            let mut alike: BTreeMap<(Option<VolumeNodes>, Option<NodeId>), Vec<TaskId>> = BTreeMap::new();
            for (id, waiting) in &group.tasks {
                let volume =
                    state.task(*id).and_then(|task| VolumeNodes::of(&requirement(state, service, task)));
                alike.entry((volume, waiting.node)).or_default().push(*id);
            }
            (demand, alike)
        };
        let groups = self.queue.groups.iter().filter(|(key, _)| key.0 == service.id);
        let groups: Vec<_> = groups.map(of_service).collect();
        let mut explained = Vec::new();
        for (mut demand, alike) in groups {
            let mut nodes = self.verdicts(state, &demand, now);
            for ((volume, given), tasks) in alike {
                if demand.volume != volume {
                    demand.volume = volume;
                    nodes = self.verdicts(state, &demand, now);
                }
                let is_selected = |verdict: &&NodeVerdict| given.is_none_or(|node| node == verdict.node);
                explained
                    .push(Explanation { tasks, nodes: nodes.iter().filter(is_selected).cloned().collect() });
            }
        }
        explained
    }

    fn group_demand(&self, state: &State, service: &Service, key: &GroupKey, group: &Group) -> Demand {
        let mut demand = Demand::new(key.0, key.1, &group.spec, &group.ports_of(service));
        // A pending task can hold capacity that it claimed by preemption. Ignore the group's
        // pending tasks, so that an anti-affinity does not exclude a task from the node that it has
        // claimed.
        self.apply_settings(state, service, &mut demand, |id| group.tasks.contains_key(&id));
        demand.rules.extend(self.network_rule(state, service, &group.spec));
        demand.seed = group.tasks.keys().next().map_or(0, |id| id.as_u128());
        demand
    }

    /// Adds a service's strategy, overcommit and expressions, and the rules for its owner, to the
    /// demand of its tasks.
    fn apply_settings(
        &self,
        state: &State,
        service: &Service,
        demand: &mut Demand,
        is_ignored: impl Fn(TaskId) -> bool,
    ) {
        let settings = service.spec.settings();
        (demand.strategy, demand.overcommit) = (settings.strategy(), settings.overcommit());

        let owner = service_owner(state, state.service(service.id).map(Arc::as_ref), &service.spec);
        demand.constraints.extend(implied_constraints(state, service));
        if owner.is_some_and(|tenant| tenant.previews.is_some()) {
            demand.avoided = Exposure::of_nodes(state);
        }

        demand.rules = settings
            .affinities()
            .iter()
            .map(|it| self.affinity_rule(state, it, owner, &is_ignored))
            .chain(settings.classic_constraints().iter().map(|it| self.table.constraint_rule(it)))
            .collect();
    }

    /// Returns the rule that keeps a task with the one whose network namespace it joins.
    fn network_rule(&self, state: &State, service: &Service, spec: &TaskSpec) -> Option<Rule> {
        let owner = spec.network_owner.as_ref()?;
        let node = state.network_owner_task(service, spec).and_then(|task| task.node_id);

        let nodes = self.table.select(|_, it| Some(it.id) == node);
        let rejection = format!("does not run {owner}, whose network the task uses");
        Some(Rule::new(Filter::Dependency, nodes, owner.clone(), rejection))
    }

    fn verdicts(&mut self, state: &State, demand: &Demand, now: Timestamp) -> Vec<NodeVerdict> {
        let priority = state.service(demand.service).map_or(0, |service| priority_of(service));
        let kept = self.kept_reservations(state);
        let mut verdicts =
            self.respecting(&kept, (Some(demand.service), priority), |this| this.table.verdicts(demand, now));
        let mut priorities = BTreeMap::new();
        for verdict in &mut verdicts {
            let node = verdict.node;
            if !verdict.fits()
                && verdict.rejections.iter().all(|rejection| rejection.filter.is_fixable_by_preemption())
                && let Some(slot) = self.table.slot(node)
                && let Some((_, victims)) =
                    self.table.find_victims_on(state, demand, priority, slot, &mut priorities)
            {
                let tasks = victims.iter().filter_map(|id| state.task(*id));
                verdict.preempts = tasks.map(|task| task.slot_name()).collect();
            }
            verdict.name_port_holders(state, demand);
        }
        verdicts
    }

    fn sync_node(&mut self, state: &State, id: NodeId) {
        if let Some(node) = state.node(id) {
            let known = self.table.slot(id).and_then(|slot| self.table.node(slot));
            let known_version = known.map(|known| known.meta.spec_version);
            if self.table.put(node) {
                for task in state.tasks_of_node(id) {
                    self.sync_task(state, task.id);
                }
            }
            // A resized container advances the version. `state` can be ahead of the events, so the
            // new version must not be used with the old reservations.
            if known_version != Some(node.meta.spec_version) {
                let obsolete = state.obsolete_containers().filter(|copy| copy.node == Some(id));
                for container in state.containers_of_node(id).chain(obsolete) {
                    self.sync_container(state, container.id);
                }
            }
            return;
        }
        let Some(slot) = self.table.slot(id) else { return };
        // A full scan is acceptable because node removal is a rare, manual operation.
        let lost: Vec<TaskId> =
            self.held.iter().filter(|(_, held)| held.slot == slot).map(|(id, _)| *id).collect();
        lost.iter().for_each(|task| self.release(*task));
        let containers = self.release_containers_on(slot);
        self.table.remove(id);
        containers.iter().for_each(|container| self.sync_container(state, *container));
        lost.iter().for_each(|task| self.sync_task(state, *task));
    }

    /// Synchronizes a task's reservation and queue entry with the state.
    fn sync_task(&mut self, state: &State, id: TaskId) {
        if state.task(id).is_some_and(|task| restarts::is_restarting(task)) {
            self.restarting.insert(id);
        } else {
            self.restarting.remove(&id);
        }
        let Some(task) = state.task(id) else {
            self.release(id);
            self.queue.remove(id);
            return;
        };
        if waits(task) && self.held.get(&id).is_some_and(|held| held.proposed) {
            // A task with a proposed placement keeps its reservation until the proposal is
            // committed or rejected, regardless of other changes.
            return;
        }
        self.table.record_failure(task, id, task.status.at);
        self.release(id);
        if let Some(held) = self.holding(task).or_else(|| self.claim_for(state, task)) {
            self.table.hold(&held);
            self.held.insert(id, held);
        }
        if waits(task) {
            self.queue.put(task);
        } else {
            self.queue.remove(id);
        }
    }

    fn holding(&self, task: &Task) -> Option<Held> {
        let slot = task.node_id.filter(|_| task.occupies_node()).and_then(|node| self.table.slot(node))?;
        Some(Held {
            slot,
            service: task.service_id,
            spec: Arc::clone(&task.spec),
            ports: taken_ports(&task.ports).into(),
            live: task.is_live(),
            proposed: false,
        })
    }

    /// Returns the reservation for a task that is waiting for preempted tasks to stop.
    fn claim_for(&self, state: &State, task: &Task) -> Option<Held> {
        let claim =
            state.preemption(task).filter(|claim| claim.is_open && claim.task == task.id && waits(task))?;
        let service = state.service(task.service_id)?;
        let ports = taken_ports(&service.spec.endpoint.host_ports()).into();
        let (service, spec) = (task.service_id, Arc::clone(&task.spec));
        Some(Held { slot: self.table.slot(claim.node)?, service, spec, ports, live: true, proposed: false })
    }

    fn release(&mut self, id: TaskId) {
        if let Some(held) = self.held.remove(&id) {
            self.table.release(&held);
        }
    }
}
