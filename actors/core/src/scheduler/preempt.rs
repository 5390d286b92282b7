//! Room that tasks of lower priority make: who is asked for it, and who gets it.

use std::collections::{BTreeMap, BTreeSet};

use super::Scheduler;
use super::decide::{ASSIGNED, Outcome, PlacementPass};
use super::node_info::Held;
use super::priority::{Room, priority_of};
use super::wait_reason::WaitReason;
use crate::model::{StopRecord, TaskId, TaskState, TaskStatus};
use crate::plan::Step;
use crate::store::{Expect, State, Write};

/// Tasks in one decision for which room is looked for among tasks of lower priority: each costs a look at all of them.
const SEARCHES_MAX: usize = 32;

impl Scheduler {
    /// Tasks that others make room for: those whose room is there get it. Returns those that cannot have it, as their node takes none now, or
    /// something else has it: they look for another.
    pub(super) fn claim(
        &mut self,
        state: &State,
        pass: &mut PlacementPass<'_>,
        outcome: &mut Outcome,
    ) -> Vec<(TaskId, Held)> {
        let mut lapsed = Vec::new();
        let claiming =
            |id: &TaskId| self.held.get(id).filter(|held| !held.proposed).map(|held| (*id, held.slot));
        let claims: Vec<(TaskId, u32)> = pass.group.tasks.keys().filter_map(claiming).collect();
        for (id, slot) in claims {
            let Some(held) = self.held.remove(&id) else { continue };
            self.table.release(&held);
            let Some(node) = self.table.node(slot).cloned() else { continue };
            if Self::require_volumes(state, pass, id, outcome).is_err() {
                lapsed.push((id, held));
                continue;
            }
            let refusals = self.table.refusals(slot, &node, &pass.demand);
            if refusals.is_empty() && pass.free_addresses.0 > 0 {
                pass.free_addresses.0 -= 1;
                self.table.place_on(&pass.demand, slot);
                self.assign(state, pass, id, slot, ASSIGNED, outcome);
            } else if refusals.iter().all(|refusal| refusal.filter.asks_for_room())
                && self.will_have_room(state, pass, id, slot)
            {
                self.table.hold(&held);
                self.held.insert(id, held);
                pass.wait(&[id], &WaitReason::Room { node: node.name().to_owned() }, outcome);
            } else {
                lapsed.push((id, held));
            }
        }
        (pass.demand.volume, pass.pins) = (None, Vec::new());
        lapsed
    }

    /// Whether what stops on the node leaves enough for the task. Until it is committed that they stop nobody does.
    fn will_have_room(&self, state: &State, pass: &PlacementPass<'_>, id: TaskId, slot: u32) -> bool {
        let claim = state.task(id).and_then(|task| state.preemption(task));
        let is_committed = claim.is_some_and(|claim| claim.is_open && claim.task == id);
        // None matters less than the least: nobody else is asked to stop.
        let room = || self.table.room_on(state, &pass.demand, i32::MIN, slot, &mut BTreeMap::new());
        !is_committed || room().is_some()
    }

    /// The nodes on which room is kept for a task that needs one of the same ports.
    fn spoken_for(&self, state: &State, pass: &PlacementPass<'_>) -> BTreeSet<u32> {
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

    /// Have tasks of lower priority make room for one that found none, on the given node or on the best. Not twice for one slot.
    pub(super) fn make_room(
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
        // After its first end it may, as others had its place while it waited to start again.
        if task.restarts > 1 && state.preemption(task).is_some() {
            return false;
        }
        outcome.searches += 1;
        let spoken_for = self.spoken_for(state, pass);
        let room = match slot {
            None => self.table.room(state, &pass.demand, pass.priority, &spoken_for),
            Some(slot) if spoken_for.contains(&slot) => None,
            Some(slot) => {
                let found =
                    self.table.room_on(state, &pass.demand, pass.priority, slot, &mut BTreeMap::new());
                found.map(|(_, victims)| Room { slot, victims })
            }
        };
        let Some(Room { slot, victims }) = room else { return false };
        let Some(node) = self.table.node(slot).cloned() else { return false };
        outcome.reasons.push(format!(
            "{}: {} tasks make room for it on {}",
            task.slot_name(),
            victims.len(),
            node.name()
        ));
        let why = format!("makes room for {}, which has a higher priority", task.slot_name());
        let told = victims.iter().filter_map(|id| state.task(*id)).map(|victim| {
            Write::TaskStatus(victim.id, TaskStatus { error: why.clone(), ..victim.status.clone() })
        });
        let mut step = Step {
            expects: vec![Expect::Placeable(node.id, node.meta.spec_version)],
            writes: told.collect(),
        };
        if state.notes_changes() {
            let record =
                Box::new(StopRecord { at: pass.now, reason: format!("it {why}"), is_routine: false });
            step.writes.extend(victims.iter().map(|victim| Write::TaskStopped(*victim, record.clone())));
        }
        step.writes.push(Write::Preempt { task: id, node: node.id, victims });
        outcome.preempting.push(step);
        let held = pass.held(slot, false);
        self.table.hold(&held);
        self.held.insert(id, held);
        pass.wait(&[id], &WaitReason::Room { node: node.name().to_owned() }, outcome);
        true
    }
}
