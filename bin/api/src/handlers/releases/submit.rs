//! Accepts releases and rollbacks.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;
use shoal_api_types::v1::operations::{RollBackStack, SubmitRelease};
use shoal_api_types::v1::{PRE_START_NOTICE, RELEASE_BYTES_MAX, ReleaseAccepted};
use shoal_control::release_admission::{
    Rollback, VariableChoice, check_dialect, keep_secrets, mark_pending_uploads, rollback, rollback_target,
    rollback_to, share_uploads,
};
use shoal_control::releases::{omitted_services, runs_pre_start};
use shoal_model::ConflictChoice;
use shoal_model::Quoted;
use shoal_model::release::Accepted;
use shoal_model::release::Release;
use shoal_model::variables::Variables;
use shoal_state::stacks;
use shoal_state::store::State;

use super::commit::{Prepared, admit};
use super::draft::Draft;
use super::error::SubmitError;
use super::images;
use crate::access::redact::audience;
use crate::context::Context;
use crate::convert::release::release_json;
use crate::convert::release_request::check_request;
use crate::convert::stack;
use crate::handlers::plans;
use crate::http::error::HttpError;
use crate::http::input::Deferred;
use crate::http::reply::{Handled, Reply};

/// Concurrent releases compete for the names of new networks and versions. One wins each round.
const ATTEMPTS_MAX: u32 = 16;
/// The delay before another attempt grows by this much.
const RETRY_DELAY_STEP: Duration = Duration::from_millis(10);
/// Timeout for the checks and image lookups, during which a deployer holds its turn.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(120);

type Submitted = Result<Reply<ReleaseAccepted>, SubmitError>;

pub(crate) async fn release(context: &Context, call: Deferred<SubmitRelease>) -> Handled<ReleaseAccepted> {
    let _turn = plans::deployer_turn(context, call.body_bytes()).await;
    let call = plans::read(context, call, RELEASE_BYTES_MAX).await?;
    check_request(&call.name, &call.request)?;

    Box::pin(deploy(context, &call)).await.or_else(SubmitError::into_reply)
}

async fn deploy(context: &Context, call: &SubmitRelease) -> Submitted {
    let mut attempt = 1;
    loop {
        let state = context.read_fresh().await?;
        if let Some(reply) = repeated(context, &state, &call.name, call.request.request_id) {
            return Ok(reply);
        }

        check_expected_release(&state, call)?;

        let prepared = tokio::time::timeout(PREPARE_TIMEOUT, prepare(context, state, call)).await;
        let prepared = prepared.map_err(|_| {
            HttpError::unavailable("failed to check the release in time: check that its registries respond")
        })??;

        match prepared.commit(context).await {
            Err(SubmitError::Request(error)) if is_race(&error) && attempt < ATTEMPTS_MAX => {}
            result => return Ok(Reply::json(&result?)),
        }
        tokio::time::sleep(RETRY_DELAY_STEP * attempt).await;
        attempt += 1;
    }
}

fn check_expected_release(state: &State, call: &SubmitRelease) -> Result<(), HttpError> {
    let latest = state.releases().latest(&call.name).map_or(0, |release| release.number);
    let Some(expected) = call.request.expected_release.filter(|it| *it != latest) else { return Ok(()) };

    Err(HttpError {
        status: StatusCode::PRECONDITION_FAILED,
        message: format!("stack {} is at release {latest} instead of {expected}: try again", call.name),
    })
}

/// Returns whether a commit failed because an object was created, changed or removed after the admission.
fn is_race(error: &HttpError) -> bool {
    matches!(error.status, StatusCode::CONFLICT | StatusCode::NOT_FOUND)
        || *error == HttpError::out_of_sequence()
}

async fn prepare(context: &Context, state: State, call: &SubmitRelease) -> Result<Prepared, SubmitError> {
    if !call.request.change_dialect.unwrap_or_default() {
        check_dialect(&state, &call.name, call.request.project.is_some())
            .map_err(|error| HttpError::conflict(error.to_string()))?;
    }

    let mut variables = variables(&state, call)?;
    let mut draft = Draft::new(context, state, &call.name);
    let mut release = draft.convert(&call.request).await?;
    release.on_conflict = conflict_choice(call.request.conflicts.as_deref())?;
    release.accepted = Accepted {
        left_data: left_data(call.request.leave_data.as_deref())?,
        client_errors: call.request.accept_client_errors.unwrap_or_default(),
    };

    let state = draft.state()?;
    if context.dry_run.is_some() {
        mark_pending_uploads(&state, &mut release);
    }
    share_uploads(&mut release);

    if !context.can_store_stacks(&state) && variables.take().is_some() {
        release.input = None;
        draft
            .warnings
            .push("the stack does not store its variables until all nodes run Shoal 0.5".to_owned());
    }

    let target = call
        .request
        .rollback_to
        .map(|to| context.with_rng(|rng| rollback_target(&state, &call.name, Some(to), rng)));
    let target = target.transpose().map_err(|error| HttpError::conflict(error.to_string()))?;

    let mut admitted = admit(context, &state, &release).await?;
    if let Some(target) = target {
        admitted.images = images::keep_those_of(target, &mut release, admitted.images);
    } else if call.request.keep_images.unwrap_or_default() {
        admitted.images = images::keep_deployed(&state, &mut release, admitted.images);
    }
    let image_warnings = images::resolve(&draft.planning, &mut release, admitted.images).await?;

    let (setup, expected_release) = (draft.setup(), call.request.expected_release);
    if let Some(target) = target {
        let mut rendered = Release { services: release.services, input: release.input, ..target.clone() };
        keep_secrets(&state, &mut rendered);

        let mut rollback = context.with_rng(|rng| rollback_to(&state, &rendered, release.author, rng));
        rollback.release.on_conflict = release.on_conflict;
        rollback.release.accepted = release.accepted;
        name_person(&mut rollback.release, release.code.as_ref().map(|code| &code.person));

        let prepared = prepare_rollback(context, &state, rollback, release.request_id).await?;
        return Ok(Prepared { setup, expected_release, variables, ..prepared });
    }

    let mut warnings = [draft.warnings, admitted.warnings, image_warnings].concat();
    if !release.prune {
        for service in omitted_services(&state, &release) {
            let name = &service.spec.name;
            warnings.push(format!("{name} is not in this release, and stays: remove it with --prune"));
        }
    }

    // A forecast has only the final state, in which the commands have left no trace.
    if context.dry_run.is_some() {
        let migrating = release.services.iter().filter(|it| runs_pre_start(&state, &release, it));
        warnings.extend(migrating.map(|it| format!("{}: {PRE_START_NOTICE}", it.key)));
    }

    let is_forced = call.request.force.unwrap_or_default();
    Ok(Prepared { release, setup, state, expected_release, variables, is_forced, warnings })
}

