//! Chooses among the eligible nodes. For each spread preference, it groups the nodes into branches
//! by attribute value (such as zone) and picks the branch with the fewest of the service's tasks.
//! Within that branch it prefers the lowest [`Exposure`](super::Exposure) for a preview, then nodes
//! without repeated failures, then the fewest tasks of the service, then the fewest tasks overall,
//! then the lowest ID. A [`Strategy`](super::Strategy) replaces the two task counts with its own
//! order.

use std::collections::BTreeMap;

use shoal_faults::{Bug, is_injected};
use shoal_model::Timestamp;
use shoal_model::limits::TASKS_PER_NODE_MAX;

use super::demand::Demand;
use super::filter::Rejections;
use super::heaps::Heaps;
use super::node_info::NodeTable;
use super::spread::Tree;

/// Node sort key: exposure (2 bits) | failing (1) | service tasks (29) | total tasks (32) | rank by
/// ID (32). Keys computed by a strategy have other fields, but also end with the rank.
pub(super) type Key = u128;
/// Branch sort key: the service's task count, the best node's key, and the branch index.
type SpreadBranch = (u32, Key, u32);

/// Flag set in a node's service task count while the service keeps failing there.
pub(super) const FAILING: u32 = 1 << 29;
/// The bits below the flags, which hold the count.
pub(super) const COUNT: u32 = FAILING - 1;
/// The exposure precedes [`FAILING`], or every preview that keeps crashing would reach a manager.
const EXPOSURE_SHIFT: u32 = 30;

fn key(of_service: u32, order: u64) -> Key {
    u128::from(of_service) << 64 | u128::from(order)
}

/// The eligible nodes for one group, in nested heaps with the best node on top.
pub(super) struct Choice {
    leaves: Heaps<Key>,
    branches: Heaps<SpreadBranch>,
    is_leaf: Vec<bool>,
    /// Number of the service's tasks in each branch before this placement.
    pub(super) tasks: Vec<u32>,
}

impl Choice {
    /// Builds the branch heaps above `leaves`. `counts` holds the service's task count per node
    /// index, including ineligible nodes.
    fn new(tree: &Tree, mut leaves: Heaps<Key>, counts: Option<&BTreeMap<u32, u32>>) -> Self {
        let branch_count = tree.parents.len();
        let mut tasks = vec![0u32; branch_count];
        for (slot, count) in counts.into_iter().flatten() {
            tasks[tree.leaf_of[*slot as usize] as usize] += count;
        }
        let mut children = vec![0u32; branch_count];
        tree.parents.iter().skip(1).for_each(|parent| children[*parent as usize] += 1);
        let mut branches = Heaps::with_capacities(children, (0, 0, 0));
        // Children come after their parents, so in reverse order each branch is complete before it
        // is added to its parent.
        for branch in (0..branch_count).rev() {
            let best = if tree.is_leaf[branch] {
                leaves.order(branch);
                leaves.top(branch)
            } else {
                branches.order(branch);
                branches.top(branch).map(|(_, best, _)| best)
            };
            let parent = tree.parents[branch] as usize;
            if branch > 0 {
                tasks[parent] += tasks[branch];
                if let Some(best) = best {
                    branches.push(parent, (tasks[branch], best, u32::try_from(branch).unwrap_or(u32::MAX)));
                }
            }
        }
        Self { leaves, branches, is_leaf: tree.is_leaf.clone(), tasks }
    }

    /// Assigns one task to the best node under `branch`. `take` records the task and returns the
    /// node's new key, or `None` if the node is full. Returns `false` if no node is left.
    fn next(&mut self, branch: usize, take: &mut impl FnMut(Key) -> Option<Key>) -> bool {
        if self.is_leaf[branch] {
            let Some(top) = self.leaves.top(branch) else { return false };
            let again = take(top);
            self.leaves.replace_top(branch, again);
            return true;
        }
        let Some((tasks, _, child)) = self.branches.top(branch) else { return false };
        if !self.next(child as usize, take) {
            return false;
        }
        let again = self.best(child as usize).map(|best| (tasks + 1, best, child));
        self.branches.replace_top(branch, again);
        true
    }

