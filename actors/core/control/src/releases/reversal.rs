//! Decides whether a service of a failed release returns, and to which spec.

use std::sync::Arc;

use shoal_faults::{Bug, is_injected};
use shoal_model::labels::{ProtectionPolicy, SCALE};
use shoal_model::release::{
    ReleaseService, Replaced, StepChange, StepKind, StepPhase, StepStatus, UndoObstacle,
};
use shoal_model::{ContainerSpec, RollbackCause, Service, ServiceSpec, Slot, UpdateState, UpdateStatus};
use shoal_state::plan::Step;
use shoal_state::rollback::{Scope, restored_spec, with_label_changes, with_manual_rotations};
use shoal_state::storage::storage_of_slot;
use shoal_state::store::{State, Write};

use super::change::{admitted, merged, resumes_update, runs_once};
use super::pass::Pass;
use super::renaming::has_successor;
use super::watch::is_overwritten;
use crate::admission::{ServiceRequest, Target};
use crate::orchestrator::Convergence;

/// Returns the change that undoes a step.
pub(super) fn reversal(pass: &Pass<'_>, step: &StepStatus) -> Result<Step, UndoObstacle> {
    let mut change = match pass.service(step) {
        _ if step.kind == StepKind::Remove => recreation(pass, step)?,
        None => return Err(UndoObstacle::Overwritten),
        Some(service) if !service.is_rolling_back() && is_overwritten(service, step) => {
            return Err(UndoObstacle::Overwritten);
        }
        Some(service) if step.change == StepChange::Created => return Ok(pass.removal(service)),
        Some(service) if has_newer_data(pass, service, step) && has_run(pass, service, step) => {
            return Err(UndoObstacle::NewerData);
        }
        Some(service) => update(pass, service, step)?,
    };

    let id = pass.service(step).map(|it| it.id).or_else(|| Some(earlier(pass, step)?.id));
    let is_written = !change.writes.is_empty();
    change.writes.extend(id.filter(|_| is_written).map(|id| pass.audit(id, &step.service, "rolled back")));
    Ok(change)
}

fn admit(pass: &Pass<'_>, request: ServiceRequest) -> Result<Step, UndoObstacle> {
    let admitted = admitted(pass.state, None, request, pass.now);
    admitted.map(Step::from).map_err(|error| UndoObstacle::Rejected(error.to_string()))
}

fn unknown_spec() -> UndoObstacle {
    UndoObstacle::Rejected("its earlier spec is not retained".to_owned())
}

/// Returns a service as it was before the step.
fn earlier(pass: &Pass<'_>, step: &StepStatus) -> Option<Arc<Replaced>> {
    if let Some(replaced) = pass.release.status.replaced.get(&step.service) {
        return Some(Arc::clone(replaced));
    }

    // A cluster with managers of version 0.4 records nothing.
    let (id, spec) = match pass.service(step) {
        Some(service) if service.is_rolling_back() => (service.id, service.spec.clone()),
        Some(service) => (service.id, service.previous_spec.clone()?),
        None => last_good(pass, step).map(|good| (good.id, good.spec.clone()))?,
    };
    let (volumes, mount_targets) = Default::default();
    Some(Arc::new(Replaced { id, spec, was_paused: false, volumes, mount_targets }))
}

fn last_good<'a>(pass: &Pass<'a>, step: &StepStatus) -> Option<&'a ReleaseService> {
    pass.state.releases().last_successful(&pass.release.stack)?.service_named(&step.service)
}

/// Returns the change that creates a pruned service again.
fn recreation(pass: &Pass<'_>, step: &StepStatus) -> Result<Step, UndoObstacle> {
    let Replaced { id, spec, .. } = &*earlier(pass, step).ok_or_else(unknown_spec)?;

    if runs_once(&ReleaseService::new("", *id, spec.clone())) {
        return Err(UndoObstacle::Rejected("creating the job again would run it".to_owned()));
    }
    if has_successor(pass.state, pass.release, spec) {
        return Err(UndoObstacle::Rejected("the service that has replaced it still has its data".to_owned()));
    }
    admit(pass, ServiceRequest::Create { id: *id, spec: with_manual_rotations(pass.state, None, spec) })
}

/// Returns the change that undoes an update. It has no writes if the orchestrator has made it already.
fn update(pass: &Pass<'_>, service: &Service, step: &StepStatus) -> Result<Step, UndoObstacle> {
    let mut spec = earlier_spec(pass, service, step).ok_or_else(unknown_spec)?;
    if is_injected(Bug::RollbackSkipsData) && has_data(pass.state, service) {
        spec = service.spec.clone();
    }
    if service.is_rolling_back() && spec == service.spec {
        return Ok(Step::default());
    }
    if spec.task == service.spec.task && resumes_update(pass.state, service) {
        return Err(UndoObstacle::Paused);
    }

    let mut change = admit(pass, ServiceRequest::Release { target: Target::of(service), spec })?;

    // Unlike an update, a rollback awaits no promotion, and is not rolled back itself.
    let status = UpdateStatus::new(UpdateState::RollbackStarted(RollbackCause::User), pass.now);
    change.writes.push(Write::ServiceUpdate(service.id, Some(status)));
    Ok(change)
}

