//! Decides whether a service may be created or changed, and which writes that takes.
//!
//! The API, its dry runs and the simulator's clients all call [`admit`]. It takes specs whose
//! fields are valid by themselves, and applies the rules that depend on the state or on the caller.
//!
//! A caller that can look up images starts with [`ImageFact::Pending`]. If the request needs a
//! lookup, `admit` returns [`AdmissionError::NeedsImage`], and the caller repeats the call with the
//! result. A lookup sends registry credentials, so it is requested only after authorization.

mod ambiguous_names;
mod error;
pub(crate) mod kept_settings;
mod request;
mod rules;
#[cfg(test)]
mod tests;
mod uploads;
mod warnings;

use std::sync::Arc;

pub use self::ambiguous_names::all_ambiguous_names;
pub use self::error::AdmissionError;
pub use self::request::{Base, Facts, ImageFact, ImageLookup, ServiceRequest, Target, Update};
use shoal_agent::image::{self, Refresh};
use shoal_model::labels::{SCALE, ServiceSettings, UPDATE_PROMOTE};
use shoal_model::{
    ObjectId, Promote, Reference, RollbackCause, Service, ServiceId, ServiceMode, ServiceSpec, UpdateState,
    UpdateStatus,
};
use shoal_state::plan::Step;
use shoal_state::rollback::{Scope, kept_secrets_warning, restored_spec};
use shoal_state::store::{Expect, State, Write};
use shoal_state::tenancy;

use crate::orchestrator::promote;

/// The change that carries out an admitted request.
#[derive(Debug, Clone, Default)]
pub struct Admitted {
    /// The preconditions under which the decision is still valid at commit time.
    pub expects: Vec<Expect>,
    pub writes: Vec<Write>,
    /// Messages for the client.
    pub warnings: Vec<String>,
}

impl From<Admitted> for Step {
    fn from(admitted: Admitted) -> Self {
        Self { expects: admitted.expects, writes: admitted.writes }
    }
}

impl Admitted {
    /// Returns `false` if there is nothing to commit. A request without writes must still be
    /// committed if it has preconditions, which confirm that the service is unchanged.
    #[must_use]
    pub fn needs_commit(&self) -> bool {
        !self.expects.is_empty() || !self.writes.is_empty()
    }
}

/// Checks `request` against `state`, and returns the change that carries it out. `tenant` is that
/// of the client, or `None` for an administrator. Quotas are checked when the change is applied.
///
/// # Errors
/// Returns the first rule that the request breaks, or [`AdmissionError::NeedsImage`].
pub fn admit(
    state: &State,
    tenant: Option<&str>,
    request: ServiceRequest,
    facts: &Facts,
) -> Result<Admitted, AdmissionError> {
    let admission = Admission { state, tenant, facts };
    match request {
        ServiceRequest::Create { id, spec } => admission.create(id, spec),
        ServiceRequest::OneOff { job } => admission.create_one_off(job),
        ServiceRequest::Update { target, update } => {
            let service = admission.find(target)?;
            let requested = update.spec.task.container.image.clone();
            let update = uploads::inherit(service, update);
            let warning = uploads::ignored_digest(&requested, &update.spec);

            kept_settings::check_update(state, &service.spec, &update.spec)?;
            let mut admitted = admission.update(service, update)?;
            admitted.warnings.extend(warning);
            Ok(admitted)
        }
        ServiceRequest::Release { target, spec } => admission.release(admission.find(target)?, spec),
        ServiceRequest::Rollback { target } => admission.roll_back(admission.find(target)?),
        ServiceRequest::Restore { target, revision } => admission.restore(admission.find(target)?, revision),
        ServiceRequest::Promote { target, update, how } => {
            let service = admission.find(target)?;
            admission.promote(service, &uploads::inherit(service, update), how)
        }
    }
}

struct Admission<'a> {
    state: &'a State,
    tenant: Option<&'a str>,
    facts: &'a Facts,
}

