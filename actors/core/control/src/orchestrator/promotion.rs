//! Manual promotion of canary and blue-green rollouts.

use shoal_model::{Promote, Rollout, RolloutStage, Service, UpdateState, UpdateStatus};
use shoal_state::store::{State, Write};

/// Error returned when a rollout cannot be promoted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PromoteError {
    #[error("service {0} has no update awaiting promotion")]
    NothingToPromote(String),
    #[error("the update of service {service} is not ready for promotion yet: {status}")]
    NotReady {
        service: String,
        /// The update's current status.
        status: String,
    },
}

/// Returns the writes that promote a service's rollout. They are valid only for its current spec
/// version.
///
/// # Errors
/// Returns an error if the rollout is not waiting for promotion.
pub fn promote(state: &State, service: &Service, promote: Promote) -> Result<Vec<Write>, PromoteError> {
    let name = || service.spec.name.clone();
    let rollout = state.rollout(service.id).filter(|rollout| rollout.keeps_old());
    let (Some(rollout), Some(status)) = (rollout, &service.update) else {
        return Err(PromoteError::NothingToPromote(name()));
    };
    if !status.state.awaits_promotion() {
        return Err(PromoteError::NotReady { service: name(), status: status.to_string() });
    }
    let stage = match (rollout.stage, promote) {
        (RolloutStage::Canary { promoted }, Promote::Next) => {
            RolloutStage::Canary { promoted: promoted.saturating_add(1) }
        }
        (RolloutStage::Canary { .. }, Promote::All) => RolloutStage::Promoted,
        _ => RolloutStage::BlueLive { promoted: true },
    };
    Ok(vec![
        Write::Rollout(service.id, Some(Rollout { stage, ..rollout.clone() })),
        // Update the status in the same step, so that later reads no longer show it as waiting.
        Write::ServiceUpdate(service.id, Some(UpdateStatus::new(UpdateState::Updating, status.started_at))),
    ])
}
