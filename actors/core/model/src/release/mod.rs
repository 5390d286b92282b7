//! Releases, each of which deploys all services of a stack as one unit.
//!
//! The definition of a [`Release`] is complete and never changes. The leader carries it out, and
//! records its progress in the [`ReleaseStatus`].

mod input;
mod project;
mod status;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub use self::input::{Code, Input, InputFiles};
pub use self::project::{PathKind, ProjectSettings};
pub use self::status::{
    FailureCause, PROBATION, ReleaseFailure, ReleasePhase, ReleaseStatus, Replaced, StepChange, StepKind,
    StepPhase, StepStatus, UndoObstacle,
};
use crate::fields::{InfoSince, ManagersSince};
use crate::objects::{Author, ConflictChoice, Digest, Meta, ReleaseId, ServiceId, ServiceSpec};
use crate::one_off::Overrides;

/// Maximum number of releases that a stack retains.
pub const RELEASES_MAX: usize = 10;

/// One deployment of a stack.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Release {
    pub meta: Meta,
    pub id: ReleaseId,
    pub stack: String,
    /// The position among the stack's releases, starting at 1. Set only by `State::apply`.
    pub number: u32,
    /// A random number from the client, by which a retried submission is recognized.
    pub request_id: Option<u64>,
    pub author: Author,
    pub origin: Origin,
    /// The commit of the repository from which the release was made.
    pub commit: Option<String>,
    #[serde(with = "InfoSince::<5>")]
    pub code: Option<Arc<Code>>,
    /// Set for a Compose project, except for previews.
    #[serde(with = "ManagersSince::<5>")]
    pub input: Option<Arc<Input>>,
    /// The text of the stack file.
    pub source: Option<Arc<str>>,
    /// Set if the stack is a Compose project. The stack stores these settings when it accepts the release.
    pub project: Option<Arc<ProjectSettings>>,
    /// Never empty. The releases of a stack share the services that they have in common.
    pub services: Vec<Arc<ReleaseService>>,
    /// Whether the stack's other services are removed.
    pub prune: bool,
    /// Without a choice, a file that both the project and an application have changed fails the release.
    #[serde(with = "ManagersSince::<5>")]
    pub on_conflict: Option<ConflictChoice>,
    #[serde(with = "InfoSince::<5>")]
    pub accepted: Accepted,
    pub status: ReleaseStatus,
}

/// The changes that a user has confirmed as intended, and that would otherwise stop a release.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Accepted {
    /// The volumes and host directories whose data services may leave behind.
    pub left_data: BTreeSet<String>,
    /// Whether the new tasks may reject the requests that the old ones have answered.
    pub client_errors: bool,
}

/// The command that submitted a release.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Origin {
    Deploy,
    /// Restores the release with the number `to`, and runs no migrations.
    Rollback {
        to: u32,
    },
    /// Deploys only the services that follow a tag to this digest, and their migrations.
    ImageUpdate {
        digest: Digest,
    },
}

impl Origin {
    #[must_use]
    pub const fn is_rollback(self) -> bool {
        matches!(self, Self::Rollback { .. })
    }
}

/// A service of a release. It is matched with a service in the cluster by the name in its spec.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleaseService {
    /// The key in the stack file, such as `web`.
    pub key: String,
    /// The ID that the service had at submission, or gets if the release creates it.
    pub id: ServiceId,
    /// The spec, with its resolved image and the versions of its secrets and configs.
    pub spec: ServiceSpec,
    /// `false` if the replica count in `spec` is only the default for a new service.
    pub specifies_replicas: bool,
    /// The services that this one waits for, by key.
    pub needs: BTreeMap<String, Condition>,
    /// Commands that run once, in order, before the service gets new containers.
    pub pre_start: Vec<Overrides>,
    /// Whether the exits of its tasks fail the service's first deployment only at its deadline.
    #[serde(with = "InfoSince::<5>")]
    pub tolerates_exits: bool,
    /// Whether its image is built from the project, even if it comes from a registry.
    #[serde(with = "InfoSince::<5>")]
    pub is_built: bool,
}

/// The state that a dependency must reach, as in Compose's `depends_on`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Condition {
    Started,
    Healthy,
    Completed,
}

impl Release {
    /// Creates a deployment that is not stored yet.
    #[must_use]
    pub fn new(id: ReleaseId, stack: &str, author: Author, services: Vec<ReleaseService>) -> Self {
        Self {
            meta: Meta::default(),
            id,
            stack: stack.to_owned(),
            number: 0,
            request_id: None,
            author,
            origin: Origin::Deploy,
            commit: None,
            code: None,
            input: None,
            source: None,
            project: None,
            services: services.into_iter().map(Arc::new).collect(),
            prune: false,
            on_conflict: None,
            accepted: Accepted::default(),
            status: ReleaseStatus::default(),
        }
    }

    /// Returns the service with this key in the stack file.
    #[must_use]
    pub fn service(&self, key: &str) -> Option<&ReleaseService> {
        self.services.iter().map(Arc::as_ref).find(|service| service.key == key)
    }

    /// Returns the service with this name in the cluster.
    #[must_use]
    pub fn service_named(&self, name: &str) -> Option<&ReleaseService> {
        self.services.iter().map(Arc::as_ref).find(|service| service.spec.name == name)
    }
}

impl ReleaseService {
    /// Creates a service without dependencies or `pre_start` commands.
    #[must_use]
    pub fn new(key: &str, id: ServiceId, spec: ServiceSpec) -> Self {
        Self {
            key: key.to_owned(),
            id,
            spec,
            specifies_replicas: true,
            needs: BTreeMap::new(),
            pre_start: Vec::new(),
            tolerates_exits: false,
            is_built: false,
        }
    }

    /// Returns whether the service has `pre_start` commands, or awaits a job.
    #[must_use]
    pub fn has_migrations(&self) -> bool {
        !self.pre_start.is_empty() || self.needs.values().any(|it| *it == Condition::Completed)
    }
}

impl Condition {
    pub const ALL: [Self; 3] = [Self::Started, Self::Healthy, Self::Completed];

    /// Returns the name in a stack file.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Started => "service_started",
            Self::Healthy => "service_healthy",
            Self::Completed => "service_completed_successfully",
        }
    }
}