impl<'a> Admission<'a> {
    fn find(&self, Target { id, version }: Target) -> Result<&'a Service, AdmissionError> {
        let service = self.state.service(id).ok_or(AdmissionError::NotFound(id))?;
        if service.one_off.is_some() {
            return Err(AdmissionError::OneOff(service.spec.name.clone()));
        }
        if service.meta.spec_version == version { Ok(service) } else { Err(AdmissionError::OutOfSequence) }
    }

    fn create(&self, id: ServiceId, mut spec: ServiceSpec) -> Result<Admitted, AdmissionError> {
        let requested = Arc::clone(&spec.task);
        self.authorize(None, &mut spec)?;
        rules::check_routes(self.state, id, &spec)?;
        rules::check_static_addresses(self.state, id, &spec)?;
        rules::check_script_checks(self.state, None, &spec)?;
        let image_warning = self.record_image(None, &mut spec, Refresh::Always)?;
        let warnings = [
            warnings::first_run(&spec, self.facts.now),
            warnings::traefik(self.state, None, &spec),
            warnings::short_name(&requested, &spec),
            image_warning,
        ];
        let warnings = warnings::collect(self.state, id, &spec, warnings);
        let mut expects = contents_exist(&spec);
        expects.push(Expect::Absent(ObjectId::Service(id)));
        let writes = vec![Write::ServiceCreate(Box::new(Service::new(id, spec)))];
        Ok(Admitted { expects, writes, warnings })
    }

    fn create_one_off(&self, mut job: Box<Service>) -> Result<Admitted, AdmissionError> {
        self.authorize(None, &mut job.spec)?;
        rules::check_contents(self.state, &job.spec)?;

        Arc::make_mut(&mut job.spec.task).job_name = Some(job.spec.name.clone());

        let mut expects = contents_exist(&job.spec);
        expects.push(Expect::Absent(ObjectId::Service(job.id)));
        Ok(Admitted { expects, writes: vec![Write::ServiceCreate(job)], warnings: Vec::new() })
    }

    fn update(&self, service: &Service, update: Update) -> Result<Admitted, AdmissionError> {
        let (old, mut spec) = (&service.spec, completed(self.state, service, &update));
        let requested = Arc::clone(&spec.task);
        self.authorize(Some(service), &mut spec)?;
        rules::check_same_kind(old, &spec)?;
        rules::check_constraints(old, &spec)?;
        rules::check_routes(self.state, service.id, &spec)?;
        rules::check_static_addresses(self.state, service.id, &spec)?;
        rules::check_script_checks(self.state, Some(old), &spec)?;
        rules::check_contents(self.state, &spec)?;
        // A client that rolls back by sending the previous spec also gets that revision's image.
        let base = update.base.of(service).unwrap_or(old);
        let image_warning = self.record_image(Some(base), &mut spec, update.refresh)?;
        // A tag that has moved can be the first change of an adopted service.
        tenancy::confine(self.state, Some(service), &mut spec);
        rules::check_strategy(service, &spec)?;
        let warnings = [
            warnings::autoscale_range(&spec),
            warnings::traefik(self.state, Some(old), &spec),
            image_warning,
            warnings::short_name(&requested, &spec),
            warnings::confinement(old, &spec),
        ];
        let warnings = warnings::collect(self.state, service.id, &spec, warnings);
        let mut expects = preconditions(service, &spec);
        let is_rewritten = spec.task.notation.overrides != old.task.notation.overrides;
        if update.skips_unchanged && spec == *old && !is_rewritten && !spec.settings().reruns_on_update() {
            let writes: Vec<_> = clear_stale_status(service).into_iter().collect();
            if writes.is_empty() && self.facts.is_fresh {
                expects.clear();
            }
            return Ok(Admitted { expects, writes, warnings });
        }
        let mut writes = replace_spec(self.state, service, spec);
        // Clearing the previous update's status also resumes a paused update.
        writes.extend(service.update.is_some().then_some(Write::ServiceUpdate(service.id, None)));
        Ok(Admitted { expects, writes, warnings })
    }

    fn release(&self, service: &Service, spec: ServiceSpec) -> Result<Admitted, AdmissionError> {
        let resolved = spec.task.container.resolved_image;
        let image = resolved.map_or(ImageFact::Skipped, |image| ImageFact::Resolved(image.into()));
        let facts = Facts { image, ..self.facts.clone() };

        // Docker and earlier versions deploy the migration of a Compose file as an ordinary service.
        let mut current = service.clone();
        let becomes_job = matches!(
            (&service.spec.mode, &spec.mode),
            (ServiceMode::Replicated { .. }, ServiceMode::ReplicatedJob { .. })
                | (ServiceMode::Global, ServiceMode::GlobalJob)
        );
        if becomes_job {
            current.spec.mode = spec.mode.clone();
        }

        let update = Update { refresh: Refresh::Always, skips_unchanged: !becomes_job, ..spec.into() };
        Admission { facts: &facts, ..*self }.update(&current, update)
    }

    /// Restores the previous spec with the image that it has recorded.
    fn roll_back(&self, service: &Service) -> Result<Admitted, AdmissionError> {
        let previous = service.previous_spec.as_ref().ok_or(AdmissionError::NoPreviousSpec(service.id))?;
        let mut spec = restored_spec(self.state, Some(&service.spec), previous, Scope::Service);
        spec.endpoint.keep_assigned_ports(&service.spec.endpoint);
        kept_settings::keep_for_service(self.state, &service.spec, &mut spec);

        let requested = Arc::clone(&spec.task);
        self.authorize(Some(service), &mut spec)?;
        rules::check_same_kind(&service.spec, &spec)?;
        rules::check_contents(self.state, &spec)?;
        let warnings = [
            warnings::autoscale_range(&spec),
            warnings::short_name(&requested, &spec),
            kept_secrets_warning(&previous.task, &spec),
        ];
        let warnings = warnings::collect(self.state, service.id, &spec, warnings);
        let expects = preconditions(service, &spec);
        let mut writes = replace_spec(self.state, service, spec);
        // This status selects the service's rollback config and marks the update as a rollback.
        let status = UpdateStatus::new(UpdateState::RollbackStarted(RollbackCause::User), self.facts.now);
        writes.push(Write::ServiceUpdate(service.id, Some(status)));
        Ok(Admitted { expects, writes, warnings })
    }

    /// Updates the tasks to those of an earlier revision, with the image that it has recorded.
    fn restore(&self, service: &Service, revision: u32) -> Result<Admitted, AdmissionError> {
        let revisions = || self.state.revisions(service.id);
        let Some((_, task)) = revisions().find(|(number, _)| *number == revision) else {
            return Err(AdmissionError::NoRevision {
                revision,
                retained: revisions().map(|it| it.0).collect(),
            });
        };
        let target = ServiceSpec { task: Arc::clone(task), ..service.spec.clone() };
        let mut spec = restored_spec(self.state, Some(&service.spec), &target, Scope::Service);
        // The current labels may not suit these tasks.
        ServiceSettings::parse(&spec).map_err(AdmissionError::Label)?;
        self.authorize(Some(service), &mut spec)?;
        rules::check_routes(self.state, service.id, &spec)?;
        rules::check_static_addresses(self.state, service.id, &spec)?;
        rules::check_script_checks(self.state, Some(&service.spec), &spec)?;
        rules::check_contents(self.state, &spec)?;
        rules::check_strategy(service, &spec)?;
        let warnings = [warnings::short_name(task, &spec), kept_secrets_warning(task, &spec)];
        let warnings = warnings::collect(self.state, service.id, &spec, warnings);
        let (expects, mut writes) = (preconditions(service, &spec), replace_spec(self.state, service, spec));
        writes.extend(service.update.is_some().then_some(Write::ServiceUpdate(service.id, None)));
        Ok(Admitted { expects, writes, warnings })
    }

    fn promote(&self, service: &Service, update: &Update, how: Promote) -> Result<Admitted, AdmissionError> {
        let mut spec = completed(self.state, service, update);
        self.authorize(Some(service), &mut spec)?;
        let writes = promote(self.state, service, how)?;

        let mut current = service.spec.clone();
        tenancy::confine(self.state, Some(service), &mut current);
        if spec != current {
            return Err(AdmissionError::Label(UPDATE_PROMOTE.error(
                "promoting a rollout cannot be combined with other changes: make them in a separate update",
            )));
        }

        Ok(Admitted { expects: vec![is_unchanged(service)], writes, warnings: Vec::new() })
    }

    /// Confines `spec`, and requires that the client may write the result. Applying it checks this
    /// again, but an image lookup comes first.
    fn authorize(&self, old: Option<&Service>, spec: &mut ServiceSpec) -> Result<(), AdmissionError> {
        tenancy::confine(self.state, old, spec);
        tenancy::check_service(self.state, self.tenant, old, spec).map_err(AdmissionError::Denied)?;
        uploads::check_image_id(self.state, self.tenant, spec)
    }

    /// Records the resolved image in `spec`, if this revision needs it. Returns a warning if the
    /// image may not be the intended one.
    fn record_image(
        &self,
        base: Option<&ServiceSpec>,
        spec: &mut ServiceSpec,
        refresh: Refresh,
    ) -> Result<Option<String>, AdmissionError> {
        if !image::needs_resolution(base, spec, refresh) {
            return Ok(None);
        }
        match &self.facts.image {
            ImageFact::Pending => {
                let lookup = ImageLookup { base: base.cloned(), spec: spec.clone() };
                Err(AdmissionError::NeedsImage(Box::new(lookup)))
            }
            ImageFact::Skipped => Ok(None),
            ImageFact::Resolved(resolution) => {
                image::record(spec, resolution.image);
                Ok(resolution.warning.clone())
            }
        }
    }
}

