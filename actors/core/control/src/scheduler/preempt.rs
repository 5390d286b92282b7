//! Preemption: stops lower-priority tasks and reserves the freed capacity for the preempting task.

use std::collections::{BTreeMap, BTreeSet};

use shoal_model::{StopRecord, TaskId, TaskState, TaskStatus};
use shoal_state::plan::Step;
use shoal_state::store::{Expect, State, Write};

use super::Scheduler;
use super::decide::{ASSIGNED, Outcome, PlacementPass};
use super::node_info::Held;
use super::priority::{PreemptionTarget, priority_of};
use super::wait_reason::WaitReason;

/// Maximum number of preemption searches per scheduling pass. Each search scans all tasks.
const SEARCHES_MAX: usize = 32;

impl Scheduler {
    /// Assigns preempting tasks whose reserved capacity is now free. Returns the reservations that
    /// can no longer be used, for example because the node is unavailable or the capacity was
    /// taken. Those tasks go through normal scheduling again.
    pub(super) fn claim(
        &mut self,
        state: &State,
        pass: &mut PlacementPass<'_>,
        outcome: &mut Outcome,
    ) -> Vec<(TaskId, Held)> {
        let mut lapsed = Vec::new();
        let claim_for =
            |id: &TaskId| self.held.get(id).filter(|held| !held.proposed).map(|held| (*id, held.slot));
        let claims: Vec<(TaskId, u32)> = pass.group.tasks.keys().filter_map(claim_for).collect();
        for (id, slot) in claims {
            let Some(held) = self.held.remove(&id) else { continue };
            self.table.release(&held);
            let Some(node) = self.table.node(slot).cloned() else { continue };
            if Self::require_volumes(state, pass, id, outcome).is_err() {
                lapsed.push((id, held));
                continue;
            }
            let rejections = self.table.rejections(slot, &node, &pass.demand);
            if rejections.is_empty() && pass.free_addresses.0 > 0 {
                pass.free_addresses.0 -= 1;
                self.table.place_on(&pass.demand, slot);
                self.assign(state, pass, id, slot, ASSIGNED, outcome);
            } else if rejections.iter().all(|rejection| rejection.filter.is_fixable_by_preemption())
                && self.will_have_capacity(state, pass, id, slot)
            {
                self.table.hold(&held);
                self.held.insert(id, held);
                pass.count_placed(state, id, slot);
                pass.wait(&[id], &WaitReason::PreemptionTarget { node: node.name().to_owned() }, outcome);
            } else {
                lapsed.push((id, held));
            }
        }
        (pass.demand.volume, pass.pins) = (None, Vec::new());
        lapsed
    }

    /// Returns whether the tasks stopping on the node will free enough capacity. Returns `true`
    /// while the preemption is uncommitted, because nothing is stopping yet.
    fn will_have_capacity(&self, state: &State, pass: &PlacementPass<'_>, id: TaskId, slot: u32) -> bool {
        let claim = state.task(id).and_then(|task| state.preemption(task));
        let is_committed = claim.is_some_and(|claim| claim.is_open && claim.task == id);
        // Search with the minimum priority, so that only tasks that are already stopping count as
        // freeing capacity.
        let find_preemption =
            || self.table.find_victims_on(state, &pass.demand, i32::MIN, slot, &mut BTreeMap::new());
        !is_committed || find_preemption().is_some()
    }

    /// Returns the nodes on which a conflicting host port is reserved for another pending task.
    fn nodes_with_reserved_ports(&self, state: &State, pass: &PlacementPass<'_>) -> BTreeSet<u32> {
        let ports = &pass.demand.ports;
        if ports.is_empty() {
            return BTreeSet::new();
        }
        let waits = |id: &TaskId| state.task(*id).is_some_and(|task| task.status.state < TaskState::Assigned);
        let clashes =
            |held: &Held| held.ports.iter().any(|taken| ports.iter().any(|port| port.clashes(taken)));
        let kept = self.held.iter().filter(|(id, held)| clashes(held) && waits(id));
        kept.map(|(_, held)| held.slot).collect()
    }

    /// Preempts lower-priority tasks for an unplaceable task, on the node at index `slot` or, if
    /// that is `None`, on the best node. Returns whether it did. A task that keeps restarting does
    /// not preempt again.
    pub(super) fn free_capacity(
        &mut self,
        state: &State,
        pass: &mut PlacementPass<'_>,
        id: TaskId,
        slot: Option<u32>,
        outcome: &mut Outcome,
    ) -> bool {
        let lowest = *outcome.lowest.get_or_insert_with(|| {
            state.services().map(|service| priority_of(service)).min().unwrap_or(i32::MAX)
        });
        if lowest >= pass.priority || outcome.searches >= SEARCHES_MAX {
            return false;
        }
        let Some(task) = state.task(id).filter(|task| task.desired == TaskState::Running) else {
            return false;
        };
        // The first restart may preempt again, because other tasks can take the capacity during the
        // restart delay.
        if task.restarts > 1 && state.preemption(task).is_some() {
            return false;
        }
        outcome.searches += 1;
        let nodes_with_reserved_ports = self.nodes_with_reserved_ports(state, pass);
        let find_preemption = match slot {
            None => {
                self.table.find_preemption(state, &pass.demand, pass.priority, &nodes_with_reserved_ports)
            }
            Some(slot) if nodes_with_reserved_ports.contains(&slot) => None,
            Some(slot) => {
                let found = self.table.find_victims_on(
                    state,
                    &pass.demand,
                    pass.priority,
                    slot,
                    &mut BTreeMap::new(),
                );
                found.map(|(_, victims)| PreemptionTarget { slot, victims })
            }
        };
        let Some(PreemptionTarget { slot, victims }) = find_preemption else { return false };
        let Some(node) = self.table.node(slot).cloned() else { return false };
        outcome.reasons.push(format!(
            "{}: preempting {} tasks on {}",
            task.slot_name(),
            victims.len(),
            node.name()
        ));
        let why = format!("was preempted by {}, which has a higher priority", task.slot_name());
        let audit_writes = victims.iter().filter_map(|id| state.task(*id)).map(|victim| {
            Write::TaskStatus(victim.id, TaskStatus { error: why.clone(), ..victim.status.clone() })
        });
        let mut step = Step {
            expects: vec![Expect::Placeable(node.id, node.meta.spec_version)],
            writes: audit_writes.collect(),
        };
        let record = Box::new(StopRecord { at: pass.now, reason: format!("it {why}"), is_routine: false });
        step.writes.extend(victims.iter().map(|victim| Write::TaskStopped(*victim, record.clone())));
        step.writes.push(Write::Preempt { task: id, node: node.id, victims });
        outcome.preempting.push(step);
        pass.count_placed(state, id, slot);
        let held = pass.held(slot, false);
        self.table.hold(&held);
        self.held.insert(id, held);
        pass.wait(&[id], &WaitReason::PreemptionTarget { node: node.name().to_owned() }, outcome);
        true
    }
}
