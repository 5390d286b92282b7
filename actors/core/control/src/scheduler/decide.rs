//! The scheduling pass, which turns pending tasks and containers into a plan.

use std::cell::OnceCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use shoal_faults::{Bug, is_injected};
use shoal_model::labels::{PLACEMENT_AFFINITY, starts_first};
use shoal_model::{
    Expression, NetworkId, PortConfig, Service, TaskId, TaskSpec, TaskState, TaskStatus, Timestamp,
};
use shoal_state::plan::{Plan, Step};
use shoal_state::store::{Expect, NoAddress, State, Write};
use shoal_state::tenancy;

use super::Scheduler;
use super::demand::Demand;
use super::expressions::count_placed;
use super::filter::Rejections;
use super::node_info::Held;
use super::overlaps::Overlaps;
use super::priority::priority_of;
use super::queue::{Group, GroupKey, Waiting};
use super::wait_reason::WaitReason;
use crate::batch::{BYTES_PER_STEP, Batch, WRITES_PER_STEP};

/// Minimum interval between updates of the message that explains why a task is pending. The node
/// counts in that message change constantly as nodes come and go, and each change costs one write
/// per pending task.
pub(super) const REASON_INTERVAL: Duration = Duration::from_secs(5);
/// Time within which the nodes reconnect after a partition has ended.
const RETURN_WINDOW: Duration = Duration::from_secs(5);
pub(super) const ASSIGNED: &str = "scheduler assigned task to node";
const CONFIRMED: &str = "scheduler confirmed task can run on preassigned node";

/// Results accumulated over all groups in one scheduling pass.
#[derive(Default)]
pub(super) struct Outcome {
    pub(super) assigned: Vec<(TaskId, u32, Write)>,
    pub(super) preempting: Vec<Step>,
    /// Number of preemption searches performed.
    pub(super) searches: usize,
    /// Lowest priority of any service, computed on first use. Only tasks above it can preempt.
    pub(super) lowest: Option<i32>,
    pub(super) waiting: Vec<Write>,
    pub(super) reasons: Vec<String>,
    wake_at: Option<Timestamp>,
    /// Number of addresses claimed by this plan, per network.
    addresses: BTreeMap<NetworkId, usize>,
    /// The static addresses claimed by this plan.
    static_addresses: BTreeSet<IpAddr>,
    /// Volume pins to commit with each task's assignment.
    pub(super) pins: BTreeMap<TaskId, Vec<Write>>,
    /// A copy of the cluster state that includes the volume locations chosen in this plan. `None`
    /// until the plan chooses one.
    pub(super) with_pins: Option<State>,
}

impl Outcome {
    pub(super) fn wake(&mut self, at: Timestamp) {
        self.wake_at = Some(self.wake_at.map_or(at, |known| known.min(at)));
    }
}

/// Removes from `tasks` the replacements that found no node earlier, while nodes are returning. The
/// first node back would otherwise get all of them, although their originals are about to return too.
fn await_returning_nodes(
    state: &State,
    pass: &PlacementPass<'_>,
    tasks: &mut Vec<TaskId>,
    outcome: &mut Outcome,
) {
    // Less important tasks would take the node in the meantime.
    if pass.priority > 0 {
        return;
    }
    let rejected_at = |id: &TaskId| Some(pass.group.tasks.get(id)?.reason.as_ref()?.1);
    let has_waited = |id: &TaskId| rejected_at(id).is_some();
    let Some((first, rejected_at)) = tasks.iter().find_map(|id| state.task(*id).zip(rejected_at(id))) else {
        return;
    };
    // Later returns do not extend the wait, because a node may be flapping.
    let returns = state.nodes().filter(|node| node.is_schedulable()).map(|node| node.status.since);
    let returned_at = returns.filter(|at| *at > rejected_at).min();
    let Some(until) = returned_at.and_then(|at| at.pending_until(RETURN_WINDOW, pass.now)) else { return };
    let is_down = |node| state.node(node).is_some_and(|node| node.is_down());
    let originals = state.tasks_of_service(first.service_id).filter(|task| task.is_live());
    let lost: BTreeSet<_> =
        originals.filter(|task| task.node_id.is_some_and(is_down)).map(|it| it.slot).collect();
    let before = tasks.len();
    tasks.retain(|id| !(has_waited(id) && state.task(*id).is_some_and(|task| lost.contains(&task.slot))));
    if tasks.len() < before {
        outcome.wake(until);
    }
}