/// Returns the spec of an update with the values that clients omit: the registry credentials, the
/// resolved image, the assigned ports, and possibly the name and the replica count.
fn completed(state: &State, service: &Service, update: &Update) -> ServiceSpec {
    let is_owned = state.tenants().owner(ObjectId::Service(service.id)).is_some();
    let old = &service.spec;
    let base = update.base.of(service);

    let mut spec = update.spec.clone();
    image::inherit(base.unwrap_or(old), &mut spec);

    if spec.task.container.registry_auth.is_none()
        && let Some(base) = base.map(|base| &base.task.container)
        && let Some(auth) = base.registry_auth.clone()
        // The engine would send them to the new registry, which a tenant can choose.
        && (!is_owned || have_same_registry(&base.image, &spec.task.container.image))
    {
        Arc::make_mut(&mut spec.task).container.registry_auth = Some(auth);
    }

    if spec.name.is_empty() {
        spec.name.clone_from(&old.name);
    }

    // Redeploying a stack file without a replica count must not reset an autoscaled service.
    let are_replicated =
        [&spec.mode, &old.mode].iter().all(|it| matches!(it, ServiceMode::Replicated { .. }));
    if !update.specifies_replicas && are_replicated && spec.labels.contains_key(SCALE.key) {
        spec.mode = old.mode.clone();
    }

    spec.endpoint.keep_assigned_ports(&old.endpoint);
    spec
}

