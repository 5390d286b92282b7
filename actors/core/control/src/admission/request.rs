//! The inputs of [`admit`](super::admit).

use shoal_agent::image::{Refresh, Resolution};
use shoal_model::{ObjectId, Promote, Service, ServiceId, ServiceSpec, Timestamp};
use shoal_state::store::State;
use shoal_state::tenancy::{Tenant, service_owner};

/// A client's request to create or change a service.
#[derive(Debug, Clone)]
pub enum ServiceRequest {
    /// Creates a service. `spec` must have a name.
    Create { id: ServiceId, spec: ServiceSpec },
    /// Creates a job from [`shoal_model::one_off::derive`], with the image that it has recorded.
    OneOff { job: Box<Service> },
    /// Replaces the spec.
    Update { target: Target, update: Update },
    /// Replaces the spec with that of a release, whose image is already resolved. An identical spec
    /// leaves the service alone, and a replicated service can become a job.
    Release { target: Target, spec: ServiceSpec },
    /// Restores the previous spec. A service of a Compose project keeps its backups and host names.
    Rollback { target: Target },
    /// Deploys the task spec of a retained revision as a new one.
    Restore { target: Target, revision: u32 },
    /// Continues a rollout that awaits promotion. Docker's API can only express this as an update,
    /// which must not change the spec.
    Promote { target: Target, update: Update, how: Promote },
}

impl ServiceRequest {
    /// Returns the tenant that owns the service, or would own the new one.
    #[must_use]
    pub fn owner<'a>(&self, state: &'a State) -> Option<&'a Tenant> {
        match self {
            Self::Create { spec, .. } => service_owner(state, None, spec),
            Self::OneOff { job } => service_owner(state, None, &job.spec),
            Self::Update { target, .. }
            | Self::Release { target, .. }
            | Self::Rollback { target }
            | Self::Restore { target, .. }
            | Self::Promote { target, .. } => state.tenants().owner(ObjectId::Service(target.id)),
        }
    }
}

/// A service at the spec version that the client has read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Target {
    pub id: ServiceId,
    pub version: u64,
}

impl Target {
    /// Returns the current version of `service`.
    #[must_use]
    pub fn of(service: &Service) -> Self {
        Self { id: service.id, version: service.meta.spec_version }
    }
}

/// A new spec, and how to fill in what it omits.
#[derive(Debug, Clone)]
pub struct Update {
    /// An empty name keeps the service's name. Missing registry credentials are taken from `base`.
    pub spec: ServiceSpec,
    pub base: Base,
    pub refresh: Refresh,
    /// `false` if the replica count in `spec` is only a default, which an autoscaled service
    /// ignores.
    pub specifies_replicas: bool,
    /// Whether an identical spec leaves the service alone. Otherwise it gets a new version and
    /// becomes the rollback target, as in Swarm.
    pub skips_unchanged: bool,
}

impl From<ServiceSpec> for Update {
    fn from(spec: ServiceSpec) -> Self {
        Self {
            spec,
            base: Base::Current,
            refresh: Refresh::OnReplacement,
            specifies_replicas: true,
            skips_unchanged: false,
        }
    }
}

/// The revision from which an update inherits the registry credentials and the resolved image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Base {
    Current,
    Previous,
}

impl Base {
    pub(super) fn of(self, service: &Service) -> Option<&ServiceSpec> {
        match self {
            Self::Current => Some(&service.spec),
            Self::Previous => service.previous_spec.as_ref(),
        }
    }
}

/// The inputs of a decision other than the state.
#[derive(Debug, Clone)]
pub struct Facts {
    pub now: Timestamp,
    /// Whether the state is the result of a linearizable read.
    pub is_fresh: bool,
    pub image: ImageFact,
}

/// The result of looking up the requested spec's image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ImageFact {
    /// The image has not been looked up yet.
    Pending,
    /// The image is not looked up, for example because the node has no engine.
    Skipped,
    Resolved(Resolution),
}

/// An authorized spec whose image has to be looked up.
#[derive(Debug, Clone, PartialEq)]
pub struct ImageLookup {
    /// The revision that an update is based on.
    pub base: Option<ServiceSpec>,
    pub spec: ServiceSpec,
}
