//! Cron jobs: decides when runs start and which are skipped. All decisions are stored in the state,
//! so a new leader neither repeats nor loses a run.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use shoal_model::labels::{JobOptions, Overlap, Schedule};
use shoal_model::{
    RUNS_MAX, ScheduleStatus, ScheduledRun, Service, SkipReason, Slot, Task, TaskState, Timestamp,
};
use shoal_state::store::{SpecSource, Write};
use shoal_state::tenancy;

use super::job_run::{self, Previous};
use super::pass::ReconcilePass;
use super::slot::SlotTasks;

/// A schedule waits for a clock that is behind its last decision by up to this much.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(600);

/// Returns whether the clock has been set back so far that the schedule must continue from `now`. As in
/// cron, a job that was run early is not repeated, and a frequent one does not wait for the old time.
fn is_set_back(schedule: &Schedule, decided: Timestamp, now: Timestamp) -> bool {
    decided > now.plus(CLOCK_SKEW_MAX) && schedule.next_after(now) != Some(decided)
}

/// Reconciles a scheduled job: advances its active runs and starts the next one if it is due.
pub(super) fn follow(
    pass: &mut ReconcilePass<'_>,
    service: &Service,
    options: &JobOptions,
    schedule: &Schedule,
    slots: &BTreeMap<Slot, SlotTasks<'_>>,
) {
    let known = pass.state.schedule(service.id).map(Arc::as_ref);
    let mut status = match known {
        Some(known) => known.clone(),
        None => adopted(service, slots),
    };
    let idle = work(pass, service, options, slots, &mut status);
    if status.schedule != schedule.text || is_set_back(schedule, status.decided, pass.now) {
        // A new schedule does not catch up on times before it was set.
        status.schedule.clone_from(&schedule.text);
        status.decided = pass.now;
    }
    let active = status.active().count();
    let has_room = active < RUNS_MAX && tenancy::allows_run(pass.state, service.id, active);
    let reason = decide(&mut status, schedule, service.spec.task.force_update, has_room, pass.now);
    for due in idle {
        if !status.active().any(|run| run.due == due) {
            status.add_to_skip_history(SkipReason::Replaced, 1, due);
        }
    }
    if let Some(reason) = reason {
        pass.log_reason(|| format!("{}: {reason}", service.spec.name));
    }
    if let Some(next) = schedule.next_after(status.decided.max(pass.now)) {
        pass.wake(next);
    }
    if known != Some(&status) {
        let since = known.map_or(0, |known| known.revision);
        pass.write_service(vec![Write::Schedule {
            service: service.id,
            since,
            status: Some(Box::new(status)),
        }]);
    }
}

/// Creates the initial status for a job that just got a schedule. Any existing tasks become its
/// first run.
fn adopted(service: &Service, slots: &BTreeMap<Slot, SlotTasks<'_>>) -> ScheduleStatus {
    let tasks = slots.values().flat_map(|slot| &slot.tasks);
    let started_at = tasks.map(|task| task.meta.created_at).min();
    let run = started_at.map(|started_at| ScheduledRun {
        first: service.task_spec_version,
        last: u64::MAX,
        due: started_at,
        started_at,
        is_over: false,
    });
    ScheduleStatus {
        forced: service.spec.task.force_update,
        runs: run.into_iter().collect(),
        ..ScheduleStatus::default()
    }
}

