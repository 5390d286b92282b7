//! Lets a start-first update continue if only the old task of a slot blocks the new one.

use shoal_model::{Task, TaskId, has_latest_spec};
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
        let is_rolling = service.update.as_ref().is_some_and(|update| update.state.is_under_way())
            && state.rollout(service.id).is_none();
        if !is_rolling || !has_latest_spec(service, task) || pass.free_addresses.0 == 0 {
            return None;
        }

        let overlaps = pass.overlaps.get_or_init(|| Overlaps::of(state, service.id));
        let old = overlaps.predecessors.get(&task.id)?;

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
