//! Replaces the latest release of a Compose project if the stack's new owner may not have it.

use std::sync::Arc;

use shoal_model::labels::{ROUTE, stack_of};
use shoal_model::release::{
    Release, ReleasePhase, ReleaseService, ReleaseStatus, StepChange, StepKind, StepPhase, StepStatus,
};

use crate::store::State;

/// Returns the release that describes the deployed services of a project, so that the stack keeps
/// its dialect and its numbering. It has no files, earlier specs or `pre_start` commands.
pub(crate) fn handed_over(state: &State, stack: &str) -> Option<Release> {
    let latest = state.releases.latest(stack)?;
    let mut project = latest.project.clone()?;
    let services = Some(deployed_services(state, latest)).filter(|it| !it.is_empty())?;

    // Only a route that is in a spec has been checked against the tenant's grants.
    if state.tenants.of_stack(stack).is_some() {
        Arc::make_mut(&mut project).routes.retain(|key, route| {
            services.iter().any(|it| it.key == *key && it.spec.labels.get(ROUTE.key) == Some(&*route))
        });
    }

    Some(Release {
        meta: latest.meta,
        number: latest.number,
        project: Some(project),
        status: status(latest, &services),
        ..Release::new(latest.id, stack, latest.author.clone(), services)
    })
}

fn deployed_services(state: &State, release: &Release) -> Vec<ReleaseService> {
    let deployed = |key: &str| {
        let service = state.service_named(&release.service(key)?.spec.name)?;
        (stack_of(&service.spec.labels) == Some(release.stack.as_str())).then_some(service)
    };

    let mut services = Vec::new();
    for old in &release.services {
        let Some(service) = deployed(&old.key) else { continue };
        let mut needs = old.needs.clone();
        needs.retain(|key, _| deployed(key).is_some());

        services.push(ReleaseService {
            specifies_replicas: old.specifies_replicas,
            needs,
            ..ReleaseService::new(&old.key, service.id, service.spec.clone())
        });
    }
    services
}

/// The result is a target for rollbacks only if `latest` was one.
fn status(latest: &Release, services: &[ReleaseService]) -> ReleaseStatus {
    let ended_at = Some(latest.meta.updated_at);
    if latest.status.phase != ReleasePhase::Succeeded {
        return ReleaseStatus { phase: ReleasePhase::Canceled, ended_at, ..ReleaseStatus::default() };
    }

    let step = |service: &ReleaseService| StepStatus {
        started_at: latest.meta.updated_at,
        ended_at,
        ..StepStatus::new(&service.spec.name, StepKind::Deploy, StepPhase::Succeeded, StepChange::Unchanged)
    };
    ReleaseStatus { steps: services.iter().map(step).collect(), ..latest.status.clone() }
}
