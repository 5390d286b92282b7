//! Lets an update continue if only the old task of a slot blocks the new one. The two overlap in a
//! start-first update, and when the old task's node returns after a failure.

use shoal_model::{Service, Task, TaskId, UpdateFailure, UpdateState, has_latest_spec, needs_new_containers};
use shoal_state::store::State;

use super::Scheduler;
use super::decide::PlacementPass;
use super::filter::Filter;
use super::overlaps::Overlaps;
use super::priority::PreemptionTarget;

impl Scheduler {
    /// Returns the task that `task` replaces in a rolling update, if stopping it makes room on its
    /// node. A canary or blue-green update never stops it, because it must serve until the promotion.
    pub(super) fn blocking_predecessor(
        &self,
        state: &State,
        pass: &PlacementPass<'_>,
        task: &Task,
    ) -> Option<PreemptionTarget> {
        let service = state.service(task.service_id)?;
        if state.rollout(service.id).is_some()
            || !has_latest_spec(service, task)
            || pass.free_addresses.0 == 0
        {
            return None;
        }

        let overlaps = pass.overlaps.get_or_init(|| Overlaps::of(state, service.id));
        let old = overlaps.predecessors.get(&task.id).filter(|old| is_due(service, old))?;

        // An old task that stops anyway may make room without an interruption.
        let is_placed = |id: &TaskId| {
            self.held.get(id).is_some_and(|held| held.proposed)
                || state.task(*id).is_some_and(|it| it.occupies_node())
        };
        if overlaps.has_stopping_task || overlaps.predecessors.keys().any(is_placed) {
            return None;
        }

        let slot = self.table.slot(old.node_id?)?;
        self.fits_without(state, pass, old, slot).then(|| PreemptionTarget { slot, victims: vec![old.id] })
    }

    fn fits_without(&self, state: &State, pass: &PlacementPass<'_>, old: &Task, slot: u32) -> bool {
        let Some(node) = self.table.node(slot) else { return false };
        let demand = &pass.demand;

        let replaced = demand.replaced.get(&slot).copied().unwrap_or_default();
        let replicas = self.table.tasks_of(demand.service, slot) + replaced;

        self.table.rejections(slot, node, demand).iter().all(|rejection| match rejection.filter {
            Filter::MaxReplicas => u64::from(replicas) <= demand.max_replicas,
            filter => filter.is_fixable_by_preemption() && self.table.is_freed_by(state, demand, slot, old),
        })
    }
}

/// Returns whether an update is meant to replace `old`. That update need not be in progress: it can
/// end, or pause for lack of a node, while the node of `old` is down.
fn is_due(service: &Service, old: &Task) -> bool {
    // The runs of a job can overlap, and do not replace each other.
    let is_outdated = !service.spec.mode.is_job() && needs_new_containers(&service.spec.task, &old.spec);

    match service.update.as_ref().map(|update| &update.state) {
        Some(state) if state.is_under_way() => true,
        Some(UpdateState::Paused(cause) | UpdateState::RollbackPaused(cause)) => {
            is_outdated && matches!(cause, UpdateFailure::NoNode { .. })
        }
        _ => is_outdated,
    }
}