/// Advances the active runs and marks finished ones. Returns the due times of active runs that have
/// no assigned task yet.
fn work(
    pass: &mut ReconcilePass<'_>,
    service: &Service,
    options: &JobOptions,
    slots: &BTreeMap<Slot, SlotTasks<'_>>,
    status: &mut ScheduleStatus,
) -> Vec<Timestamp> {
    let mut idle = Vec::new();
    let newest = status.runs.last().map(|run| run.first);
    let runs = status.runs.clone();
    for run in status.runs.iter_mut().filter(|run| !run.is_over) {
        // The newest run also handles tasks whose run is no longer recorded, so that they are
        // stopped.
        let is_mine = |version: u64| {
            run.has(version) || newest == Some(run.first) && !runs.iter().any(|other| other.has(version))
        };
        let mut mine = BTreeMap::new();
        for (key, slot) in slots {
            let tasks: Vec<_> =
                slot.tasks.iter().copied().filter(|task| is_mine(task.spec_version)).collect();
            if !tasks.is_empty() {
                mine.insert(*key, SlotTasks { slot: *key, tasks });
            }
        }
        // Give the job logic a view of the service in which this run is the current one.
        let view = Service { task_spec_version: run.first, ..service.clone() };
        // Spec changes made since the run started apply only to the next run.
        let first = mine.values().flat_map(|slot| &slot.tasks).find(|task| run.has(task.spec_version));
        pass.create(first.map_or(SpecSource::Run(run.first), |task| SpecSource::SameAs(task.id)));
        run.is_over = job_run::work(pass, &view, options.deadline, Previous::Keep, &mine);
        let is_placed = |task: &&Arc<Task>| task.status.state >= TaskState::Assigned;
        if !run.is_over && !mine.values().flat_map(|slot| &slot.tasks).any(is_placed) {
            idle.push(run.due);
        }
    }
    pass.create(SpecSource::Service);
    status.runs.retain(|run| !run.is_over || newest == Some(run.first));
    idle
}

/// Starts or skips the runs that are due. Returns a description of the decision, if there was one.
fn decide(
    status: &mut ScheduleStatus,
    schedule: &Schedule,
    forced: u64,
    has_room: bool,
    now: Timestamp,
) -> Option<String> {
    let active = status.active().count();
    if forced < status.forced {
        // A rollback lowered the force-update counter. That does not trigger a manual run.
        status.forced = forced;
    }
    // A manual run follows the overlap policy, but is delayed instead of skipped if it cannot start
    // now.
    let has_capacity = match schedule.overlap {
        Overlap::Allow => has_room,
        Overlap::Forbid => active == 0,
        Overlap::Replace => true,
    };
    if status.forced != forced && has_capacity {
        status.forced = forced;
        begin(status, now, now, schedule.overlap == Overlap::Allow);
        return Some("starting a manually requested run".into());
    }
    let due = schedule.due(status.decided, now)?;
    status.decided = due.at;
    if due.earlier > 0 {
        status.skip(SkipReason::Missed, due.earlier, due.last_earlier);
    }
    // A run is due again if the clock was set back and then corrected.
    let skip = if status.runs.iter().any(|run| run.due == due.at) {
        Some(SkipReason::Missed)
    } else if schedule.late.is_some_and(|most| now.since(due.at) > most) {
        Some(SkipReason::Late)
    } else if schedule.overlap == Overlap::Forbid && active > 0 {
        Some(SkipReason::Busy)
    } else if schedule.overlap == Overlap::Allow && !has_room {
        Some(SkipReason::TooMany)
    } else {
        None
    };
    match skip {
        Some(why) => {
            status.skip(why, 1, due.at);
            Some(format!("skipping a run: {}", why.text()))
        }
        None => {
            status.started += 1;
            begin(status, due.at, now, schedule.overlap != Overlap::Replace);
            Some("starting a scheduled run".into())
        }
    }
}

/// Records a new run. Earlier runs continue if `beside` is set, and are otherwise dropped so that
/// their tasks stop.
fn begin(status: &mut ScheduleStatus, due: Timestamp, now: Timestamp, beside: bool) {
    status.runs.retain(|run| beside && !run.is_over);
    let surplus = (status.runs.len() + 1).saturating_sub(RUNS_MAX);
    status.runs.drain(..surplus);
    status.runs.push(ScheduledRun { first: 0, last: 0, due, started_at: now, is_over: false });
}