/// Working state for placing one group of tasks.
pub(super) struct PlacementPass<'a> {
    pub(super) demand: Demand,
    pub(super) group: &'a mut Group,
    ports: Vec<PortConfig>,
    /// The service's affinities, in the order of the demand's rules.
    affinities: Vec<Expression>,
    pub(super) now: Timestamp,
    /// The volumes that the next assignment pins, and whether each of them is new.
    pub(super) pins: Vec<(String, bool)>,
    /// The service's priority.
    pub(super) priority: i32,
    /// Number of tasks that can still get network addresses, and the reason the rest must wait.
    pub(super) free_addresses: (usize, Option<NoAddress>),
    /// Computed when the first task of an update finds no node.
    pub(super) overlaps: OnceCell<Overlaps>,
}

impl Scheduler {
    /// Assigns pending tasks, and then pending cluster containers, to nodes. Tasks of removed
    /// services are left to the orchestrator.
    ///
    /// An assignment step is rejected if one of its nodes has since gone down or been changed by a
    /// user (availability, labels). Pass such a step to [`Scheduler::rejected`] and schedule again.
    pub fn decide(&mut self, state: &State, now: Timestamp) -> Plan {
        self.table.failures.prune(now);
        let mut outcome = Outcome::default();
        let level = |key: &GroupKey| state.service(key.0).map_or(0, |service| priority_of(service));
        let mut keys: Vec<(i32, GroupKey)> =
            self.queue.groups.keys().rev().map(|key| (level(key), key.clone())).collect();
        let has_affinity = |key: &GroupKey| {
            state.service(key.0).is_some_and(|it| PLACEMENT_AFFINITY.is_set(&it.spec.labels))
        };
        keys.sort_by_cached_key(|(priority, key)| (Reverse(*priority), has_affinity(key)));
        // Higher priorities go first. Within a priority, global tasks go first because they can use
        // only one node, and services with affinities last so that their affinities can match the
        // tasks placed before them. Within a service, the newest revision goes first so that it
        // gets the resources that an update frees.
        let kept = self.kept_reservations(state);
        for equals in keys.chunk_by(|(a, _), (b, _)| a == b) {
            for given in [true, false] {
                for (priority, key) in equals {
                    self.respecting(&kept, (Some(key.0), *priority), |this| {
                        this.decide_group(state, key, given, *priority, now, &mut outcome);
                    });
                }
            }
        }
        self.respecting(&kept, (None, 0), |this| this.decide_containers(state, now, &mut outcome));
        self.plan(outcome)
    }

