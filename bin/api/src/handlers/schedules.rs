//! `/shoal/v1/schedules`: scheduled jobs with their next, recent and skipped runs.

use hyper::StatusCode;
use shoal_api_types::v1;
use shoal_core::labels::Schedule;
use shoal_core::model::{ScheduleStatus, ScheduledRun, Service, SkippedRuns, Timestamp};

use super::services;
use crate::body::{self, HttpResponse};
use crate::clock;
use crate::context::Context;
use crate::error::HttpError;
use crate::query::Query;

/// `GET /shoal/v1/schedules?service`: lists all scheduled jobs, or only `service`.
pub(crate) async fn list(context: &Context, query: &Query) -> Result<HttpResponse, HttpError> {
    let snapshot = context.read().await?;
    let state = &snapshot.state;
    let requested = query.get("service").map(|name| services::resolve(state, name)).transpose()?;
    let wanted = state
        .services()
        .filter(|service| requested.as_ref().is_none_or(|requested| requested.id == service.id));
    let now = clock::now();
    let found =
        wanted.filter_map(|service| schedule(service, state.schedule(service.id).map(AsRef::as_ref), now));
    Ok(snapshot.mark(body::json(StatusCode::OK, &found.collect::<Vec<_>>())))
}

/// Returns the local time of the service's next scheduled run, if any.
pub(super) fn next(service: &Service, status: Option<&ScheduleStatus>, now: Timestamp) -> Option<String> {
    let schedule = service.spec.settings().job().ok()?.schedule?;
    next_run(&schedule, status, now)
}

fn next_run(schedule: &Schedule, status: Option<&ScheduleStatus>, now: Timestamp) -> Option<String> {
    let decided = status.filter(|status| status.schedule == schedule.text).map(|status| status.decided);
    schedule.next_after(now.max(decided.unwrap_or_default())).map(|at| schedule.local_time(at))
}

fn schedule(service: &Service, status: Option<&ScheduleStatus>, now: Timestamp) -> Option<v1::Schedule> {
    let schedule = service.spec.settings().job().ok()?.schedule?;
    let runs = status.map(|status| &status.runs[..]).unwrap_or_default();
    let skipped = status.map(|status| &status.skipped[..]).unwrap_or_default();
    let run = |run: &ScheduledRun| v1::ScheduledRun {
        due: schedule.local_time(run.due),
        started: schedule.local_time(run.started_at),
        finished: run.is_over,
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