/// Returns the spec that the step has replaced, with the scaling and the labels that others have changed
/// since.
fn earlier_spec(pass: &Pass<'_>, service: &Service, step: &StepStatus) -> Option<ServiceSpec> {
    let (state, replaced) = (pass.state, earlier(pass, step)?);
    let wanted = pass.release.service_named(&step.service)?;

    // A version that has failed must not spread. If it has written data, though, an older one may not read it.
    let good = last_good(pass, step).filter(|good| {
        let is_same = has_same_image(&good.spec.task.container, &replaced.spec.task.container);
        replaced.was_paused && (is_same || wanted.is_built || !has_data(state, service))
    });
    let mut spec = match good {
        Some(good) => restored_spec(state, Some(&service.spec), &merged(service, good), Scope::Stack),
        None => with_manual_rotations(state, Some(&service.spec), &replaced.spec),
    };

    let is_scaled_by_step =
        wanted.specifies_replicas && wanted.spec.mode == service.spec.mode && !SCALE.is_set(&spec.labels);
    if !is_scaled_by_step {
        spec.mode = service.spec.mode.clone();
    }
    if !service.is_rolling_back() && service.meta.spec_version > step.index {
        spec.labels = with_label_changes(spec.labels, &wanted.spec.labels, &service.spec.labels);
    }
    Some(spec)
}

/// Returns whether the service writes data that outlives its tasks.
pub(crate) fn has_data(state: &State, service: &Service) -> bool {
    storage_of_slot(state, service, Slot::Replica(1)).is_writable
        || ProtectionPolicy::of(&service.spec.labels).is_some()
}

fn has_same_image(first: &ContainerSpec, second: &ContainerSpec) -> bool {
    match first.resolved_image.zip(second.resolved_image) {
        Some((first, second)) => first == second,
        None => first.image == second.image,
    }
}

/// Returns whether the step has given a service with data another version of a third-party image. Such a
/// program can convert its files when it starts.
fn has_newer_data(pass: &Pass<'_>, service: &Service, step: &StepStatus) -> bool {
    let (Some(wanted), Some(replaced)) = (pass.release.service_named(&step.service), earlier(pass, step))
    else {
        return false;
    };
    let container = &wanted.spec.task.container;

    // The services of a project share the volumes with its code.
    let mut other = service.clone();
    Arc::make_mut(&mut other.spec.task).container.mounts.retain(|mount| mount.checkout.is_none());

    !wanted.is_built
        && container.uploaded_image.is_empty()
        && !has_failed_image(pass, wanted)
        && !service.is_rolling_back()
        && !has_same_image(container, &replaced.spec.task.container)
        && has_data(pass.state, &other)
}

/// Returns whether the image of `wanted` is the cause of the failure. A stack file does not say which images
/// are the application's own, but its services share them.
fn has_failed_image(pass: &Pass<'_>, wanted: &ReleaseService) -> bool {
    let Some(failure) = &pass.release.status.failure else { return false };
    let Some(failed) = pass.release.service_named(&failure.service) else { return false };
    let (own, other) = (&wanted.spec.task.container, &failed.spec.task.container);

    // Jobs and sidecars often use the image of a database only for its client programs.
    let shares_data = other.mounts.iter().any(|mount| {
        !mount.read_only && own.mounts.iter().any(|it| !it.read_only && it.source == mount.source)
    });
    let is_client = failed.spec.mode.is_job() || failed.needs.contains_key(&wanted.key) && !shares_data;

    has_same_image(own, other) && !is_client
}

/// Returns whether a new task of the service has been healthy.
fn has_run(pass: &Pass<'_>, service: &Service, step: &StepStatus) -> bool {
    let tasks = Convergence::of(pass.state, service);

    match step.phase {
        StepPhase::Succeeded => tasks.wanted > 0,
        StepPhase::Failed => false,
        _ => !tasks.running.is_empty(),
    }
}

/// Returns whether a newer third-party image is starting on the service's data. Stopping it could
/// interrupt a conversion, and its result decides whether the service returns.
pub(super) fn awaits_first_start(pass: &Pass<'_>, step: &StepStatus) -> bool {
    let Some(service) = pass.service(step) else { return false };
    let tasks = Convergence::of(pass.state, service);

    step.phase == StepPhase::Running
        && step.change == StepChange::Updated
        && pass.release.status.canceled_by.is_none()
        && tasks.running.is_empty()
        && tasks.has_started()
        && has_newer_data(pass, service, step)
}