    fn decide_group(
        &mut self,
        state: &State,
        key: &GroupKey,
        given: bool,
        priority: i32,
        now: Timestamp,
        outcome: &mut Outcome,
    ) {
        let Some(service) = state.service(key.0) else { return };
        let Some(mut group) = self.queue.take(key) else { return };
        let ports = group.ports_of(service);
        let demand = self.group_demand(state, service, key, &group);
        let first = outcome.assigned.len();
        let free_addresses = free_addresses(state, &group.spec, outcome);
        let mut pass = PlacementPass {
            demand,
            group: &mut group,
            ports,
            affinities: service.spec.settings().affinities(),
            now,
            pins: Vec::new(),
            priority,
            free_addresses,
            overlaps: OnceCell::new(),
        };
        // Check host access permissions here, because every task is scheduled, whether an update, a
        // restart or a cron job created it.
        let denied = state.permissions().check(&pass.group.spec).err().map(WaitReason::NotAllowed);
        let is_over_quota = || tenancy::has_too_many_stopping_tasks(state, service.id);
        let spec = &pass.group.spec;
        let absent = spec.network_owner.clone().filter(|_| state.network_owner_task(service, spec).is_none());
        let blocked = denied.or_else(|| absent.map(WaitReason::NetworkOwner));
        if let Some(reason) = blocked.or_else(|| is_over_quota().then_some(WaitReason::Quota)) {
            let tasks: Vec<TaskId> = pass.group.tasks.keys().copied().collect();
            pass.wait(&tasks, &reason, outcome);
            return self.queue.put_back(key.clone(), group, std::iter::empty());
        }
        let lapsed = self.claim(state, &mut pass, outcome);
        if given {
            self.confirm(state, &mut pass, outcome);
        } else {
            pass.demand.replaced = self.being_replaced(state, service);
            self.table.discount(service.id, &pass.demand.replaced);
            self.spread(state, &mut pass, outcome);
            self.table.restore_counts(service.id, &pass.demand.replaced);
        }
        for (id, held) in lapsed {
            if pass.group.tasks.contains_key(&id) && !self.held.contains_key(&id) {
                self.table.hold(&held);
                self.held.insert(id, held);
            }
        }
        let count = outcome.assigned.len() - first;
        for attachment in group.spec.networks.iter().filter(|_| count > 0) {
            *outcome.addresses.entry(attachment.network).or_default() += count;
        }
        outcome.static_addresses.extend(group.spec.static_addresses.iter().filter(|_| count > 0));
        let placed = outcome.assigned[first..].iter().map(|(id, _, _)| *id);
        self.queue.put_back(key.clone(), group, placed);
    }

    /// Counts, per node index, the tasks that will stop once their replacement runs. Spreading
    /// ignores these tasks. Otherwise each replacement would avoid the node that is about to become
    /// free.
    fn being_replaced(&self, state: &State, service: &Service) -> BTreeMap<u32, u32> {
        let mut counts = BTreeMap::new();
        let spec = &service.spec;
        if !starts_first(spec)
            && state.rollout(service.id).is_none()
            && spec.task.placement.preferences.is_empty()
        {
            return counts;
        }
        let mut live: Vec<_> = state.tasks_of_service(service.id).filter(|task| task.is_live()).collect();
        live.sort_by_key(|task| (task.slot, task.spec_version, task.meta.created_at, task.node_id.is_none()));
        for pair in live.windows(2).filter(|pair| pair[0].slot == pair[1].slot && pair[0].occupies_node()) {
            if let Some(held) = self.held.get(&pair[0].id).filter(|held| held.live) {
                *counts.entry(held.slot).or_default() += 1;
            }
        }
        counts
    }

    /// Assigns the tasks of global services and jobs, whose node the orchestrator has already
    /// chosen, if that node passes the filters.
    fn confirm(&mut self, state: &State, pass: &mut PlacementPass<'_>, outcome: &mut Outcome) {
        let given: Vec<_> =
            pass.group.tasks.iter().filter_map(|(id, waiting)| Some((*id, waiting.node?))).collect();
        pass.demand.is_tied = true;
        for (id, node_id) in given {
            if self.held.contains_key(&id) {
                continue;
            }
            let found =
                self.table.slot(node_id).and_then(|slot| Some((slot, self.table.node(slot)?.clone())));
            let Some((slot, node)) = found else {
                pass.wait(&[id], &WaitReason::NodeGone(node_id), outcome);
                continue;
            };
            let rejections = self.table.rejections(slot, &node, &pass.demand);
            if !rejections.is_empty() && self.free_capacity(state, pass, id, Some(slot), outcome) {
                continue;
            }
            if !rejections.is_empty() {
                let reason = WaitReason::NodeRejects { node: node.name().to_owned(), rejections };
                pass.wait(&[id], &reason, outcome);
            } else if let (0, Some(why)) = &pass.free_addresses {
                let reason = WaitReason::NoAddress(why.clone());
                pass.wait(&[id], &reason, outcome);
            } else {
                pass.free_addresses.0 -= 1;
                self.table.place_on(&pass.demand, slot);
                self.assign(state, pass, id, slot, CONFIRMED, outcome);
            }
        }
        pass.demand.is_tied = false;
    }

