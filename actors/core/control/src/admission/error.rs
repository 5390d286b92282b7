//! The reasons why a request is not admitted.

use shoal_model::labels::LabelError;
use shoal_model::{ContentKind, ServiceId};
use shoal_state::store::ApplyError;

use super::request::ImageLookup;
use crate::orchestrator::PromoteError;

/// Error returned by [`admit`](super::admit). Messages that start with `rpc error` match Swarm's.
#[derive(Debug, thiserror::Error)]
pub enum AdmissionError {
    /// Not a rejection: the call must be repeated with the result of this lookup.
    #[error("the image has not been looked up")]
    NeedsImage(Box<ImageLookup>),
    /// The service's owner may not have this spec, or the client may not write it.
    #[error(transparent)]
    Denied(ApplyError),
    #[error("{0}")]
    Route(String),
    #[error("service {0} not found")]
    NotFound(ServiceId),
    #[error("rpc error: code = Unknown desc = update out of sequence")]
    OutOfSequence,
    #[error("rpc error: code = FailedPrecondition desc = service {0} does not have a previous spec")]
    NoPreviousSpec(ServiceId),
    #[error("rollback: invalid revision {revision}: expected one of the retained revisions {retained:?}")]
    NoRevision { revision: u32, retained: Vec<u32> },
    #[error(
        "rpc error: code = Unimplemented desc = renaming services is not supported: create a new service \
         with that name"
    )]
    Renamed,
    #[error(
        "rpc error: code = Unimplemented desc = service mode change is not allowed: create another service"
    )]
    ModeChanged,
    #[error("service {0} is a one-off job, which cannot be changed: remove it, and run the command again")]
    OneOff(String),
    /// Holds the existing constraint that a new one contradicts.
    #[error(
        "Spec.TaskTemplate.Placement.Constraints: the new constraint contradicts {0}: remove that one with \
         --constraint-rm '{0}'"
    )]
    Contradiction(String),
    #[error("{0}")]
    ScriptCheck(LabelError),
    #[error("the previous spec requires {kind} {name}, which was removed: update the service instead")]
    ContentRemoved { kind: ContentKind, name: String },
    /// Holds the name of the service.
    #[error(
        "service {0} has an update awaiting promotion, which a rolling update would deploy to all tasks: \
         first run `shoal service approve --all {0}` or `shoal service rollback {0}`"
    )]
    AwaitsPromotion(String),
    #[error("Spec.Labels.{label}: the stack stores this setting: change it with `shoal deploy {flag}`")]
    StoredSetting { label: &'static str, flag: String },
    #[error(transparent)]
    Promotion(#[from] PromoteError),
    #[error("Spec.Labels.{0}")]
    Label(LabelError),
}
