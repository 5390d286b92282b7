//! The reasons why a release or a rollback is not admitted.

use shoal_model::labels::STACK_LABEL;
use shoal_state::storage::VolumeConflict;
use shoal_state::store::ApplyError;

use crate::admission::AdmissionError;
use crate::releases::DataChange;

#[derive(Debug, thiserror::Error)]
pub enum ReleaseError {
    #[error("invalid release: expected at least one service. To remove a stack, run `shoal stack rm`")]
    NoServices,
    #[error("{} of the release's services were rejected", .0.len())]
    Services(Vec<Rejection>),
    #[error(transparent)]
    Apply(#[from] ApplyError),
}

impl ReleaseError {
    pub(super) fn unless_empty(rejections: Vec<Rejection>) -> Result<(), Self> {
        if rejections.is_empty() { Ok(()) } else { Err(Self::Services(rejections)) }
    }

    pub(super) fn cycle(keys: Vec<String>) -> Self {
        let key = keys.first().cloned().unwrap_or_default();
        Self::Services(vec![Rejection { key, step: None, reason: Box::new(Reason::Cycle(keys)) }])
    }
}

/// A rejected service of a release.
#[derive(Debug)]
pub struct Rejection {
    pub key: String,
    /// The position of the rejected `pre_start` command, if the service itself is valid.
    pub step: Option<usize>,
    pub reason: Box<Reason>,
}

#[derive(Debug, thiserror::Error)]
pub enum Reason {
    #[error("Key: another service of the release has the same key or name")]
    Duplicate,
    /// Holds the stack's name.
    #[error("Spec.Labels.{label}: expected {0}", label = STACK_LABEL)]
    OtherStack(String),
    #[error("Spec.Name: service {0} already exists outside this stack: remove it, or use another name")]
    NameTaken(String),
    #[error(
        "Spec.TaskTemplate.ContainerSpec.Mounts: {writer} is not in this release, but still writes to {data}: \
         first run `shoal service rm {writer}`, which keeps that data"
    )]
    DataInUse { writer: String, data: String },
    #[error("Spec.TaskTemplate.ContainerSpec.Mounts: {0}")]
    Volume(VolumeConflict),
    #[error("Spec.TaskTemplate.ContainerSpec.Mounts: {0}")]
    OtherData(DataChange),
    #[error("the release would fail: {0}")]
    Forecast(String),
    #[error("Spec.Mode: expected a job, because another service waits for this one to complete")]
    NotAJob,
    #[error("DependsOn: invalid dependency {0:?}: expected a service of the release")]
    UnknownDependency(String),
    #[error(
        "DependsOn: services {} wait for each other, through dependencies or through ports and routes that \
         move between them: remove a dependency, or make the move in two releases",
        .0.join(", ")
    )]
    Cycle(Vec<String>),
    #[error(transparent)]
    Admission(#[from] AdmissionError),
    #[error(transparent)]
    Apply(#[from] ApplyError),
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum RollbackError {
    #[error("stack {0} has no earlier successful release that would change its services")]
    NoEarlierRelease(String),
    #[error("invalid release {number}: expected one of the retained successful releases {successful:?}")]
    InvalidTarget { number: u32, successful: Vec<u32> },
    #[error(
        "release {number} has other values of {}: run `shoal stack rollback {stack} --to {number}` with \
         `--variables keep` for the current values, or `--variables replace` for the earlier ones",
        names.join(", ")
    )]
    Variables { stack: String, number: u32, names: Vec<String> },
}

/// A release whose files were read with other rules than the stack's. Holds the stack's name.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum DialectError {
    #[error(
        "stack {0} is a Compose project: run `shoal deploy` in its directory. To replace it with a stack \
         file, run `shoal stack deploy --change-dialect`"
    )]
    IsProject(String),
    #[error(
        "stack {0} was deployed from a stack file, whose variables, defaults and relative paths have another \
         meaning: use `shoal stack deploy`, or review the changes with `shoal deploy --change-dialect --dry-run`"
    )]
    IsStack(String),
}
