//! Compares the services of a release with those in the cluster.

use std::borrow::Borrow;
use std::sync::Arc;
use std::time::Duration;

use shoal_agent::image;
use shoal_model::labels::{applies_image_updates, lease, stack_of};
use shoal_model::release::{Condition, Origin, Release, ReleaseService, StepChange, StepKind, StepPhase};
use shoal_model::{
    ContainerSpec, HealthConfig, Reference, ResolvedImage, Service, ServiceMode, ServiceSpec, TaskSpec,
    Timestamp, needs_new_containers,
};
use shoal_state::plan::Step;
use shoal_state::releases::undone_migrations;
use shoal_state::rollback::with_manual_rotations;
use shoal_state::store::{State, Write};
use shoal_state::tenancy;

use crate::admission::{AdmissionError, Admitted, Facts, ImageFact, ServiceRequest, Target, admit};
use crate::autoscale::is_asleep;
use crate::orchestrator::{Convergence, JobOutcome, StopReason, is_run_stopped, job_outcome};

/// The longest start interval that the CLI of version 0.4 has set by default.
const FORMER_START_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the request that creates the service, or updates the one that has its name.
#[must_use]
pub fn service_request(state: &State, wanted: &ReleaseService) -> ServiceRequest {
    let spec = requested_spec(state, wanted);
    match state.service_named(&wanted.spec.name) {
        None => ServiceRequest::Create { id: wanted.id, spec },
        Some(service) => ServiceRequest::Release { target: Target::of(service), spec },
    }
}

fn requested_spec(state: &State, wanted: &ReleaseService) -> ServiceSpec {
    let mut spec = current_spec(state, wanted);
    let exists = state.service_named(&wanted.spec.name).is_some();

    // Without a task, a version that cannot start would succeed.
    if exists && !wanted.specifies_replicas && is_asleep(&spec) && replaces_tasks(state, wanted) {
        spec.mode = ServiceMode::Replicated { replicas: 1 };
    }
    spec
}

/// Returns the spec to deploy now. A user may have rotated a secret while the release waited.
pub(super) fn current_spec(state: &State, wanted: &ReleaseService) -> ServiceSpec {
    match state.service_named(&wanted.spec.name) {
        None => with_manual_rotations(state, None, &wanted.spec),
        Some(service) => with_manual_rotations(state, Some(&service.spec), &merged(service, wanted)),
    }
}

/// Returns the wanted spec with the deployed values that a stack file does not control.
#[must_use]
pub fn merged(service: &Service, wanted: &ReleaseService) -> ServiceSpec {
    let (old, mut spec) = (&service.spec, wanted.spec.clone());

    let is_replicated = |spec: &ServiceSpec| matches!(spec.mode, ServiceMode::Replicated { .. });
    if !wanted.specifies_replicas && is_replicated(old) && is_replicated(&spec) {
        spec.mode = old.mode.clone();
    }

    let task = Arc::make_mut(&mut spec.task);
    task.force_update = old.task.force_update;
    task.lease = lease(&spec.labels);

    // Other clients may not normalize image names, and another spelling would restart the tasks.
    let (deployed, requested) =
        (Reference::parse(&old.task.container.image), Reference::parse(&task.container.image));
    if deployed.has_tag_of(&requested) && deployed.digest == requested.digest {
        task.container.image.clone_from(&old.task.container.image);
    }

    keep_start_interval(&old.task.container, &mut task.container);
    spec
}

/// Keeps the start interval that version 0.4 gave a built service, unless its containers change anyway.
fn keep_start_interval(old: &ContainerSpec, new: &mut ContainerSpec) {
    let Some(check) = old.healthcheck.as_ref().filter(|_| !old.uploaded_image.is_empty()) else { return };
    if check.start_interval.is_zero() || check.start_interval > FORMER_START_INTERVAL {
        return;
    }

    let healthcheck = Some(HealthConfig { start_interval: Duration::ZERO, ..check.clone() });
    if (ContainerSpec { healthcheck, ..old.clone() }).is_equivalent_to(new) {
        new.healthcheck.clone_from(&old.healthcheck);
    }
}