    /// Removes and returns the best node under `branch`, so that the next call returns the
    /// runner-up.
    pub(super) fn pop(&mut self, branch: usize) -> Option<Key> {
        if self.is_leaf[branch] {
            let top = self.leaves.top(branch)?;
            self.leaves.replace_top(branch, None);
            return Some(top);
        }
        let (tasks, _, child) = self.branches.top(branch)?;
        let top = self.pop(child as usize)?;
        let again = self.best(child as usize).map(|best| (tasks, best, child));
        self.branches.replace_top(branch, again);
        Some(top)
    }

    fn best(&self, branch: usize) -> Option<Key> {
        if self.is_leaf[branch] {
            self.leaves.top(branch)
        } else {
            self.branches.top(branch).map(|(_, best, _)| best)
        }
    }
}

/// The result of placing a group of tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Placed {
    /// Node index for each task, in placement order. Shorter than requested if no eligible node
    /// remained.
    pub slots: Vec<u32>,
    /// Rejection count of each filter, if some tasks could not be placed.
    pub rejections: Rejections,
}

impl NodeTable {
    /// Like [`Self::place`], but a node in maintenance gets the tasks that no other node accepts.
    pub(super) fn place_with_fallback(
        &mut self,
        demand: &mut Demand,
        count: usize,
        now: Timestamp,
    ) -> Placed {
        let mut placed = self.place(demand, count, now);
        if placed.slots.len() == count || !self.iter().any(|(_, node)| node.in_maintenance()) {
            return placed;
        }

        demand.is_last_resort = true;
        let rest = self.place(demand, count - placed.slots.len(), now);
        demand.is_last_resort = false;

        placed.slots.extend(rest.slots);
        placed.rejections = rest.rejections;
        placed
    }

    /// Places up to `count` tasks and immediately counts them on their nodes. A demand with a
    /// strategy or rules must be placed one task at a time, because each placement affects the
    /// choice for the next task.
    pub fn place(&mut self, demand: &Demand, count: usize, now: Timestamp) -> Placed {
        if count == 0 {
            return Placed::default();
        }
        self.refresh_ranks();
        let mut of_service = self.tasks_by_slot(demand, now);
        let mut choice = self.arrange(demand, count, &of_service);
        let mut slots = Vec::with_capacity(count.min(1 << 20));
        let mut take = |key: Key| {
            let slot = self.by_rank[key as u32 as usize];
            slots.push(slot);
            let tasks = &mut of_service[slot as usize];
            let fits = self.take(demand, slot, tasks);
            fits.then(|| super::strategy::key(*tasks, self.order[slot as usize]))
        };
        for _ in 0..count {
            if !choice.next(0, &mut take) {
                break;
            }
        }
        self.settle(demand, &slots, |slot| of_service[slot as usize] & COUNT);
        let rejections = if slots.len() < count { self.pipeline(demand).1 } else { Rejections::default() };
        Placed { slots, rejections }
    }

    /// Returns the best node for a cluster container, without reserving anything. The nodes with
    /// the indexes in `failing` rank last.
    pub(super) fn best(&mut self, demand: &Demand, failing: &[u32]) -> Option<u32> {
        self.refresh_ranks();
        let mut flags = vec![0; self.nodes.len()];
        failing.iter().for_each(|slot| flags[*slot as usize] = FAILING);
        let key = self.arrange(demand, 1, &flags).pop(0)?;
        Some(self.by_rank[key as u32 as usize])
    }

    /// Returns the service's task count per node index, with the flags that lower a node's rank.
    pub(super) fn tasks_by_slot(&self, demand: &Demand, now: Timestamp) -> Vec<u32> {
        let mut of_service = vec![0u32; self.nodes.len()];
        for (slot, tasks) in self.services.get(&demand.service).into_iter().flatten() {
            of_service[*slot as usize] = *tasks;
        }
        for slot in self.failures.failing(demand.service, demand.version, now) {
            of_service[slot as usize] |= FAILING;
        }
        for (node, exposure) in &demand.avoided {
            if let Some(slot) = self.slot(*node) {
                of_service[slot as usize] |= (*exposure as u32) << EXPOSURE_SHIFT;
            }
        }
        of_service
    }

