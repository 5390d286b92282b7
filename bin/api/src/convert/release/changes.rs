//! Compares a release with the previous one, and with the deployed services.

use std::sync::Arc;

use shoal_api_types::v1::{FieldChange, ObjectChange};
use shoal_control::releases::{merged, omitted_services};
use shoal_model::labels::{SCALE, stack_of};
use shoal_model::release::{Origin, Release, ReleasePhase, ReleaseService, StepChange, StepKind, StepPhase};
use shoal_model::{AuditRecord, Service, ServiceSpec};
use shoal_state::rollback::with_manual_rotations;
use shoal_state::store::State;
use shoal_state::tenancy;

use super::steps::{has_deployed, key_of};
use crate::convert::changes::{Audience, HIDDEN, Settings};

/// Compares a release with the previous one. If that is not retained, the steps show which
/// services have changed, but not how.
pub(super) fn since_previous(state: &State, release: &Release, audience: Audience) -> Vec<ObjectChange> {
    let change = |new: &Arc<ReleaseService>| {
        let name = &new.spec.name;
        let old = previous(state, release, name).and_then(|it| it.service_named(name));
        let fields = old.map(|old| definition_fields(state, old, new, audience)).unwrap_or_default();

        let action = match release.status.step(name, StepKind::Deploy).map(|step| step.change) {
            Some(StepChange::Unchanged) if release.origin != Origin::Deploy => return None,
            Some(StepChange::Created) => "create",
            None if old.is_none() && state.service_named(name).is_none() => "create",
            Some(StepChange::Updated) if old.is_none() || !new.spec.mode.is_job() => "change",
            _ if fields.is_empty() => return None,
            _ => "change",
        };
        Some(object(&new.key, action, fields))
    };

    let removals = release.status.steps.iter().filter(|step| step.kind == StepKind::Remove);
    let removals = removals.map(|step| object(key_of(release, &step.service), "remove", Vec::new()));
    release.services.iter().filter_map(change).chain(removals).collect()
}

/// Returns the last successful release before this one. A rollback also undoes what a failed release
/// has left of the service `name`.
fn previous<'a>(state: &'a State, release: &Release, name: &str) -> Option<&'a Arc<Release>> {
    let mut earlier = state.releases().of_stack(&release.stack).filter(|it| it.number < release.number);
    earlier.rfind(|it| match release.origin {
        Origin::Deploy | Origin::ImageUpdate { .. } => it.status.phase == ReleasePhase::Succeeded,
        Origin::Rollback { .. } => has_deployed(it, name),
    })
}

/// Returns whether a service is a job of another release. Rolling it back would have run it again.
fn is_kept_job(state: &State, release: &Release, wanted: &ReleaseService) -> bool {
    let name = &wanted.spec.name;
    let mut later = state.releases().of_stack(&release.stack).filter(|it| it.number > release.number);

    let step = release.status.step(name, StepKind::Deploy);
    let is_skipped = step.is_some_and(|step| step.phase == StepPhase::Skipped);
    wanted.spec.mode.is_job() && (is_skipped || later.any(|it| has_deployed(it, name)))
}

/// Returns what has happened to the stack's services since `release`. Autoscaling and the rotation
/// of secrets are not drift.
pub(super) fn drift(state: &State, release: &Release, audience: Audience) -> Vec<ObjectChange> {
    let change = |wanted: &Arc<ReleaseService>| {
        if is_kept_job(state, release, wanted) {
            return None;
        }
        let Some(service) = state.service_named(&wanted.spec.name) else {
            return Some(object(&wanted.key, "remove", Vec::new()));
        };

        let written = as_written(state, service, wanted);
        let mut expected = with_manual_rotations(state, Some(&service.spec), &written);
        if SCALE.is_set(&expected.labels) {
            expected.mode = service.spec.mode.clone();
        }
        changed(&wanted.key, spec_fields(state, &expected, &service.spec, audience))
    };

    let added = omitted_services(state, release)
        .map(|it| object(key_of(release, &it.spec.name), "create", Vec::new()));
    release.services.iter().filter_map(change).chain(added).collect()
}

/// Returns how `release` would change the existing services if it started now.
pub(crate) fn pending_changes(state: &State, release: &Release, audience: Audience) -> Vec<ObjectChange> {
    let change = |wanted: &Arc<ReleaseService>| {
        let service = state.service_named(&wanted.spec.name)?;
        changed(&wanted.key, spec_fields(state, &service.spec, &as_written(state, service, wanted), audience))
    };
    release.services.iter().filter_map(change).collect()
}

/// If a release has made the revision in `record`, returns its number and the changes to the tasks.
/// The release and both revisions must still be retained.
pub(crate) fn revision_changes(
    state: &State,
    name: &str,
    record: &AuditRecord,
) -> Option<(u32, Vec<FieldChange>)> {
    let revision = record.revision?;
    let service = state.service_named(name)?;
    let release = state.releases().of_stack(stack_of(&service.spec.labels)?).find(|release| {
        release.status.step(name, StepKind::Deploy).is_some_and(|step| step.index == record.version)
    })?;

    let spec = |wanted: u32| {
        let (_, task) = state.revisions(service.id).find(|(number, _)| *number == wanted)?;
        Some(ServiceSpec { task: Arc::clone(task), ..service.spec.clone() })
    };
    let fields = spec_fields(state, &spec(revision.checked_sub(1)?)?, &spec(revision)?, Audience::Everyone);
    (!fields.is_empty()).then_some((release.number, fields))
}

/// Returns the spec that deploying `wanted` gives to `service`.
fn as_written(state: &State, service: &Service, wanted: &ReleaseService) -> ServiceSpec {
    let mut spec = merged(service, wanted);
    spec.endpoint.keep_assigned_ports(&service.spec.endpoint);
    tenancy::confine(state, Some(service), &mut spec);
    spec
}

fn definition_fields(
    state: &State,
    old: &ReleaseService,
    new: &ReleaseService,
    audience: Audience,
) -> Vec<FieldChange> {
    let mut fields = spec_fields(state, &old.spec, &new.spec, audience);
    fields.retain(|change| new.specifies_replicas || change.field != "deploy.replicas");

    if old.needs != new.needs {
        let keys = |it: &ReleaseService| it.needs.keys().cloned().collect::<Vec<_>>().join(" ");
        fields.push(FieldChange { field: "depends_on".to_owned(), from: keys(old), to: keys(new) });
    }
    if old.pre_start != new.pre_start {
        let shown = |it: &ReleaseService| if it.pre_start.is_empty() { "" } else { HIDDEN }.to_owned();
        fields.push(FieldChange { field: "pre_start".to_owned(), from: shown(old), to: shown(new) });
    }
    fields
}

fn spec_fields(state: &State, old: &ServiceSpec, new: &ServiceSpec, audience: Audience) -> Vec<FieldChange> {
    if old == new {
        return Vec::new();
    }
    Settings::of_service(old, state).changes(&Settings::of_service(new, state), audience)
}

fn changed(key: &str, fields: Vec<FieldChange>) -> Option<ObjectChange> {
    (!fields.is_empty()).then(|| object(key, "change", fields))
}

fn object(key: &str, action: &str, fields: Vec<FieldChange>) -> ObjectChange {
    ObjectChange {
        kind: "service".to_owned(),
        name: key.to_owned(),
        action: action.to_owned(),
        fields,
        allocations: Vec::new(),
    }
}
