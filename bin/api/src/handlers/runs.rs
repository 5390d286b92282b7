//! One-off commands. A client creates a job, waits until its container is ready, attaches to that
//! with Docker's API, and only then starts it. It therefore misses no output.

use std::sync::Arc;
use std::time::Duration;

use shoal_api_types::v1::Run;
use shoal_api_types::v1::operations::{CreateRun, WaitForRun};
use shoal_control::admission::{AdmissionError, Admitted, Facts, ImageFact, ServiceRequest, admit};
use shoal_model::{AuditKind, ObjectId, Purpose, Service, ServiceId, Slot, Task, TaskState};
use shoal_state::store::{Expect, State, Write};
use shoal_state::tenancy;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::{Instant, timeout_at};

use crate::context::Context;
use crate::convert::run;
use crate::http::error::HttpError;
use crate::http::reply::{Handled, Reply};
use crate::{audit, clock, lookup, permissions};

/// The longest wait of a request, and the shortest time between two renewals in the log.
const WAIT: Duration = Duration::from_secs(5);

pub(crate) async fn create(context: &Context, CreateRun { name, request }: CreateRun) -> Handled<Run> {
    let snapshot = context.read().await?;
    let state = &snapshot.state;
    let parent = lookup::exact_service(state, &name)?;

    // The job is a new service, so it is isolated even if an adopted parent is not yet.
    let mut spec = parent.spec.clone();
    tenancy::confine(state, None, &mut spec);
    context.require_exec(state, &Task::sample(parent.id, &spec, Slot::Replica(1)))?;

    let job = run::job(state, context.with_rng(|rng| ServiceId::random(rng)), parent, request)?;
    let status = run::status(state, &job);
    let facts = Facts { now: clock::now(), is_fresh: snapshot.is_fresh(), image: ImageFact::Skipped };
    let request = ServiceRequest::OneOff { job: Box::new(job) };
    let admitted = admit(state, context.tenant_for(request.owner(state)), request, &facts);
    if let Err(AdmissionError::Denied(reason)) = &admitted {
        context.record_denial(reason.to_string());
    }
    let Admitted { mut expects, mut writes, .. } = admitted?;
    permissions::check(state, &writes)?;

    // The record omits the command, which may contain a password.
    let object = ObjectId::Service(parent.id);
    let description = format!("ran a command in the one-off job {}", status.name);
    let record =
        context.client().await.record(AuditKind::Exec, audit::object_name(object, state, state), description);
    writes.push(Write::audit(object, record));
    expects.push(Expect::Exists(object));

    context.await_leader(&snapshot).await?;
    context.commit(expects, writes).await??;
    Ok(Reply::json(&status))
}

pub(crate) async fn wait(
    context: &Context,
    WaitForRun { name, state: seen, start }: WaitForRun,
) -> Handled<Run> {
    let snapshot = context.read().await?;
    let mut events = context.api.events()?;
    if let Some(renewal) = renewal(&snapshot.state, find(&snapshot.state, &name)?, start) {
        context.commit(Vec::new(), vec![renewal]).await??;
    }

    let deadline = Instant::now() + WAIT;
    loop {
        let state = context.api.state()?;
        let status = run::status(&state, find(&state, &name)?);
        if seen.as_ref() != Some(&status.state) || Instant::now() >= deadline {
            return Ok(Reply::json(&status));
        }

        if let Ok(Err(RecvError::Closed)) = timeout_at(deadline, events.recv()).await {
            return Err(HttpError::unavailable("this node is no longer a manager"));
        }
    }
}

fn find<'a>(state: &'a State, name: &str) -> Result<&'a Arc<Service>, HttpError> {
    let job = state.service_named(name).filter(|job| job.one_off.is_some());
    job.ok_or_else(|| HttpError::not_found(format!("the one-off job {name} no longer exists")))
}

/// Returns the write that starts or keeps an attached command, if one is due.
fn renewal(state: &State, job: &Service, start: bool) -> Option<Write> {
    let starts = start && state.tasks_of_service(job.id).any(|task| task.desired == TaskState::Ready);
    let is_recent = (job.meta.updated_at..job.meta.updated_at.plus(WAIT)).contains(&clock::now());

    (job.has_purpose(Purpose::Attached) && (starts || !is_recent))
        .then_some(Write::RunRenew { job: job.id, starts })
}
