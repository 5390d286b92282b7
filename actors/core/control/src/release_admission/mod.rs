//! Admits or rejects a release as a whole, by trying all of its writes on a copy of the state.
//!
//! A caller prepares a release in this order:
//!
//! 1. [`choose_version`] for each secret and config. The copy must have those and the networks.
//! 2. [`admit_release`], which returns the images to look up. A lookup sends registry credentials,
//!    so it comes after authorization.
//! 3. [`ReleaseImage::record`] for each image, and then [`unchanged_release`].
//!
//! The release that [`rollback`] returns already has its versions and images.

mod contents;
mod definition;
mod error;
mod forecast;
mod images;
mod rollback;
#[cfg(test)]
mod tests;
mod uploads;
mod variables;

use rand::Rng;
use shoal_model::one_off::{self, Purpose};
use shoal_model::release::{Origin, Release, ReleasePhase, ReleaseService};
use shoal_model::{ServiceId, Timestamp};
use shoal_state::releases::ReleaseWrite;
use shoal_state::store::{ApplyError, Command, Expect, State, Write};

pub use self::contents::{VersionChoice, choose_version};
pub use self::definition::check_dialect;
pub use self::error::{DialectError, Reason, Rejection, ReleaseError, RollbackError};
pub use self::images::ReleaseImage;
pub use self::rollback::{Rollback, rollback, rollback_changes_services, rollback_target, rollback_to};
pub use self::uploads::{mark_pending_uploads, share_uploads};
pub use self::variables::{VariableChoice, differing_variables, keep_secrets};
use crate::admission::ServiceRequest;
use crate::releases::{
    DataChange, admitted, is_unchanged, omitted_services, order, service_request, unconfirmed_data_changes,
};

#[derive(Debug, Default)]
pub struct AdmittedRelease {
    /// The images of the services and of their `pre_start` commands. Empty for a rollback.
    pub images: Vec<ReleaseImage>,
    /// Messages for the client.
    pub warnings: Vec<String>,
}

/// Checks that all of `release` could be carried out in `state`, including ports, quotas and
/// placement, and that its services keep their data.
/// `tenant` is that of the client, or `None` for an administrator.
///
/// # Errors
/// Returns the first rule that each service breaks, or the reason why the release cannot be stored.
pub fn admit_release(
    state: &State,
    tenant: Option<&str>,
    release: &Release,
    now: Timestamp,
    rng: &mut dyn Rng,
) -> Result<AdmittedRelease, ReleaseError> {
    definition::check(state, release)?;
    let order = order(state, release).map_err(ReleaseError::cycle)?;

    let mut trial = Trial::new(state, tenant, now);
    if release.services.iter().any(|it| !it.spec.task.static_addresses.is_empty()) {
        // A stored release keeps its addresses from the virtual IPs. A rejection is reported below.
        let _ = trial.apply(vec![ReleaseWrite::Submit(release.clone()).into()]);
    }
    if release.prune {
        let omitted = omitted_services(state, release);
        trial.apply(omitted.map(|service| Write::ServiceRemove(service.id)).collect())?;
    }

    let mut admitted = AdmittedRelease::default();
    let mut rejections = Vec::new();
    for position in order {
        let service = &release.services[position];
        match trial.deploy(service, release.origin, rng) {
            Ok(warnings) => admitted.warnings.extend(warnings),
            Err(rejection) => rejections.push(rejection),
        }
    }
    ReleaseError::unless_empty(rejections)?;

    Trial::new(state, tenant, now).apply(vec![ReleaseWrite::Submit(release.clone()).into()])?;

    let changes = unconfirmed_data_changes(state, release).into_iter();
    let rejected = |change: DataChange| Rejection {
        key: change.key.clone(),
        step: None,
        reason: Box::new(Reason::OtherData(change)),
    };
    ReleaseError::unless_empty(changes.map(rejected).collect())?;
    ReleaseError::unless_empty(forecast::check(state, release, now, rng))?;

    if release.origin == Origin::Deploy {
        admitted.images = images::of(release, state, &trial.state);
    }
    Ok(admitted)
}

/// Returns the stack's latest release if it has succeeded, and `release` would change neither its
/// definition nor the cluster.
#[must_use]
pub fn unchanged_release<'a>(state: &'a State, release: &Release) -> Option<&'a Release> {
    let latest = state.releases().latest(&release.stack)?;
    let is_in_latest = |new: &ReleaseService| {
        latest.service(&new.key).is_some_and(|old| *old == ReleaseService { id: old.id, ..new.clone() })
    };

    let is_same = latest.status.phase == ReleasePhase::Succeeded
        && (release.source.is_none() || release.source == latest.source)
        && release.project == latest.project
        && release
            .input
            .as_ref()
            .is_none_or(|new| latest.input.as_ref().is_some_and(|old| old.is_equivalent(new)))
        && release.services.len() == latest.services.len()
        && release.services.iter().all(|service| is_in_latest(service))
        && is_unchanged(state, &release.stack, &release.services, release.prune);
    is_same.then_some(latest)
}

/// A copy of the state that receives a client's writes.
#[derive(Clone)]
struct Trial<'a> {
    state: State,
    tenant: Option<&'a str>,
    now: Timestamp,
}

impl<'a> Trial<'a> {
    fn new(state: &State, tenant: Option<&'a str>, now: Timestamp) -> Self {
        Self { state: state.clone(), tenant, now }
    }

    /// Writes a service and returns its warnings.
    fn deploy(
        &mut self,
        service: &ReleaseService,
        origin: Origin,
        rng: &mut dyn Rng,
    ) -> Result<Vec<String>, Rejection> {
        let rejected = |step, reason| Rejection { key: service.key.clone(), step, reason: Box::new(reason) };

        // The commands run first, but they inherit every fault of the service, which explains it
        // better.
        let before = self.clone();
        let request = service_request(&self.state, service);
        let mut warnings = self.submit(request).map_err(|reason| rejected(None, reason))?;
        warnings.extend(stopped_warning(&self.state, service));

        let commands = service.pre_start.iter().filter(|_| origin == Origin::Deploy);
        for (step, overrides) in commands.enumerate() {
            let job = one_off::derive(ServiceId::random(rng), &service.spec, Purpose::PreStart, overrides);
            let request = ServiceRequest::OneOff { job: Box::new(job) };
            before.clone().submit(request).map_err(|reason| rejected(Some(step), reason))?;
        }

        Ok(warnings.iter().map(|warning| format!("{}: {warning}", service.key)).collect())
    }

    fn submit(&mut self, request: ServiceRequest) -> Result<Vec<String>, Reason> {
        let admitted = admitted(&self.state, self.tenant, request, self.now)?;

        self.apply(admitted.writes)?;
        Ok(admitted.warnings)
    }

    fn apply(&mut self, writes: Vec<Write>) -> Result<(), ApplyError> {
        let expects = self.tenant.map(|tenant| Expect::Tenant(tenant.to_owned())).into_iter().collect();
        let command = Command { term: None, at: self.now, expects, writes };
        self.state.apply(self.state.applied() + 1, 0, command).map(drop)
    }
}

/// Warns of a service that keeps a replica count of 0, because the release then proves nothing about it.
fn stopped_warning(state: &State, wanted: &ReleaseService) -> Option<String> {
    let spec = &state.service_named(&wanted.spec.name)?.spec;
    let is_stopped = !wanted.specifies_replicas && !spec.mode.is_job() && spec.mode.slots() == Some(0);

    is_stopped.then(|| {
        format!(
            "it stays scaled to 0, so it is neither tested nor reachable: run `shoal service scale {}=1`",
            spec.name
        )
    })
}
