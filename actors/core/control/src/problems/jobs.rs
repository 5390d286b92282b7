//! Failed jobs and cron jobs.

use std::collections::{BTreeMap, BTreeSet};

use shoal_model::labels::stack_of;
use shoal_model::problems::{Problem, ProblemKind, Subject};
use shoal_model::{Service, Task, TaskState, has_latest_spec};
use shoal_state::store::State;

use crate::task_text::{has_failed, task_failure, task_message};

/// Returns a failed task of a job whose slot has not succeeded since. A retry or a scheduled run
/// that has only started does not hide the failure.
#[must_use]
pub fn failed_job_task<'a>(state: &'a State, job: &Service) -> Option<&'a Task> {
    let is_scheduled = job.spec.is_scheduled();
    let mut tasks = Vec::from_iter(state.tasks_of_service(job.id).map(|task| &**task));
    tasks.retain(|task| is_scheduled || has_latest_spec(job, task));
    // Within a run, a success is final.
    tasks.sort_by_key(|task| (task.spec_version, is_complete(task), task.meta.created_at));

    let mut needed_slots = BTreeSet::new();
    let mut results = BTreeMap::new();
    for task in tasks {
        if task.desired <= TaskState::Running || is_abandoned(task) && state.run_of(task).is_some() {
            needed_slots.insert(task.slot);
        }
        if is_complete(task) || has_failed(task) || is_abandoned(task) {
            results.insert(task.slot, task);
        }
    }

    results.into_values().find(|task| !is_complete(task) && needed_slots.contains(&task.slot))
}

pub(super) fn failed_job(state: &State, job: &Service) -> Option<Problem> {
    let task = failed_job_task(state, job)?;
    let cause = if has_failed(task) {
        format!("failed: {}", task_failure(state, task))
    } else {
        format!("failed: task {} was abandoned: {}", task.slot_name(), task_message(state, task))
    };

    let problem =
        Problem { task: Some(task.id), ..Problem::new(ProblemKind::JobFailed, Subject::service(job), cause) }
            .critical_if(!is_interrupted_schedule(state, job));

    let read = "Read its output with `shoal logs SERVICE`";
    Some(match stack_of(&job.spec.labels) {
        _ if job.spec.is_scheduled() => {
            problem.with_remedy(format!("{read}. The next run that succeeds clears this"))
        }
        Some(stack) => {
            problem.with_remedy(format!("{read}, correct the cause, and deploy the stack {stack} again"))
        }
        None => problem,
    })
}

/// Returns whether a cron job has failed only because hosts were shut down. The failure lasts until
/// the next run, and so outlasts a maintenance window.
fn is_interrupted_schedule(state: &State, job: &Service) -> bool {
    let mut failed = state.tasks_of_service(job.id).filter(|task| has_failed(task) || is_abandoned(task));
    job.spec.is_scheduled() && failed.all(|task| task.status.has_stopped_with_host())
}

fn is_complete(task: &Task) -> bool {
    task.status.state == TaskState::Complete
}

fn is_abandoned(task: &Task) -> bool {
    task.desired == TaskState::Failed
}