    /// Places tasks that are not bound to a node.
    fn spread(&mut self, state: &State, pass: &mut PlacementPass<'_>, outcome: &mut Outcome) {
        let is_free = |id: &TaskId, waiting: &Waiting| waiting.node.is_none() && !self.held.contains_key(id);
        let mut free: Vec<TaskId> =
            pass.group.tasks.iter().filter(|(id, waiting)| is_free(id, waiting)).map(|(id, _)| *id).collect();
        await_returning_nodes(state, pass, &mut free, outcome);
        if free.is_empty() {
            return;
        }
        let (free, unplaceable) = free.split_at(free.len().min(pass.free_addresses.0));
        if let Some(why) = pass.free_addresses.1.as_ref().filter(|_| !unplaceable.is_empty()).cloned() {
            pass.wait(unplaceable, &WaitReason::NoAddress(why), outcome);
        }
        let free = self.place_with_storage(state, pass, free.to_vec(), outcome);
        let free = self.place_prepared(state, pass, free, outcome);
        if free.is_empty() {
            return;
        }
        let (mut done, all) = (0, free.len());
        let mut rejections = Rejections::default();
        let is_bulk = pass.demand.strategy.is_none() && pass.demand.rules.is_empty();
        for batch in free.chunks(if is_bulk { all } else { 1 }) {
            let placed = self.table.place_with_fallback(&mut pass.demand, batch.len(), pass.now);
            for (id, slot) in batch.iter().zip(&placed.slots) {
                self.assign(state, pass, *id, *slot, ASSIGNED, outcome);
            }
            done += placed.slots.len();
            if placed.slots.len() < batch.len() {
                rejections = placed.rejections;
                break;
            }
        }
        let name = &pass.group.service_name;
        if done < all {
            let why = WaitReason::NoNode(rejections);
            outcome.reasons.push(format!("service {name}: {done} of {all} tasks placed, {why}"));
            let left = free[done..].iter().copied();
            let left: Vec<TaskId> =
                left.filter(|id| !self.free_capacity(state, pass, *id, None, outcome)).collect();
            pass.wait(&left, &why, outcome);
        } else {
            outcome.reasons.push(format!("service {name}: {done} tasks placed"));
        }
    }

    /// Adds an assignment to the outcome. The node table must already count the task.
    pub(super) fn assign(
        &mut self,
        state: &State,
        pass: &mut PlacementPass<'_>,
        id: TaskId,
        slot: u32,
        message: &str,
        outcome: &mut Outcome,
    ) {
        if pass.group.tasks.remove(&id).is_none() {
            return;
        }
        let Some(node) = self.table.node(slot).map(|node| node.id) else { return };
        self.held.insert(id, pass.held(slot, true));
        pass.count_placed(state, id, slot);
        let (ports, at) = (pass.ports.clone(), pass.now);
        let write = Write::TaskAssign { id, node, ports, message: message.to_owned(), at };
        // Tasks that share a directory follow this assignment, although it has no pin yet.
        if !pass.pins.is_empty() || pass.demand.volume.is_some() {
            outcome.pin(state, pass, node, &write);
        }
        outcome.assigned.push((id, slot, write));
    }

