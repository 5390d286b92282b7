//! Service priorities. Higher-priority tasks are placed first and may preempt lower-priority ones.
//!
//! A task that fits nowhere picks a node where stopping lower-priority tasks frees enough capacity.
//! Those tasks stop normally, with their grace period, and the capacity is reserved for the
//! preempting task. Preemptions are recorded in the replicated state, so that a leader change or a
//! crash loop does not make the same replica preempt other tasks again and again.

use std::collections::{BTreeMap, BTreeSet};

use shoal_model::{Resources, Service, ServiceId, Task, TaskId, Timestamp};
use shoal_state::store::State;

use super::demand::Demand;
use super::filter::Filter;
use super::node_info::NodeTable;

/// Returns the priority of a stored service, whose label was validated on submission.
pub(super) fn priority_of(service: &Service) -> i32 {
    service.spec.settings().priority()
}

/// A node on which preemption frees enough capacity, and the tasks to preempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PreemptionTarget {
    pub(super) slot: u32,
    /// Tasks to preempt, excluding those that are already stopping.
    pub(super) victims: Vec<TaskId>,
}

/// A node's resource shortfall for a task.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Shortfall {
    nano_cpus: u128,
    memory_bytes: u128,
    generic: BTreeMap<String, u128>,
    /// Tasks that hold a conflicting host port.
    ports: BTreeSet<TaskId>,
}

impl Shortfall {
    fn is_none(&self) -> bool {
        self.nano_cpus == 0
            && self.memory_bytes == 0
            && self.generic.values().all(|shortfall| *shortfall == 0)
            && self.ports.is_empty()
    }

    /// Returns the shortfall that remains after stopping `task`.
    fn without(&self, task: TaskId, frees: &Resources) -> Self {
        let less = |shortfall: u128, freed: u64| shortfall.saturating_sub(u128::from(freed));
        let mut ports = self.ports.clone();
        ports.remove(&task);
        let generic = self.generic.iter().map(|(kind, shortfall)| {
            (kind.clone(), less(*shortfall, frees.generic.get(kind).copied().unwrap_or_default()))
        });
        Self {
            nano_cpus: less(self.nano_cpus, frees.nano_cpus),
            memory_bytes: less(self.memory_bytes, frees.memory_bytes),
            generic: generic.collect(),
            ports,
        }
    }
}

/// A task that could be preempted. Candidates are tried lowest priority first, then newest first.
struct Candidate<'a> {
    priority: i32,
    created_at: Timestamp,
    id: TaskId,
    frees: &'a Resources,
}

impl NodeTable {
    /// Finds the best node for preemption: the one whose victims have the lowest priority and,
    /// among those, the one with the fewest victims. Skips the node indexes in `excluded`. The node
    /// must pass all filters except resources and host ports.
    pub(super) fn find_preemption(
        &mut self,
        state: &State,
        demand: &Demand,
        priority: i32,
        excluded: &BTreeSet<u32>,
    ) -> Option<PreemptionTarget> {
        let mut nodes = self.known.clone();
        for filter in Filter::ALL.into_iter().filter(|filter| !filter.is_fixable_by_preemption()) {
            self.apply_filter(filter, demand, &mut nodes);
        }
        let mut priorities = BTreeMap::new();
        let mut best: Option<((i32, usize, shoal_model::NodeId), PreemptionTarget)> = None;
        nodes.each(|at| {
            let Some(slot) = u32::try_from(at).ok().filter(|slot| !excluded.contains(slot)) else { return };
            let Some(node) = self.node(slot).map(|node| node.id) else { return };
            if let Some((worst, victims)) =
                self.find_victims_on(state, demand, priority, slot, &mut priorities)
            {
                let cost = (worst, victims.len(), node);
                if best.as_ref().is_none_or(|(known, _)| cost < *known) {
                    best = Some((cost, PreemptionTarget { slot, victims }));
                }
            }
        });
        best.map(|(_, find_preemption)| find_preemption)
    }

    /// Returns the highest priority among the tasks to preempt on a node, and those tasks. Returns
    /// `None` if preemption cannot free enough.
    pub(super) fn find_victims_on(
        &self,
        state: &State,
        demand: &Demand,
        priority: i32,
        slot: u32,
        priorities: &mut BTreeMap<ServiceId, i32>,
    ) -> Option<(i32, Vec<TaskId>)> {
        let node = self.node(slot)?.id;
        let mut shortfall = self.shortfall(state, demand, slot);
        let mut candidates = Vec::new();
        for task in state.tasks_of_node(node).filter(|task| task.occupies_node()) {
            let frees = &task.spec.resources.reservations;
            if !task.is_live() {
                // The task is already stopping.
                shortfall = shortfall.without(task.id, frees);
                continue;
            }
            let known = *priorities
                .entry(task.service_id)
                .or_insert_with(|| state.service(task.service_id).map_or(0, |service| priority_of(service)));
            if known < priority {
                candidates.push(Candidate {
                    priority: known,
                    created_at: task.meta.created_at,
                    id: task.id,
                    frees,
                });
            }
        }
        candidates.sort_by_key(|task| (task.priority, std::cmp::Reverse(task.created_at), task.id));
        let mut victims: Vec<Candidate<'_>> = Vec::new();
        let mut left = shortfall.clone();
        for candidate in candidates {
            if left.is_none() {
                break;
            }
            let less = left.without(candidate.id, candidate.frees);
            if less != left {
                left = less;
                victims.push(candidate);
            }
        }
        if !left.is_none() {
            return None;
        }
        // A later victim may make an earlier one unnecessary. Spare the highest priorities first.
        let mut at = victims.len();
        while at > 0 {
            at -= 1;
            let others = victims.iter().enumerate().filter(|(other, _)| *other != at);
            if others
                .fold(shortfall.clone(), |shortfall, (_, task)| shortfall.without(task.id, task.frees))
                .is_none()
            {
                victims.remove(at);
            }
        }
        let worst = victims.iter().map(|task| task.priority).max().unwrap_or(i32::MIN);
        Some((worst, victims.into_iter().map(|task| task.id).collect()))
    }

    /// Returns whether stopping `task` frees all resources and ports that its node lacks.
    pub(super) fn is_freed_by(&self, state: &State, demand: &Demand, slot: u32, task: &Task) -> bool {
        self.shortfall(state, demand, slot).without(task.id, &task.spec.resources.reservations).is_none()
    }

    fn shortfall(&self, state: &State, demand: &Demand, slot: u32) -> Shortfall {
        let node = self.node(slot).map(|node| node.id).unwrap_or_default();
        let tasks =
            state.tasks_of_node(node).filter(|it| it.occupies_node() && demand.clashes_with(&it.ports));
        // Containers are never preempted, so their ports remain in the shortfall.
        let containers = demand.clashing_containers(state, node).into_iter().map(|it| it.id.as_task());
        let generic = |kind: &String, count: u64| match self.generic.get(kind) {
            Some(column) => column.shortfall(slot as usize, count, 0.0),
            None => u128::from(count),
        };
        Shortfall {
            nano_cpus: self.cpus.shortfall(slot as usize, demand.nano_cpus, demand.overcommit),
            memory_bytes: self.memory.shortfall(slot as usize, demand.memory_bytes, demand.overcommit),
            generic: demand
                .generic
                .iter()
                .map(|(kind, count)| (kind.clone(), generic(kind, *count)))
                .collect(),
            ports: tasks.map(|task| task.id).chain(containers).collect(),
        }
    }
}
