//! Keeps the slots of a service on their nodes during a release, which has fetched the new image there.

use shoal_model::labels::stack_of;
use shoal_model::release::{StepChange, StepKind, StepPhase};
use shoal_model::{Service, Task, TaskId, has_latest_spec};
use shoal_state::store::State;

use super::Scheduler;
use super::decide::{Outcome, PlacementPass};
use super::volumes::previous_tasks;

impl Scheduler {
    /// Places or defers the tasks that can follow their predecessors. Returns the remaining tasks.
    pub(super) fn place_prepared(
        &mut self,
        state: &State,
        pass: &mut PlacementPass<'_>,
        mut tasks: Vec<TaskId>,
        outcome: &mut Outcome,
    ) -> Vec<TaskId> {
        let service = state.service(pass.demand.service);
        let Some(service) = service.filter(|it| !tasks.is_empty() && is_being_released(state, it)) else {
            return tasks;
        };

        let previous = previous_tasks(state, service);
        tasks.retain(|id| {
            let Some(task) = state.task(*id) else { return true };
            let old =
                previous.get(&task.slot).filter(|old| !has_latest_spec(service, old) && self.is_alone(old));
            !old.is_some_and(|old| self.place_after(state, pass, task, old, outcome))
        });
        tasks
    }

    /// Returns whether no other replica is on the task's node. Otherwise a release may spread them.
    fn is_alone(&self, task: &Task) -> bool {
        let slot = task.node_id.and_then(|node| self.table.slot(node));
        slot.is_some_and(|slot| self.table.tasks_of(task.service_id, slot) <= u32::from(task.is_live()))
    }
}

fn is_being_released(state: &State, service: &Service) -> bool {
    let release = stack_of(&service.spec.labels).and_then(|stack| state.releases().active(stack));
    let step = release.and_then(|release| release.status.step(&service.spec.name, StepKind::Deploy));

    !service.spec.mode.is_job()
        && step.is_some_and(|step| step.phase == StepPhase::Running && step.change == StepChange::Updated)
}