/// Returns whether deploying `wanted` creates the service or replaces its containers.
#[must_use]
pub fn replaces_tasks(state: &State, wanted: &ReleaseService) -> bool {
    let service = state.service_named(&wanted.spec.name);
    service.is_none_or(|service| !specifies(state, service, wanted, &service.spec.task))
}

/// Returns whether any deployment of `service` replaces tasks, because it continues a paused update.
pub(super) fn resumes_update(state: &State, service: &Service) -> bool {
    !service.spec.mode.is_job()
        && service.has_paused_update()
        && !Convergence::of(state, service).outdated.is_empty()
}

/// Returns whether deploying `wanted` gives `service` the containers of `task`.
pub(super) fn specifies(state: &State, service: &Service, wanted: &ReleaseService, task: &TaskSpec) -> bool {
    !needs_new_containers(task, &completed(state, Some(service), current_spec(state, wanted)).task)
}

/// Returns the spec that the service gets if `wanted` is deployed now.
pub(super) fn future_spec(state: &State, wanted: &ReleaseService) -> ServiceSpec {
    completed(state, state.service_named(&wanted.spec.name).map(Arc::as_ref), requested_spec(state, wanted))
}

/// Adds the image and the restrictions that admission gives a spec.
fn completed(state: &State, service: Option<&Service>, mut spec: ServiceSpec) -> ServiceSpec {
    if let Some(service) = service.filter(|_| spec.task.container.resolved_image.is_none()) {
        image::inherit(&service.spec, &mut spec);
    }
    tenancy::confine(state, service, &mut spec);
    spec
}

/// Returns whether the service's tasks run to completion as a part of the release.
pub(super) fn runs_once(wanted: &ReleaseService) -> bool {
    wanted.spec.mode.is_job() && !wanted.spec.is_scheduled()
}

/// Admits one request of a release, without looking up its image. The leader has no `tenant`.
pub(crate) fn admitted(
    state: &State,
    tenant: Option<&str>,
    request: ServiceRequest,
    now: Timestamp,
) -> Result<Admitted, AdmissionError> {
    admit(state, tenant, request, &Facts { now, is_fresh: true, image: ImageFact::Skipped })
}

/// The writes that deploy one service.
pub(super) struct Change {
    pub(super) kind: StepChange,
    pub(super) step: Step,
}

/// The services of a release, which need not be stored yet, and the state that they apply to.
pub(super) struct Definition<'a> {
    pub(super) state: &'a State,
    stack: &'a str,
    pub(super) services: Vec<&'a ReleaseService>,
    origin: Origin,
}

impl<'a> Definition<'a> {
    pub(super) fn new(state: &'a State, stack: &'a str, services: &'a [impl Borrow<ReleaseService>]) -> Self {
        Self { state, stack, services: services.iter().map(Borrow::borrow).collect(), origin: Origin::Deploy }
    }

    pub(super) fn of(state: &'a State, release: &'a Release) -> Self {
        Self { origin: release.origin, ..Self::new(state, &release.stack, &release.services) }
    }