pub(crate) fn have_same_registry(image: &str, other: &str) -> bool {
    Reference::parse(image).registry() == Reference::parse(other).registry()
}

fn replace_spec(state: &State, service: &Service, spec: ServiceSpec) -> Vec<Write> {
    let reruns = spec.settings().reruns_on_update() && !state.is_rotation_of_migration(&service.spec, &spec);
    let rerun = reruns.then_some(Write::JobRerun(service.id));
    [Write::ServiceSpec(service.id, spec)].into_iter().chain(rerun).collect()
}

/// Returns the write that resumes a paused update, or clears a rollback's status, which clients
/// would report as their own failure.
fn clear_stale_status(service: &Service) -> Option<Write> {
    let state = &service.update.as_ref()?.state;
    (state.is_rollback() || matches!(state, UpdateState::Paused(_)))
        .then_some(Write::ServiceUpdate(service.id, None))
}

fn preconditions(service: &Service, spec: &ServiceSpec) -> Vec<Expect> {
    let mut expects = contents_exist(spec);
    expects.push(is_unchanged(service));
    expects
}

fn is_unchanged(service: &Service) -> Expect {
    Expect::SpecVersion(ObjectId::Service(service.id), service.meta.spec_version)
}

fn contents_exist(spec: &ServiceSpec) -> Vec<Expect> {
    let grants = &spec.task.container.grants;
    grants.iter().map(|grant| Expect::Exists(ObjectId::Content(grant.content))).collect()
}
