//! Preemption: stops lower-priority tasks or a predecessor, and reserves the freed capacity for the
//! preempting task.

use std::collections::{BTreeMap, BTreeSet};

use shoal_model::{Node, ObjectId, StopRecord, Task, TaskId, TaskState, TaskStatus};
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
                pass.wait(&[id], &wait_reason(state, id, &node, &[]), outcome);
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

    /// Stops other tasks for an unplaceable task, on the node at index `slot` or, if that is `None`,
    /// on the best node. Returns whether it did.
    pub(super) fn free_capacity(
        &mut self,
        state: &State,
        pass: &mut PlacementPass<'_>,
        id: TaskId,
        slot: Option<u32>,
        outcome: &mut Outcome,
    ) -> bool {
        let Some(task) = state.task(id).filter(|task| task.desired == TaskState::Running) else {
            return false;
        };

        let (target, why) = if let Some(target) = self.lower_priorities(state, pass, task, slot, outcome) {
            (target, format!("was preempted by {}, which has a higher priority", task.slot_name()))
        } else if let Some(target) = self.blocking_predecessor(state, pass, task) {
            (target, "was stopped first, because no node has room for a start-first replacement".to_owned())
        } else {
            return false;
        };

        self.preempt(state, pass, task, target, &why, outcome)
    }

    /// Finds tasks of a lower priority to preempt. A task that keeps restarting does not preempt again.
    fn lower_priorities(
        &mut self,
        state: &State,
        pass: &PlacementPass<'_>,
        task: &Task,
        slot: Option<u32>,
        outcome: &mut Outcome,
    ) -> Option<PreemptionTarget> {
        let lowest = *outcome.lowest.get_or_insert_with(|| {
            state.services().map(|service| priority_of(service)).min().unwrap_or(i32::MAX)
        });
        if lowest >= pass.priority || outcome.searches >= SEARCHES_MAX {
            return None;
        }
        // The first restart may preempt again, because other tasks can take the capacity during the
        // restart delay.
        if task.restarts > 1 && state.preemption(task).is_some() {
            return None;
        }
        outcome.searches += 1;
        let nodes_with_reserved_ports = self.nodes_with_reserved_ports(state, pass);
        match slot {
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
        }
    }

    fn preempt(
        &mut self,
        state: &State,
        pass: &mut PlacementPass<'_>,
        task: &Task,
        PreemptionTarget { slot, victims }: PreemptionTarget,
        why: &str,
        outcome: &mut Outcome,
    ) -> bool {
        let id = task.id;
        let Some(service) = state.service(task.service_id) else { return false };
        let Some(node) = self.table.node(slot).cloned() else { return false };
        outcome.reasons.push(format!(
            "{}: preempting {} tasks on {}",
            task.slot_name(),
            victims.len(),
            node.name()
        ));
        let audit_writes = victims.iter().filter_map(|id| state.task(*id)).map(|victim| {
            Write::TaskStatus(victim.id, TaskStatus { error: why.to_owned(), ..victim.status.clone() })
        });
        let mut step = Step {
            expects: vec![
                Expect::Placeable(node.id, node.meta.spec_version),
                // After a rollback, the victim may be the task to keep.
                Expect::SpecVersion(ObjectId::Service(service.id), service.meta.spec_version),
            ],
            writes: audit_writes.collect(),
        };
        let record = Box::new(StopRecord::new(pass.now, format!("it {why}")));
        step.writes.extend(victims.iter().map(|victim| Write::TaskStopped(*victim, record.clone())));
        let reason = wait_reason(state, id, &node, &victims);
        step.writes.push(Write::Preempt { task: id, node: node.id, victims });
        outcome.preempting.push(step);
        pass.count_placed(state, id, slot);
        let held = pass.held(slot, false);
        self.table.hold(&held);
        self.held.insert(id, held);
        pass.wait(&[id], &reason, outcome);
        true
    }
}

/// Returns what a task waits for while capacity is reserved for it on `node`. `victims` are the tasks
/// whose stop is not committed yet.
fn wait_reason(state: &State, id: TaskId, node: &Node, victims: &[TaskId]) -> WaitReason {
    let name = node.name().to_owned();
    let is_stopping = |old: &Task| old.occupies_node() && (!old.is_live() || victims.contains(&old.id));
    let is_predecessor = |old: &Task| {
        state.task(id).is_some_and(|new| (old.service_id, old.slot) == (new.service_id, new.slot))
    };

    if state.tasks_of_node(node.id).any(|old| is_stopping(old) && is_predecessor(old)) {
        WaitReason::OldTask { node: name }
    } else {
        WaitReason::PreemptionTarget { node: name }
    }
}
