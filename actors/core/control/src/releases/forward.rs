//! Begins the steps of a release, and ends it when all have succeeded.

use shoal_model::one_off::{Purpose, derive};
use shoal_model::release::{
    FailureCause, Origin, ReleaseFailure, ReleasePhase, ReleaseService, StepChange, StepKind, StepPhase,
    StepStatus,
};
use shoal_model::version::ShoalVersion;
use shoal_model::{Service, Task, TaskState};
use shoal_state::plan::Step;
use shoal_state::store::{ApplyError, Write};

use super::change::{Change, Definition, admitted, current_spec, replaces_tasks, resumes_update};
use super::data::unconfirmed_data_changes;
use super::endpoints::{EndpointCache, Handovers};
use super::order::{Order, next_pre_start};
use super::pass::{Pass, job_id};
use super::prepare::{PreparationResults, is_prepared};
use super::renaming::{leaves_no_data, succeeds};
use crate::admission::ServiceRequest;
use crate::traffic::served_ports;

pub(super) fn advance(
    pass: &mut Pass<'_>,
    endpoints: &mut EndpointCache,
    prepared: Option<&PreparationResults>,
) {
    let (state, release) = (pass.state, pass.release);
    if release.status.phase == ReleasePhase::Waiting {
        if let Some(failure) = lost_migration(pass).or_else(|| data_change(pass)) {
            return pass.refuse(failure);
        }

        remove_jobs(pass);
        return pass.enter(ReleasePhase::Running);
    }

    match prepared.map_or(Ok(true), |results| is_prepared(state, release, results)) {
        Ok(true) => {}
        Ok(false) => return,
        Err(failure) => return pass.refuse(failure),
    }

    let definition = Definition::of(state, release);
    let mut pruned = if release.prune { definition.omitted() } else { Vec::new() };
    // The release for which a rollback has waited may have added a service with data.
    pruned.retain(|service| release.origin == Origin::Deploy || leaves_no_data(state, release, service));

    let mut pending = definition.services.clone();
    pending.retain(|wanted| release.status.step(&wanted.spec.name, StepKind::Deploy).is_none());
    if !pending.is_empty() {
        begin_ready(pass, &definition, &pending, &pruned, endpoints);
    }

    let has_step = |phase| release.status.steps.iter().any(|step| step.phase == phase);
    if pass.has_changes() || has_step(StepPhase::Running) {
        pass.enter(ReleasePhase::Running);
    } else if has_step(StepPhase::AwaitingPromotion) {
        let has_successor = state.releases().waiting(&release.stack).is_some();
        pass.enter(if has_successor { ReleasePhase::Superseded } else { ReleasePhase::AwaitingPromotion });
    } else if let Some(wanted) = pending.first() {
        // Admission rejects cycles, but ports may have moved since.
        let why = "services wait for each other's ports or routes: move them in separate releases";
        reject(pass, &running(wanted, StepKind::Deploy, StepChange::Unchanged), &why);
    } else if let Some(service) = pruned.first() {
        prune(pass, service);
    } else {
        remove_jobs(pass);
        pass.enter(ReleasePhase::Succeeded);
    }
}

/// Repeats a check of the admission, because the previous release can have changed the mounts since.
fn data_change(pass: &Pass<'_>) -> Option<ReleaseFailure> {
    // Until then, a release does not store what its author has confirmed.
    if pass.state.needs() < ShoalVersion::new(0, 5) {
        return None;
    }

    let change = unconfirmed_data_changes(pass.state, pass.release).into_iter().next()?;
    let service = pass.release.service(&change.key)?.spec.name.clone();
    Some(ReleaseFailure { service, cause: FailureCause::Rejected(change.to_string()), task: None })
}

/// Returns the failure of a deployment that was already waiting when a migration lost its node.
/// That migration may still be running, and the user could not check it before submitting.
fn lost_migration(pass: &Pass<'_>) -> Option<ReleaseFailure> {
    let (state, release) = (pass.state, pass.release);
    let previous = state.releases().of_stack(&release.stack).rfind(|it| it.status.started_at.is_some())?;
    let could_check = release.origin == Origin::Deploy && previous.meta.revision < release.meta.spec_version;
    if release.origin.is_rollback() || could_check {
        return None;
    }

    let is_lost = |task: &Task| {
        let is_unknown =
            task.status.state == TaskState::Orphaned || (task.occupies_node() && state.is_on_down_node(task));
        is_unknown && state.service(task.service_id).is_some_and(|job| state.runs_at_most_once(job))
    };
    let mut steps = previous.status.steps.iter();
    let step =
        steps.find(|step| step.task.and_then(|id| state.task(id)).is_some_and(|task| is_lost(task)))?;

    let why = format!(
        "its migration in release {} may still run on a lost node: check the data, and deploy again",
        previous.number
    );
    Some(ReleaseFailure { service: step.service.clone(), cause: FailureCause::Rejected(why), task: None })
}

