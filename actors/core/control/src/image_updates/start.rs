//! Starts the pending updates: as a release, or as the update of a service that has none.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use rand::Rng;
use shoal_model::labels::{applies_image_updates, stack_of};
use shoal_model::release::{Release, ReleaseService};
use shoal_model::{AuditRecord, Author, ImageUpdate, ImageUpdatePhase, ObjectId, Service, Timestamp};
use shoal_state::plan::{Plan, Step};
use shoal_state::releases::ReleaseWrite;
use shoal_state::store::{Command, Expect, State, Write};

use super::check::{self, is_pending, set_phase, update_of};
use super::lookups::was_tried;
use super::recovery_point::{PointError, missing_points};
use super::release::{is_pinned, set_digest, updated_release};
use crate::admission::{ServiceRequest, Target};
use crate::releases::{admitted, changed_services};

/// An update that has not started within this time is left to the next check.
const WAIT_MAX: Duration = Duration::from_secs(4 * 3600);

#[derive(Debug, thiserror::Error)]
enum StartError {
    #[error("it timed out waiting for a recovery point or for another deployment")]
    TimedOut,
    #[error("the stack still runs parts of a failed release")]
    BetweenReleases,
    #[error("the stack file pins the digest of {0}")]
    Pinned(String),
    #[error("it needs a recovery point, but {0}")]
    RecoveryPoint(#[from] PointError),
    #[error("{0:.300}")]
    Rejected(String),
}

pub(super) fn pending_updates(state: &State, now: Timestamp, rng: &mut dyn Rng) -> Plan {
    let mut plan = Plan::default();

    let mut pending = Vec::new();
    for service in state.regular_services().filter(|it| is_pending(it)) {
        let Some(update) = update_of(service) else { continue };
        if was_tried(state, service, update.to) {
            plan.write(set_phase(service, ImageUpdatePhase::Tried));
        } else if applies_image_updates(&service.spec.labels) {
            pending.push(Batch::of(state, service, update));
        } else {
            plan.write(set_phase(service, ImageUpdatePhase::Available));
        }
    }

    // A stack gets one release for each tag, so that a broken image does not hold back the others.
    let mut stacks = BTreeSet::new();
    while let Some(mut batch) = pending.pop() {
        if batch.base.is_some() && !stacks.insert(batch.stack) {
            continue;
        }
        for other in &pending {
            batch.absorb(other);
        }

        let next = batch.next(now, rng).unwrap_or_else(|error| {
            let steps = check::steps(batch.enter(&ImageUpdatePhase::Failed(error.to_string())));
            Plan { steps, ..Plan::default() }
        });
        plan.absorb(next);
    }
    plan
}

/// The services that get a digest together.
struct Batch<'a> {
    state: &'a State,
    /// Empty for a service outside a stack.
    stack: &'a str,
    /// The last successful release, if it has the services.
    base: Option<&'a Release>,
    services: Vec<&'a Service>,
    update: &'a ImageUpdate,
}

impl<'a> Batch<'a> {
    fn of(state: &'a State, service: &'a Service, update: &'a ImageUpdate) -> Self {
        let stack = stack_of(&service.spec.labels).unwrap_or_default();
        let good = state.releases().last_successful(stack).map(Arc::as_ref);
        let base = good.filter(|release| release.service_named(&service.spec.name).is_some());

        Self { state, stack, base, services: vec![service], update }
    }

    fn absorb(&mut self, other: &Self) {
        let has_same_base = self.base.zip(other.base).is_some_and(|(own, its)| own.id == its.id);
        if has_same_base && self.update.tag == other.update.tag && self.update.to == other.update.to {
            self.services.extend_from_slice(&other.services);
        }
    }

    fn enter(&self, phase: &ImageUpdatePhase) -> Vec<Write> {
        self.services.iter().map(|service| set_phase(service, phase.clone())).collect()
    }