    fn plan(&self, mut outcome: Outcome) -> Plan {
        let mut plan = Plan { reasons: outcome.reasons, wake_at: outcome.wake_at, ..Plan::default() };
        let mut assigned = outcome.assigned.into_iter().peekable();
        while assigned.peek().is_some() {
            let mut step = Step::default();
            let mut slots = Vec::with_capacity(WRITES_PER_STEP);
            let mut bytes = 0;
            while let Some((id, slot, write)) =
                assigned.next_if(|_| slots.len() < WRITES_PER_STEP && bytes < BYTES_PER_STEP)
            {
                slots.push(slot);
                for write in outcome.pins.remove(&id).into_iter().flatten().chain([write]) {
                    bytes += write.bytes_max().unwrap_or_default();
                    step.writes.push(write);
                }
            }
            // Sort by node ID so that the plan does not depend on how the table was built.
            slots.sort_unstable_by_key(|slot| self.table.node(*slot).map(|node| node.id));
            slots.dedup();
            // The nodes must be unchanged since they were chosen: not paused or edited by a user,
            // not down, and with the same role, which constraints can refer to.
            step.expects = slots
                .into_iter()
                .filter(|_| !is_injected(Bug::PlacementNotChecked))
                .filter_map(|slot| self.table.node(slot))
                .flat_map(|node| {
                    [Expect::Placeable(node.id, node.meta.spec_version), Expect::Role(node.id, node.role)]
                })
                .collect();
            plan.steps.push(step);
        }
        plan.steps.extend(outcome.preempting);
        let mut waiting = Batch::new(Vec::new(), WRITES_PER_STEP);
        outcome.waiting.into_iter().for_each(|write| waiting.add(None, vec![write]));
        plan.steps.extend(waiting.finish());
        plan
    }
}

/// Returns how many tasks with this spec can get an address in all their networks, and the reason
/// further tasks must wait. It counts the addresses that the plan has already claimed.
fn free_addresses(state: &State, spec: &TaskSpec, outcome: &Outcome) -> (usize, Option<NoAddress>) {
    let counts = spec.networks.iter().map(|attachment| {
        let (count, why) = state.free_addresses(attachment.network);
        let counted = outcome.addresses.get(&attachment.network).copied().unwrap_or_default();
        (count.saturating_sub(counted), Some(why))
    });
    let of_static = spec.static_addresses.iter().map(|address| {
        let is_taken = state.is_address_taken(*address) || outcome.static_addresses.contains(address);
        (usize::from(!is_taken), Some(NoAddress::Taken(*address)))
    });
    counts.chain(of_static).min_by_key(|(count, _)| *count).unwrap_or((usize::MAX, None))
}

impl PlacementPass<'_> {
    /// Returns the reservation for one of the group's tasks on the given node.
    pub(super) fn held(&self, slot: u32, proposed: bool) -> Held {
        Held {
            slot,
            service: self.demand.service,
            spec: Arc::clone(&self.group.spec),
            ports: self.demand.ports.as_slice().into(),
            live: true,
            proposed,
        }
    }

    /// Updates the demand for the next task, after one was placed on the given node.
    pub(super) fn count_placed(&mut self, state: &State, id: TaskId, slot: u32) {
        // The first task's ID was the first seed, so invert the bits to get a different one.
        self.demand.seed = !id.as_u128();
        if !self.affinities.is_empty()
            && let Some(task) = state.task(id)
        {
            count_placed(&mut self.demand.rules, &self.affinities, task, slot);
        }
    }

    /// Records why the tasks are pending, unless the reason is unchanged or was updated too
    /// recently.
    pub(super) fn wait(&mut self, ids: &[TaskId], why: &WaitReason, outcome: &mut Outcome) {
        let why: Arc<str> = why.to_string().into();
        for id in ids {
            let Some(waiting) = self.group.tasks.get_mut(id) else { continue };
            if let Some((reason, at)) = &waiting.reason {
                if *reason == why {
                    continue;
                }
                let due = at.plus(REASON_INTERVAL);
                // A timestamp in the future comes from a previous leader's clock, and does not
                // delay the update.
                if !reason.is_empty() && *at <= self.now && self.now < due {
                    outcome.wake(due);
                    continue;
                }
            }
            waiting.reason = Some((Arc::clone(&why), self.now));
            let status = TaskStatus {
                state: TaskState::Pending,
                at: self.now,
                message: why.to_string(),
                error: why.to_string(),
                container: None,
            };
            outcome.waiting.push(Write::TaskStatus(*id, status));
        }
    }
}