fn begin_ready<'a>(
    pass: &mut Pass<'a>,
    definition: &Definition<'a>,
    pending: &[&'a ReleaseService],
    pruned: &[&Service],
    endpoints: &mut EndpointCache,
) {
    let release = pass.release;
    let order = Order::new(definition, release, Handovers::new(pass.state, release, endpoints));

    for wanted in pending {
        if !pass.may_write() || order.unmet_need(wanted).is_some() {
            continue;
        }
        if let Some(position) = next_pre_start(definition, pass.release, wanted) {
            pre_start(pass, wanted, position);
            continue;
        }
        if order.blocker(wanted).is_some() {
            continue;
        }

        let mut obstacle = pruned.iter().find(|it| {
            endpoints.deployed(it).overlaps(&endpoints.wanted(release, wanted))
                || succeeds(pass.state, release, &wanted.spec, &it.spec)
        });
        if obstacle.is_none()
            && let Err(error) = deploy(pass, definition, wanted)
        {
            // Admission has counted on the quota and the budget that pruning frees.
            obstacle =
                pruned.first().filter(|_| matches!(error, ApplyError::Denied(_) | ApplyError::OverBudget(_)));
            if obstacle.is_none() {
                reject(pass, &running(wanted, StepKind::Deploy, StepChange::Unchanged), &error);
            }
        }

        if let Some(service) = obstacle.filter(|_| order.migration_before(wanted).is_none()) {
            return prune(pass, service);
        }
    }
}

fn running(wanted: &ReleaseService, kind: StepKind, change: StepChange) -> StepStatus {
    StepStatus::new(&wanted.spec.name, kind, StepPhase::Running, change)
}

fn pre_start(pass: &mut Pass<'_>, wanted: &ReleaseService, position: u32) {
    let step = running(wanted, StepKind::PreStart(position), StepChange::Created);
    if pass.release.status.step(&step.service, step.kind).is_some() {
        return;
    }

    let id = job_id(pass.release, wanted, position);
    let parent = current_spec(pass.state, wanted);
    let job = Box::new(derive(id, &parent, Purpose::PreStart, &wanted.pre_start[position as usize]));
    match admitted(pass.state, None, ServiceRequest::OneOff { job }, pass.now) {
        Ok(change) => begin(pass, change.into(), &step),
        Err(error) => reject(pass, &step, &error),
    }
}

/// Begins the step of a service. Records nothing if `apply` rejects a change that was admitted.
fn deploy(
    pass: &mut Pass<'_>,
    definition: &Definition<'_>,
    wanted: &ReleaseService,
) -> Result<(), ApplyError> {
    let state = pass.state;
    let step = running(wanted, StepKind::Deploy, StepChange::Unchanged);

    if definition.skips(wanted) {
        pass.set_phase(&step, StepPhase::Skipped);
        return Ok(());
    }

    let Change { kind, step: mut change } = match definition.change(wanted, pass.now) {
        Ok(change) => change,
        Err(error) => {
            reject(pass, &step, &error);
            return Ok(());
        }
    };

    let existing = state.service_named(&step.service);
    if kind != StepChange::Unchanged {
        let image = &wanted.spec.task.container.image;
        let action = match existing.map(|it| &it.spec.task.container.image) {
            None => format!("created with the image {image}"),
            Some(old) if old != image => format!("image {old} -> {image}"),
            Some(_) => "updated".to_owned(),
        };
        change.writes.push(pass.audit(existing.map_or(wanted.id, |it| it.id), &step.service, &action));
    }

    let observed = existing.zip(pass.cache).filter(|_| kind == StepChange::Updated);
    let served_ports = observed
        .map(|(service, cache)| served_ports(state, cache, service, &wanted.spec))
        .unwrap_or_default();
    let has_visitors =
        |service: &Service| !served_ports.is_empty() || !pass.routes.routes_to(state, service).is_empty();

    let awaits_traffic = observed.is_some_and(|(service, _)| {
        has_visitors(service) && (replaces_tasks(state, wanted) || resumes_update(state, service))
    });
    pass.try_write(change, StepStatus { change: kind, awaits_traffic, served_ports, ..step })
}

fn prune(pass: &mut Pass<'_>, service: &Service) {
    let step =
        StepStatus::new(&service.spec.name, StepKind::Remove, StepPhase::Succeeded, StepChange::Updated);
    let removal = pass.removal(service);
    begin(pass, removal, &step);
}

fn begin(pass: &mut Pass<'_>, change: Step, step: &StepStatus) {
    if let Err(error) = pass.try_write(change, step.clone()) {
        reject(pass, step, &error);
    }
}

fn reject(pass: &mut Pass<'_>, step: &StepStatus, error: &impl ToString) {
    let step = StepStatus { change: StepChange::Unchanged, ..step.clone() };
    pass.fail(&step, FailureCause::Rejected(error.to_string()), None);
}

/// Removes the stack's `pre_start` jobs. Those of a failed release stay until the next one starts,
/// because their tasks explain the failure.
fn remove_jobs(pass: &mut Pass<'_>) {
    let jobs = pass.state.pre_start_jobs(&pass.release.stack);
    pass.write(jobs.into_iter().map(Write::ServiceRemove).collect());
}