    /// Returns an empty plan while the update has to wait.
    fn next(&self, now: Timestamp, rng: &mut dyn Rng) -> Result<Plan, StartError> {
        let state = self.state;
        let checks = self.services.iter().filter_map(|service| service.image_check.as_ref());
        let checked_at = checks.map(|check| check.at).max().unwrap_or(now);
        checked_at.pending_until(WAIT_MAX, now).ok_or(StartError::TimedOut)?;

        if self.is_busy() {
            return Ok(Plan::default());
        }
        if !changed_services(state, self.stack).is_empty() {
            return Err(StartError::BetweenReleases);
        }

        let mut step = match self.base {
            Some(base) => self.submission(base, rng)?,
            None => self.service_updates(now)?,
        };
        step.writes.extend(self.enter(&ImageUpdatePhase::Tried));

        // The leader would otherwise propose a rejected command again and again.
        let Step { expects, writes } = step.clone();
        let trial =
            state.clone().apply(state.applied() + 1, 0, Command { term: Some(0), at: now, expects, writes });
        trial.map_err(|error| StartError::Rejected(error.to_string()))?;

        let released_at = state.releases().latest(self.stack).and_then(|latest| latest.status.ended_at);
        let since = checked_at.max(released_at.unwrap_or_default());
        if let Some(requests) = missing_points(state, &self.affected(), since)? {
            return Ok(Plan { steps: check::steps(requests), ..Plan::default() });
        }

        let reasons = self.services.iter().map(|it| format!("{}: {}", it.spec.name, self.description()));
        Ok(Plan { steps: vec![step], reasons: reasons.collect(), wake_at: None })
    }

    fn description(&self) -> String {
        format!("image {} updated to {}", self.update.tag, self.update.to)
    }

    fn is_busy(&self) -> bool {
        let is_changing = |service: &&Service| {
            self.state.is_held(service.id)
                || service.update.as_ref().is_some_and(|it| !it.state.is_completed() && !it.state.is_paused())
        };

        self.state.releases().of_stack(self.stack).any(|release| !release.status.phase.is_finished())
            || self.services.iter().any(is_changing)
    }

    fn released(&self) -> Vec<&'a ReleaseService> {
        self.services.iter().filter_map(|it| self.base?.service_named(&it.spec.name)).collect()
    }

    /// Returns the services whose data the update can change. A migration reaches the whole stack.
    fn affected(&self) -> Vec<&'a Service> {
        if !self.released().iter().any(|wanted| wanted.has_migrations()) {
            return self.services.clone();
        }

        let all = self.state.regular_services().map(Arc::as_ref);
        all.filter(|service| stack_of(&service.spec.labels) == Some(self.stack)).collect()
    }

    fn submission(&self, base: &Release, rng: &mut dyn Rng) -> Result<Step, StartError> {
        // The next deployment of the file would undo the update.
        if let Some(pinned) = self.released().iter().find(|it| is_pinned(&it.spec.task.container)) {
            return Err(StartError::Pinned(pinned.key.clone()));
        }

        let number = self.state.releases().latest(self.stack).map_or(0, |latest| latest.number);
        let mut expects = vec![Expect::LatestRelease { stack: self.stack.to_owned(), number }];
        for service in &self.services {
            expects.push(Expect::SpecVersion(ObjectId::Service(service.id), service.meta.spec_version));
        }

        let release = updated_release(self.state, base, &self.services, self.update, rng);
        Ok(Step { expects, writes: vec![ReleaseWrite::Submit(release).into()] })
    }

    fn service_updates(&self, now: Timestamp) -> Result<Step, StartError> {
        let mut step = Step::default();

        for service in &self.services {
            let mut spec = service.spec.clone();
            set_digest(&mut spec, self.update.to);
            let request = ServiceRequest::Release { target: Target::of(service), spec };
            let change = admitted(self.state, None, request, now)
                .map_err(|error| StartError::Rejected(error.to_string()))?;

            let object = format!("service {}", service.spec.name);
            let record = AuditRecord { object, ..AuditRecord::new(Author::Cluster, self.description()) };
            step.expects.extend(change.expects);
            step.writes.extend(change.writes);
            step.writes.push(Write::audit(ObjectId::Service(service.id), record));
        }
        Ok(step)
    }
}
