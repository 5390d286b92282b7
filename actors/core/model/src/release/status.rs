//! The progress and the result of a release.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::fields::{InfoSince, VariantSince};
use crate::objects::{Author, ServiceId, ServiceSpec, TaskId, Timestamp, UpdateFailure};

/// Time after a release's success in which repeated crashes of its tasks are attributed to it.
pub const PROBATION: Duration = Duration::from_mins(10);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleaseStatus {
    pub phase: ReleasePhase,
    /// The first failure. Once it is set, the leader starts no further steps and ends the release.
    pub failure: Option<ReleaseFailure>,
    /// Who has asked the leader to end the release.
    pub canceled_by: Option<Author>,
    /// When the release became active. Set only by `State::apply`, like `ended_at`.
    pub started_at: Option<Timestamp>,
    pub ended_at: Option<Timestamp>,
    /// The steps that have begun, in that order.
    pub steps: Vec<StepStatus>,
    /// The earlier state of the services that have a step, by name, until the release ends. Set only by
    /// `State::apply`, like the following fields.
    #[serde(with = "InfoSince::<5>")]
    pub replaced: BTreeMap<String, Arc<Replaced>>,
    /// The volumes that only the failed release has used. They keep their data.
    #[serde(with = "InfoSince::<5>")]
    pub unpinned_volumes: BTreeSet<String>,
    /// The services whose tasks have kept crashing within [`PROBATION`].
    #[serde(with = "InfoSince::<5>")]
    pub crashing_services: BTreeSet<String>,
    /// A volume that has since returned to data from before the stack's latest migration.
    #[serde(with = "InfoSince::<5>")]
    pub restored_volume: Option<String>,
}

/// A service as it was before a release changed it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replaced {
    pub id: ServiceId,
    pub spec: ServiceSpec,
    /// Whether the update to `spec` had failed, and was paused.
    pub was_paused: bool,
    /// The volumes that pinned it.
    pub volumes: BTreeSet<String>,
    /// The paths at which its containers had writable mounts, including those of their image.
    pub mount_targets: BTreeSet<String>,
}

impl ReleaseStatus {
    /// Returns whether the release has failed or was canceled. It may still be undoing its changes.
    #[must_use]
    pub const fn is_stopped(&self) -> bool {
        self.failure.is_some() || self.canceled_by.is_some()
    }

    /// Returns the name of the phase for clients. A failure with some of its changes undone has its own.
    #[must_use]
    pub fn phase_name(&self) -> &'static str {
        let is_undone = |step: &StepStatus| step.phase == StepPhase::RolledBack;

        match self.phase {
            ReleasePhase::Failed if self.steps.iter().any(is_undone) => "partly_rolled_back",
            phase => phase.as_str(),
        }
    }

    /// Returns a step of the service with this name, unless it is still pending.
    #[must_use]
    pub fn step(&self, service: &str, kind: StepKind) -> Option<&StepStatus> {
        self.steps.iter().find(|step| step.kind == kind && step.service == service)
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReleasePhase {
    /// Accepted, but not started yet.
    #[default]
    Waiting,
    Running,
    /// The rollout of a service waits for a user.
    AwaitingPromotion,
    RollingBack,
    Succeeded,
    /// Stopped by a failure, and not completely undone. Its steps show which services have stayed.
    Failed,
    /// Stopped by a failure. Every service that it had changed runs its earlier spec again.
    RolledBack,
    Canceled,
    /// Replaced by a newer release.
    Superseded,
}

impl ReleasePhase {
    /// Returns whether the release has started and not ended.
    #[must_use]
    pub const fn is_active(self) -> bool {
        matches!(self, Self::Running | Self::AwaitingPromotion | Self::RollingBack)
    }

    #[must_use]
    pub const fn is_finished(self) -> bool {
        !self.is_active() && !matches!(self, Self::Waiting)
    }

    /// Returns the name in the API and in metrics.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::Running => "running",
            Self::AwaitingPromotion => "awaiting_promotion",
            Self::RollingBack => "rolling_back",
            Self::Succeeded => "succeeded",
            Self::Failed => "failed",
            Self::RolledBack => "rolled_back",
            Self::Canceled => "canceled",
            Self::Superseded => "superseded",
        }
    }
}

