//! Derives the result of a job's current run from its stored tasks.

use shoal_model::{Service, Task, TaskId, TaskState, has_latest_spec};
use shoal_state::store::State;

use super::job_run::{has_failed_permanently, is_abandoned, wanted};
use super::once::was_interrupted;
use super::restart::{describe_exit, exited_on_its_own};
use super::slot::{SlotTasks, slots_of};

/// The result of one run of a job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JobOutcome {
    Unfinished,
    Succeeded,
    /// A slot has failed, and gets no further attempt.
    Failed {
        task: TaskId,
        reason: String,
    },
}

/// Returns the result of the job's current run.
#[must_use]
pub fn job_outcome(state: &State, job: &Service) -> JobOutcome {
    let (mut open, _) = wanted(state, job);
    let waits_for_node = job.spec.mode.is_global() && open.is_empty();
    // A global job no longer wants the slot of a lost node, but a migration may have started there.
    let counts_all_slots = state.runs_at_most_once(job);

    for (key, mut slot) in slots_of(state, job.id) {
        slot.tasks.retain(|task| has_latest_spec(job, task));
        if slot.tasks.iter().any(|task| task.status.state == TaskState::Complete) {
            open.remove(&key);
        } else if (counts_all_slots || open.contains(&key))
            && let Some(task) = last_attempt(state, job, &slot)
        {
            return JobOutcome::Failed { task: task.id, reason: failure_reason(state, task) };
        }
    }

    if open.is_empty() && !waits_for_node { JobOutcome::Succeeded } else { JobOutcome::Unfinished }
}

/// Returns the task with which a slot has failed permanently.
fn last_attempt<'a>(state: &State, job: &Service, slot: &SlotTasks<'a>) -> Option<&'a Task> {
    let holder = slot.holders().last();
    let stopped = || slot.tasks.iter().copied().rfind(|task| is_abandoned(task) || task.may_have_run());
    let task: &Task = holder.or_else(stopped)?;

    let is_last = is_abandoned(task)
        || holder.is_some() && has_failed_permanently(job, slot, task)
        || state.runs_at_most_once(job) && was_interrupted(task);
    is_last.then_some(task)
}

fn failure_reason(state: &State, task: &Task) -> String {
    if exited_on_its_own(task) {
        return describe_exit(task);
    }

    let cause = match state.stop_record(task.id) {
        Some(record) => record.reason.clone(),
        None if task.status.error.is_empty() => "it was stopped".to_owned(),
        None => describe_exit(task),
    };
    format!("the result of the task is unknown, because {cause}")
}
