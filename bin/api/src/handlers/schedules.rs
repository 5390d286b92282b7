//! `/shoal/v1/schedules`: scheduled jobs with their next, recent and skipped runs.

use std::collections::BTreeMap;

use shoal_api_types::v1;
use shoal_api_types::v1::operations::ListSchedules;
use shoal_model::labels::Schedule;
use shoal_model::{ScheduleStatus, ScheduledRun, Service, SkippedRuns, Slot, TaskState, Timestamp};
use shoal_state::store::State;

use super::services;
use crate::clock;
use crate::context::Context;
use crate::http::reply::{Handled, Reply};

/// Lists all scheduled jobs, or only `service`.
pub(crate) async fn list(
    context: &Context,
    ListSchedules { service }: ListSchedules,
) -> Handled<Vec<v1::Schedule>> {
    let snapshot = context.read().await?;
    let state = &snapshot.state;
    let wanted = match &service {
        Some(name) => vec![services::resolve(state, name)?],
        None => state.regular_services().cloned().collect(),
    };
    let (state, now) = (state.clone(), clock::now());
    Ok(snapshot
        .mark(Reply::list(wanted.into_iter().filter_map(move |service| schedule(&state, &service, now)))))
}

fn next_run(schedule: &Schedule, status: Option<&ScheduleStatus>, now: Timestamp) -> Option<String> {
    let decided = status.filter(|status| status.schedule == schedule.text).map(|status| status.decided);
    schedule.next_after(now.max(decided.unwrap_or_default())).map(|at| schedule.local_time(at))
}

/// Returns the result of a finished run, given the spec version, slot and state of its job's tasks.
/// A run is complete if every slot has a completed task.
fn run_result(
    run: &ScheduledRun,
    tasks: impl Iterator<Item = (u64, Slot, TaskState)>,
) -> Option<&'static str> {
    if !run.is_over {
        return None;
    }
    let mut completed: BTreeMap<Slot, bool> = BTreeMap::new();
    for (_, slot, state) in tasks.filter(|(version, ..)| run.has(*version)) {
        *completed.entry(slot).or_default() |= state == TaskState::Complete;
    }
    let is_complete = completed.into_values().reduce(|all, slot| all && slot)?;
    Some(if is_complete { "complete" } else { "failed" })
}

fn schedule(state: &State, service: &Service, now: Timestamp) -> Option<v1::Schedule> {
    let status: Option<&ScheduleStatus> = state.schedule(service.id).map(AsRef::as_ref);
    let tasks =
        || state.tasks_of_service(service.id).map(|task| (task.spec_version, task.slot, task.status.state));
    let schedule = service.spec.settings().job().ok()?.schedule?;
    let runs = status.map(|status| &status.runs[..]).unwrap_or_default();
    let skipped = status.map(|status| &status.skipped[..]).unwrap_or_default();
    let run = |run: &ScheduledRun| v1::ScheduledRun {
        due: schedule.local_time(run.due),
        started: schedule.local_time(run.started_at),
        finished: run.is_over,
        result: run_result(run, tasks()).map(str::to_owned),
    };
    let skip = |skipped: &SkippedRuns| v1::SkippedRuns {
        count: skipped.count,
        due: schedule.local_time(skipped.due),
        reason: skipped.why.text().to_owned(),
    };
    Some(v1::Schedule {
        id: service.id.to_string(),
        name: service.spec.name.clone(),
        schedule: schedule.text.clone(),
        next: next_run(&schedule, status, now),
        runs: runs.iter().map(run).collect(),
        skipped: skipped.iter().map(skip).collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_is_complete_only_if_every_slot_completed() {
        let result = |is_over: bool, tasks: &[(u64, u64, TaskState)]| {
            let run =
                ScheduledRun { first: 5, last: 9, due: Timestamp(0), started_at: Timestamp(0), is_over };
            run_result(
                &run,
                tasks.iter().map(|&(version, slot, state)| (version, Slot::Replica(slot), state)),
            )
        };
        let (complete, failed) = (TaskState::Complete, TaskState::Failed);
        assert_eq!(result(true, &[(5, 1, failed), (5, 1, complete)]), Some("complete"));
        assert_eq!(result(true, &[(5, 1, complete), (5, 2, failed)]), Some("failed"));
        assert_eq!(result(true, &[(4, 1, complete), (5, 1, failed)]), Some("failed"));
        assert_eq!(result(true, &[(4, 1, complete)]), None);
        assert_eq!(result(false, &[(5, 1, complete)]), None);
    }
}