    /// Builds the heaps of eligible nodes. Placing `count` tasks uses at most the `count` best
    /// nodes of each leaf, so lower-ranked nodes are dropped before the expensive resource filter
    /// runs.
    pub(super) fn arrange(&mut self, demand: &Demand, count: usize, of_service: &[u32]) -> Choice {
        let candidates = self.candidates(demand);
        let candidates = self.preferred(demand, &candidates).unwrap_or(candidates);
        let strategy_keys = self.strategy_keys(demand, of_service);
        let tree = self.trees.tree(&self.nodes, &demand.spread);
        let (cpus, memory, generic) = (&self.cpus, &self.memory, &self.generic);
        let (nano_cpus, memory_bytes, overcommit) =
            (demand.nano_cpus, demand.memory_bytes, demand.overcommit);
        let enough = |at: usize| {
            is_injected(Bug::ResourcesIgnored)
                || (nano_cpus == 0 || cpus.available(at, overcommit) >= nano_cpus)
                    && (memory_bytes == 0 || memory.available(at, overcommit) >= memory_bytes)
                    && demand.generic.iter().all(|(kind, count)| {
                        generic.get(kind).is_some_and(|column| column.free(at) >= *count)
                    })
        };
        let most = u32::try_from(count.saturating_mul(2)).unwrap_or(u32::MAX);
        let mut leaves = Heaps::with_capacities(tree.sizes.iter().map(|size| *size.min(&most)).collect(), 0);
        let mut worst = vec![Key::MAX; tree.parents.len()];
        let (leaf_of, order) = (&tree.leaf_of[..], &self.order[..]);
        candidates.each(|at| {
            let key = strategy_keys.get(at).copied().unwrap_or_else(|| key(of_service[at], order[at]));
            let leaf = leaf_of[at] as usize;
            if key < worst[leaf] && enough(at) {
                leaves.push(leaf, key);
                if let Some(greatest) = leaves.cut(leaf, count) {
                    worst[leaf] = greatest;
                }
            }
        });
        Choice::new(tree, leaves, self.services.get(&demand.service))
    }

    /// Reserves one task on a node and increments `of_service`. Returns whether another task would
    /// fit.
    fn take(&mut self, demand: &Demand, slot: u32, of_service: &mut u32) -> bool {
        let at = slot as usize;
        self.count_task(slot);
        *of_service += 1;
        let mut fits = self.tasks_on(slot) < TASKS_PER_NODE_MAX
            && demand.ports.is_empty()
            && !demand.is_at_max_replicas(slot, *of_service & COUNT);
        if demand.nano_cpus > 0 {
            self.cpus.reserve(slot, demand.nano_cpus);
            fits &= self.cpus.available(at, demand.overcommit) >= demand.nano_cpus;
        }
        if demand.memory_bytes > 0 {
            self.memory.reserve(slot, demand.memory_bytes);
            fits &= self.memory.available(at, demand.overcommit) >= demand.memory_bytes;
        }
        for (kind, count) in &demand.generic {
            if let Some(column) = self.generic.get_mut(kind) {
                column.reserve(slot, *count);
                fits &= column.free(at) >= *count;
            }
        }
        fits
    }

    /// Updates the per-service and per-port counts after a placement.
    fn settle(&mut self, demand: &Demand, slots: &[u32], of_service: impl Fn(u32) -> u32) {
        if slots.is_empty() {
            return;
        }
        let nodes = self.services.entry(demand.service).or_default();
        let mut touched = slots.to_vec();
        touched.sort_unstable();
        touched.dedup();
        for slot in &touched {
            nodes.insert(*slot, of_service(*slot));
        }
        for port in &demand.ports {
            let nodes = self.ports.entry(port.clone()).or_default();
            for slot in &touched {
                *nodes.entry(*slot).or_default() += 1;
            }
        }
    }

    /// Places one task on the given node without running the filters.
    pub(super) fn place_on(&mut self, demand: &Demand, slot: u32) {
        let mut of_service = self.tasks_of(demand.service, slot);
        self.take(demand, slot, &mut of_service);
        self.settle(demand, &[slot], |_| of_service);
    }
}