/// The progress of one step, which `service` and `kind` identify.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepStatus {
    /// The service's name in the cluster.
    pub service: String,
    pub kind: StepKind,
    pub phase: StepPhase,
    pub change: StepChange,
    /// The task of a migration, or the task that failed.
    pub task: Option<TaskId>,
    /// Whether the last old task must keep running, because no new one has passed the traffic check.
    pub awaits_traffic: bool,
    /// The published ports on which the old tasks accepted connections when the step began.
    #[serde(with = "InfoSince::<5>")]
    pub served_ports: BTreeSet<u16>,
    /// What a user should know about a step that has succeeded.
    #[serde(with = "InfoSince::<5>")]
    pub warning: Option<String>,
    /// Why the service does not run as before, although its release has failed.
    #[serde(with = "InfoSince::<5>")]
    pub obstacle: Option<UndoObstacle>,
    /// Raft index of the command that began the step. Set only by `State::apply`, like the
    /// following fields.
    pub index: u64,
    pub started_at: Timestamp,
    /// When the step reached its phase, if that is a finished one.
    pub ended_at: Option<Timestamp>,
}

impl StepStatus {
    /// Creates a step that is not stored yet.
    #[must_use]
    pub fn new(service: &str, kind: StepKind, phase: StepPhase, change: StepChange) -> Self {
        Self {
            service: service.to_owned(),
            kind,
            phase,
            change,
            task: None,
            awaits_traffic: false,
            served_ports: BTreeSet::new(),
            warning: None,
            obstacle: None,
            index: 0,
            started_at: Timestamp::default(),
            ended_at: None,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum StepKind {
    /// Runs the `pre_start` command at this position, starting at 0.
    PreStart(u32),
    /// Creates or updates the service.
    Deploy,
    /// Removes a service that the release does not have.
    Remove,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum StepPhase {
    Running,
    AwaitingPromotion,
    Succeeded,
    Failed,
    Canceled,
    RollingBack,
    RolledBack,
    /// Not rolled back with its release. [`StepStatus::obstacle`] has the reason.
    Kept,
    Skipped,
}

impl StepPhase {
    #[must_use]
    pub const fn is_finished(self) -> bool {
        !matches!(self, Self::Running | Self::AwaitingPromotion | Self::RollingBack)
    }
}

/// Why a failed release has not returned a service to its earlier state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum UndoObstacle {
    /// A newer version of a third-party image has run on its data, which the older one may not read.
    NewerData,
    /// A client has changed its tasks since.
    Overwritten,
    /// The release is not rolled back, and the service's update has stopped with it.
    Paused,
    /// The cluster no longer admits its earlier spec, for this reason.
    Rejected(String),
    /// It has its earlier spec, but those tasks do not run, for this reason.
    NotRunning(String),
}

/// What a step has done to its service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum StepChange {
    Created,
    Updated,
    Unchanged,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleaseFailure {
    /// The name of the service that failed. Empty for [`FailureCause::Restored`].
    pub service: String,
    pub cause: FailureCause,
    /// The task whose output explains the failure.
    pub task: Option<TaskId>,
}

/// Why a release failed. A text explains the cause to the user.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailureCause {
    /// A `pre_start` command or an awaited job failed, or its result is unknown.
    Migration(String),
    /// The service's rolling update was paused or rolled back.
    Update(UpdateFailure),
    /// The tasks keep failing outside an update.
    Tasks(String),
    NoProgress(String),
    /// The new tasks refuse connections, or return more errors than the old ones.
    Traffic(String),
    /// The cluster has changed since the submission, and no longer admits the service.
    Rejected(String),
    /// A client changed the service during the release.
    Changed,
    /// A client removed the service during the release.
    Removed,
    /// The cluster was restored from a backup, which may lack steps that have run.
    Restored,
    /// A job that no service awaits failed.
    Job(String),
    /// A node could not fetch an image or project files, so no step has begun.
    Preparation(#[serde(with = "VariantSince::<5>")] String),
}

impl fmt::Display for ReleaseFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let service = &self.service;
        match &self.cause {
            FailureCause::Migration(why) => write!(f, "the migration of {service} failed: {why}"),
            FailureCause::Job(why) => write!(f, "the job {service} failed: {why}"),
            FailureCause::Update(failure) => write!(f, "the update of {service} failed {failure}"),
            FailureCause::Tasks(why) => write!(f, "the tasks of {service} keep failing: {why}"),
            FailureCause::NoProgress(why) => write!(f, "{service} is not making progress: {why}"),
            FailureCause::Traffic(why) => write!(f, "{service} does not serve its requests: {why}"),
            FailureCause::Rejected(why) => write!(f, "{service} was rejected: {why}"),
            FailureCause::Preparation(why) => {
                write!(f, "failed to prepare {service}, so no task was stopped: {why}")
            }
            FailureCause::Changed => write!(f, "{service} was changed during the release"),
            FailureCause::Removed => write!(f, "{service} was removed during the release"),
            FailureCause::Restored => {
                f.write_str("the cluster was restored from a backup during the release")
            }
        }
    }
}
