//! Describes the steps of a release to clients.

use std::collections::BTreeSet;

use shoal_model::release::{Release, ReleaseService, StepKind, StepStatus, UndoObstacle};
use shoal_state::store::State;

use super::change::Definition;
use super::endpoints::{EndpointCache, Handovers};
use super::order::{Order, sequence};
use super::pass::service_of;
use super::prepare::preparations;
use super::{stall, watch};
use crate::traffic::RouteCache;

/// The order of a release's services, and what each waits for. It is computed once for all of them.
pub struct Outlook<'a> {
    state: &'a State,
    release: &'a Release,
    positions: Vec<usize>,
    /// `None` unless the release is active.
    order: Option<Order<'a>>,
    /// The names of the services for which nodes fetch images.
    preparing: BTreeSet<String>,
    routes: RouteCache,
}

impl<'a> Outlook<'a> {
    #[must_use]
    pub fn new(state: &'a State, release: &'a Release) -> Self {
        let handovers = Handovers::new(state, release, &mut EndpointCache::new(state));
        let positions =
            sequence(release, &handovers).unwrap_or_else(|_| (0..release.services.len()).collect());

        let is_active = release.status.phase.is_active();
        let order = is_active.then(|| Order::new(&Definition::of(state, release), release, handovers));
        let preparing = preparations(state, release).into_iter().map(|it| it.service).collect();
        Self { state, release, positions, order, preparing, routes: RouteCache::default() }
    }

    /// Returns the services in the order of their deployment, or as submitted if they form a cycle.
    pub fn services(&self) -> impl Iterator<Item = &'a ReleaseService> {
        let services = &self.release.services;
        self.positions.iter().map(move |position| services[*position].as_ref())
    }

    /// Explains why a service of an active release is not deployed yet, or why its tasks do not
    /// run.
    #[must_use]
    pub fn waiting_reason(&self, wanted: &'a ReleaseService) -> Option<String> {
        let (state, status, name) = (self.state, &self.release.status, &wanted.spec.name);
        let order = self.order.as_ref()?;

        if self.preparing.contains(name) {
            return Some("fetching its image before any task stops".to_owned());
        }
        if let Some(step) = status.steps.iter().find(|it| it.service == *name && !it.phase.is_finished()) {
            let service = service_of(state, self.release, step)?;
            return stall::obstacle(state, service)
                .or_else(|| watch::traffic_wait(state, &self.routes, service, step));
        }
        if status.failure.is_some() || status.step(name, StepKind::Deploy).is_some() {
            return None;
        }

        order.unmet_need(wanted).or_else(|| order.blocker(wanted)).map(|wait| wait.to_string())
    }
}

/// Explains why a failed release has not returned the service of `step`, and names the next command.
#[must_use]
pub fn describe_obstacle(state: &State, release: &Release, step: &StepStatus) -> Option<String> {
    let (name, stack) = (&step.service, &release.stack);
    let good = state.releases().last_successful_before(stack, release.number);
    let rollback = match good {
        Some(good) => format!("`shoal stack rollback {stack} --to {}`", good.number),
        None => format!("`shoal service rollback {name}`"),
    };

    Some(match step.obstacle.as_ref()? {
        UndoObstacle::NewerData => format!(
            "its new image has run on its data, which the earlier one may not read. Deploy a correction, or \
             return it with {rollback}"
        ),
        UndoObstacle::Overwritten => {
            format!("it was changed during the release. To return it, run {rollback}")
        }
        UndoObstacle::Paused => {
            format!("its update has stopped halfway. Deploy a correction, or return it with {rollback}")
        }
        UndoObstacle::Rejected(why) => format!("its earlier spec was rejected: {why}. Then run {rollback}"),
        UndoObstacle::NotRunning(why) => {
            format!("its earlier version does not run either: {why}. See `shoal logs {name}`")
        }
    })
}