    /// Returns the stack's services that the release does not have.
    pub(super) fn omitted(&self) -> Vec<&'a Service> {
        let all = self.state.regular_services().map(Arc::as_ref);
        all.filter(|service| stack_of(&service.spec.labels) == Some(self.stack))
            .filter(|service| self.services.iter().all(|wanted| wanted.spec.name != service.spec.name))
            .collect()
    }

    fn awaiting(&self, wanted: &ReleaseService) -> impl Iterator<Item = &'a ReleaseService> {
        self.services
            .iter()
            .copied()
            .filter(move |it| it.needs.get(&wanted.key) == Some(&Condition::Completed))
    }

    /// Returns whether another service waits for the completion of this one.
    pub(super) fn is_migration(&self, wanted: &ReleaseService) -> bool {
        runs_once(wanted) && self.awaiting(wanted).next().is_some()
    }

    /// A rollback leaves jobs alone, because restoring an earlier spec would run it. An image update
    /// is unattended, so it neither repeats other jobs nor reverts drift.
    pub(super) fn skips(&self, wanted: &ReleaseService) -> bool {
        match self.origin {
            Origin::Deploy => false,
            Origin::Rollback { .. } => runs_once(wanted),
            Origin::ImageUpdate { digest } => {
                let follows = applies_image_updates(&wanted.spec.labels) || self.is_migration(wanted);
                !follows || wanted.spec.task.container.resolved_image != Some(ResolvedImage::Registry(digest))
            }
        }
    }

    /// Returns whether a migration needs a new run.
    fn is_due(&self, wanted: &ReleaseService, service: &Service) -> bool {
        // A run can succeed although a restore or a user has canceled its step.
        let has_failed = match job_outcome(self.state, service) {
            JobOutcome::Succeeded => false,
            JobOutcome::Failed { .. } => true,
            JobOutcome::Unfinished => is_run_stopped(self.state, service),
        };

        has_failed
            || self.is_restored()
            || !service.spec.mode.is_job()
            || replaces_tasks(self.state, wanted)
            || self.awaiting(wanted).any(|other| replaces_tasks(self.state, other))
    }

    /// Returns whether the `pre_start` commands have to run, because the service gets new containers,
    /// was last deployed with other commands, or has had its data restored.
    pub(super) fn runs_pre_start(&self, wanted: &ReleaseService) -> bool {
        if self.origin.is_rollback() || self.skips(wanted) || wanted.pre_start.is_empty() {
            return false;
        }

        let name = &wanted.spec.name;
        let deployed = self.state.releases().of_stack(self.stack).rev().find_map(|release| {
            release.status.step(name, StepKind::Deploy).filter(|step| step.phase != StepPhase::RolledBack)?;
            release.service_named(name)
        });
        deployed.is_none_or(|it| it.pre_start != wanted.pre_start)
            || self.is_restored()
            || replaces_tasks(self.state, wanted)
    }

    /// Returns the writes that free the slots whose tasks have ended for good, so that they get new ones.
    /// As under Compose, that includes commands that are meant to end, but only in a deployment.
    fn restarts(&self, service: &Service, now: Timestamp) -> Vec<Write> {
        if service.spec.mode.is_job() || self.origin != Origin::Deploy && !service.spec.is_server() {
            return Vec::new();
        }

        let Convergence { finished, failed, .. } = Convergence::of(self.state, service);
        finished
            .into_iter()
            .chain(failed)
            .flat_map(|task| StopReason::of_ended(task).stop(self.state, task.id, now))
            .collect()
    }

    /// Returns whether a restore has returned the stack's data to a time before its migrations.
    fn is_restored(&self) -> bool {
        undone_migrations(self.state, self.stack).is_some()
    }

    pub(super) fn change(&self, wanted: &ReleaseService, now: Timestamp) -> Result<Change, AdmissionError> {
        let request = service_request(self.state, wanted);
        let Some(service) = self.state.service_named(&wanted.spec.name) else {
            return Ok(Change {
                kind: StepChange::Created,
                step: admitted(self.state, None, request, now)?.into(),
            });
        };

        let mut step = Step::from(admitted(self.state, None, request, now)?);
        if self.is_migration(wanted) {
            // Admission runs a job again after every update, as Swarm does.
            step.writes.retain(|write| matches!(write, Write::ServiceSpec(_, spec) if *spec != service.spec));
            step.writes.extend(self.is_due(wanted, service).then_some(Write::JobRerun(service.id)));
        }

        if !replaces_tasks(self.state, wanted) {
            step.writes.extend(self.restarts(service, now));
        }

        let is_updated = resumes_update(self.state, service)
            || step.writes.iter().any(|it| matches!(it, Write::ServiceSpec(..) | Write::JobRerun(_)));
        Ok(Change { kind: if is_updated { StepChange::Updated } else { StepChange::Unchanged }, step })
    }
}
