//! Carries out the releases of stacks.
//!
//! [`decide`] needs nothing from earlier calls. Each change to a service is committed together with
//! the step that records it, so a new leader neither repeats nor misses one. The orchestrator
//! replaces the tasks, as after any other update.
//!
//! A pass over a release `watch`es the steps that run. It then begins the next ones (`forward`), or
//! ends a release that has failed or was canceled (`undo`). The first step waits until the nodes have
//! fetched the new images (`prepare`).

mod change;
mod data;
mod endpoints;
mod forward;
mod order;
mod outlook;
mod pass;
mod prepare;
mod renaming;
mod reversal;
mod stall;
#[cfg(test)]
mod tests;
mod undo;
mod watch;

use std::borrow::Borrow;

use shoal_agent::metrics_cache::MetricsCache;
use shoal_model::release::{Release, ReleaseService, StepChange, StepKind, StepPhase};
use shoal_model::{Service, Timestamp};
use shoal_state::plan::Plan;
use shoal_state::store::{State, Write};

use self::change::Definition;
pub(crate) use self::change::admitted;
pub use self::change::{merged, replaces_tasks, service_request};
pub use self::data::{DataChange, unconfirmed_data_changes};
use self::endpoints::EndpointCache;
pub(crate) use self::order::order;
pub use self::outlook::{Outlook, describe_obstacle};
use self::pass::Pass;
pub use self::pass::service_of;
pub use self::prepare::{Preparation, PreparationKey, PreparationResults, preparations, prepared_image};
pub(crate) use self::renaming::{can_hand_over, leaves_no_data};
pub(crate) use self::reversal::has_data;
pub(crate) use self::stall::{last_crash, obstacle};
pub(crate) use self::watch::is_settled;
use crate::traffic::RouteCache;

/// What was parsed from the labels of services, which can have thousands. It affects no decision,
/// but must follow the states of only one cluster.
#[derive(Debug, Default)]
pub struct LabelCache {
    endpoints: EndpointCache,
    routes: RouteCache,
}

/// Returns the next step of each stack that has an unfinished release. `since` is the start of the
/// leader's term. Without `cache`, the traffic of new tasks is not checked. Nothing is prepared.
#[must_use]
pub fn decide(state: &State, cache: Option<&MetricsCache>, since: Timestamp, now: Timestamp) -> Plan {
    decide_with(&mut LabelCache::default(), state, cache, None, since, now)
}

/// Like [`decide`], for a caller that repeats it after every commit and keeps `labels`. With
/// `prepared`, a release waits for its [`preparations`].
#[must_use]
pub fn decide_with(
    labels: &mut LabelCache,
    state: &State,
    cache: Option<&MetricsCache>,
    prepared: Option<&PreparationResults>,
    since: Timestamp,
    now: Timestamp,
) -> Plan {
    let mut plan = Plan::default();
    if state.releases().unfinished().next().is_none() {
        *labels = LabelCache::default();
        return plan;
    }

    let LabelCache { endpoints, routes } = labels;
    endpoints.refresh(state);
    routes.refresh(state);

    for release in state.releases().unfinished() {
        if state.releases().active(&release.stack).is_some_and(|active| active.id != release.id) {
            continue;
        }

        let mut pass = Pass::new(state, release, cache, routes, since, now);
        watch::running_steps(&mut pass);
        undo::halt(&mut pass);

        // The other modules read the stored status, so what was observed is committed first.
        if !pass.has_changes() {
            if release.status.is_stopped() {
                undo::wind_down(&mut pass);
            } else {
                forward::advance(&mut pass, endpoints, prepared);
            }
        }
        plan.absorb(pass.finish());
    }

    plan
}

/// Returns whether a deployment of `services` would write nothing, run nothing and wait for nothing.
#[must_use]
pub fn is_unchanged(
    state: &State,
    stack: &str,
    services: &[impl Borrow<ReleaseService>],
    prune: bool,
) -> bool {
    let definition = Definition::new(state, stack, services);
    let is_in_place = |wanted: &&ReleaseService| {
        let change = definition.change(wanted, Timestamp::default());
        change.is_ok_and(|it| it.kind == StepChange::Unchanged && it.step.writes.is_empty())
            && !definition.runs_pre_start(wanted)
            && state.service_named(&wanted.spec.name).is_some_and(|service| is_settled(state, service))
    };

    (!prune || definition.omitted().is_empty()) && definition.services.iter().all(is_in_place)
}

/// Returns the stack's services that `release` does not have.
pub fn omitted_services<'a>(state: &'a State, release: &'a Release) -> impl Iterator<Item = &'a Service> {
    Definition::of(state, release).omitted().into_iter()
}

/// Returns whether `release` would try to create, update or remove a service if it started now.
pub(crate) fn changes_services(state: &State, release: &Release) -> bool {
    let definition = Definition::of(state, release);
    let is_kept = |wanted: &&ReleaseService| {
        definition.skips(wanted)
            || definition
                .change(wanted, Timestamp::default())
                .is_ok_and(|it| it.kind == StepChange::Unchanged)
    };

    (release.prune && !definition.omitted().is_empty()) || !definition.services.iter().all(is_kept)
}

/// Returns whether `release` would run the `pre_start` commands of `wanted` if it started now.
#[must_use]
pub fn runs_pre_start(state: &State, release: &Release, wanted: &ReleaseService) -> bool {
    Definition::of(state, release).runs_pre_start(wanted)
}

/// Returns the state in which all services are as `release` specifies them, with the current tasks.
pub(crate) fn target_state(state: &State, release: &Release, now: Timestamp) -> State {
    let definition = Definition::of(state, release);
    let mut target = state.clone();
    target.skip(state.applied() + 1);

    if release.prune {
        let removals = definition.omitted().into_iter().map(|service| Write::ServiceRemove(service.id));
        target = target.assuming(removals.collect(), now);
    }

    for position in order(state, release).unwrap_or_default() {
        let (definition, wanted) = (Definition::of(&target, release), &release.services[position]);
        if !definition.skips(wanted)
            && let Ok(change) = definition.change(wanted, now)
        {
            target = target.assuming(change.step.writes, now);
        }
    }
    target
}

/// Returns the keys of the services that were changed after the last successful release.
pub(crate) fn changed_services<'a>(state: &'a State, stack: &str) -> Vec<&'a str> {
    let good = state.releases().last_successful(stack);
    let later = state.releases().of_stack(stack).filter(|it| good.is_none_or(|good| it.number > good.number));

    let mut keys = Vec::new();
    for release in later {
        for wanted in release.services.iter().filter(|it| !it.spec.mode.is_job() || it.spec.is_scheduled()) {
            let step = release.status.step(&wanted.spec.name, StepKind::Deploy);
            let former = good.and_then(|good| good.service_named(&wanted.spec.name));

            if step.is_some_and(|it| it.change != StepChange::Unchanged && it.phase != StepPhase::RolledBack)
                && !replaces_tasks(state, wanted)
                && former.is_none_or(|former| replaces_tasks(state, former))
            {
                keys.push(wanted.key.as_str());
            }
        }
    }

    keys.sort_unstable();
    keys.dedup();
    keys
}