/// Returns the variables of a request with their version. Rejects a client that does not know the
/// stack's record, because it would deploy its own values.
fn variables(state: &State, call: &SubmitRelease) -> Result<Option<(Variables, u64)>, HttpError> {
    if let Some(json) = &call.request.variables {
        return Ok(Some((stack::variables("Variables", json)?, json.version)));
    }

    let record = stacks::record(state, &call.name);
    let is_removed = state.releases().latest(&call.name).is_none() && !record.is_empty();
    if call.request.project.is_some() && (is_removed || !record.variables.is_empty()) {
        return Err(HttpError::conflict(format!(
            "stack {} stores settings or variables that this client ignores: use the CLI of Shoal 0.5 or later",
            call.name
        )));
    }
    Ok(None)
}

pub(super) async fn roll_back(context: &Context, state: &State, call: &RollBackStack) -> Submitted {
    if let Some(reply) = repeated(context, state, &call.name, call.request.request_id) {
        return Ok(reply);
    }

    let choice = match call.request.variables.as_deref() {
        None => None,
        Some("keep") => Some(VariableChoice::Keep),
        Some("replace") => Some(VariableChoice::Replace),
        Some(other) => {
            let problem = format!("invalid value {}: expected keep or replace", Quoted(other));
            return Err(HttpError::field("Variables", problem).into());
        }
    };

    let author = context.client().await.author();
    let mut rollback = context
        .with_rng(|rng| rollback(state, &call.name, call.request.to, choice, author, rng))
        .map_err(|error| HttpError::conflict(error.to_string()))?;

    call.request.person.iter().try_for_each(|person| stack::check_text("Person", person))?;
    name_person(&mut rollback.release, call.request.person.as_ref());
    rollback.release.on_conflict = conflict_choice(call.request.conflicts.as_deref())?;
    rollback.release.accepted.left_data = left_data(call.request.leave_data.as_deref())?;

    let prepared = prepare_rollback(context, state, rollback, call.request.request_id).await?;
    Ok(Reply::json(&prepared.commit(context).await?))
}

fn conflict_choice(name: Option<&str>) -> Result<Option<ConflictChoice>, HttpError> {
    let invalid = |name| {
        HttpError::field("Conflicts", format!("invalid value {}: expected keep or replace", Quoted(name)))
    };
    name.map(|name| ConflictChoice::named(name).ok_or_else(|| invalid(name))).transpose()
}

fn left_data(names: Option<&[String]>) -> Result<BTreeSet<String>, HttpError> {
    let checked = |name: &String| stack::check_text("LeaveData", name).map(|()| name.clone());
    names.unwrap_or_default().iter().map(checked).collect()
}

fn name_person(release: &mut Release, person: Option<&String>) {
    if let Some(person) = person {
        Arc::make_mut(release.code.get_or_insert_default()).person.clone_from(person);
    }
}

async fn prepare_rollback(
    context: &Context,
    state: &State,
    rollback: Rollback,
    request_id: Option<u64>,
) -> Result<Prepared, SubmitError> {
    let Rollback { mut release, variables, mut warnings } = rollback;
    let stack = release.stack.clone();
    release.request_id = request_id;

    warnings.extend(admit(context, state, &release).await?.warnings);
    if state.sources().of_stack(&stack).is_some() {
        warnings.push(format!("a rollback suspends the Git source until `shoal source resume {stack}`"));
    }

    Ok(Prepared {
        release,
        setup: Vec::new(),
        state: state.clone(),
        expected_release: None,
        is_forced: false,
        variables: variables.map(|variables| (variables, stacks::record(state, &stack).version)),
        warnings,
    })
}

/// Returns the response for a request that has already been accepted.
fn repeated(
    context: &Context,
    state: &State,
    stack: &str,
    request_id: Option<u64>,
) -> Option<Reply<ReleaseAccepted>> {
    let release = release_json(state, state.releases().requested(stack, request_id?)?, audience(context));
    Some(Reply::json(&ReleaseAccepted { release, ..ReleaseAccepted::default() }))
}
