//! Refuses a release whose new tasks would have nowhere to run.

use rand::Rng;
use shoal_model::labels::PROGRESS_DEADLINE;
use shoal_model::release::{FailureCause, Release, StepChange, StepPhase, StepStatus};
use shoal_model::{Timestamp, UpdateFailure};
use shoal_state::releases::ReleaseWrite;
use shoal_state::store::State;

use super::error::{Reason, Rejection};
use crate::dry_run::settled;
use crate::releases::{changes_services, obstacle, service_of};

/// Carries out `release` on a copy of the state in which every container starts, and returns the services
/// at which it stops.
pub(super) fn check(state: &State, release: &Release, now: Timestamp, rng: &mut dyn Rng) -> Vec<Rejection> {
    // The result of an earlier release is unknown, and can be what blocks the copy.
    let is_busy = state.releases().of_stack(&release.stack).any(|it| !it.status.phase.is_finished());
    if is_busy || !changes_services(state, release) {
        return Vec::new();
    }

    let Some(end) = settled(state, vec![ReleaseWrite::Submit(release.clone()).into()], now, rng) else {
        return Vec::new();
    };
    let Some(result) = end.releases().get(release.id) else { return Vec::new() };

    let cause = |step: &StepStatus| match (step.phase, &result.status.failure) {
        (_, Some(failure)) if failure.service == step.service => Some(match &failure.cause {
            FailureCause::Update(UpdateFailure::NoNode { why, .. }) => why.clone(),
            _ => failure.to_string(),
        }),
        (StepPhase::Running, None) => obstacle(&end, service_of(&end, result, step)?),
        _ => None,
    };
    let rejection = |step: &StepStatus| {
        // A service with its own deadline may be waiting for a node on purpose.
        let wanted =
            release.service_named(&step.service).filter(|it| !PROGRESS_DEADLINE.is_set(&it.spec.labels))?;
        let remedy = if release.origin.is_rollback() && release.services.len() > 1 {
            "`shoal service rollback` returns each of the other services on its own".to_owned()
        } else if release.origin.is_rollback() {
            "Change the nodes, or deploy the stack".to_owned()
        } else {
            format!(
                "Change the service or the nodes, or set its label {PROGRESS_DEADLINE} to wait for a node"
            )
        };
        let cause = format!("{}. {remedy}", cause(step)?);
        Some(Rejection { key: wanted.key.clone(), step: None, reason: Box::new(Reason::Forecast(cause)) })
    };

    // A service that is already down must not keep the others from being repaired.
    let changed = result.status.steps.iter().filter(|step| step.change != StepChange::Unchanged);
    changed.filter_map(rejection).collect()
}
