//! Decides what each service of a release waits for.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use shoal_faults::{Bug, is_injected};
use shoal_model::release::{Condition, Release, ReleaseService, StepKind, StepPhase};
use shoal_state::store::State;

use super::change::Definition;
use super::endpoints::{EndpointCache, Handovers};
use crate::orchestrator::Convergence;

/// Returns the positions of the release's services in an order in which each follows its
/// dependencies, and the services whose ports or routes it takes over.
///
/// # Errors
/// Returns the keys of the services that wait for each other.
pub(crate) fn order(state: &State, release: &Release) -> Result<Vec<usize>, Vec<String>> {
    sequence(release, &Handovers::new(state, release, &mut EndpointCache::new(state)))
}

/// Like [`order`], with known handovers.
pub(super) fn sequence<'a>(
    release: &'a Release,
    handovers: &Handovers<'a>,
) -> Result<Vec<usize>, Vec<String>> {
    let services = &release.services;
    let positions: BTreeMap<&str, usize> = services.iter().map(|it| it.key.as_str()).zip(0..).collect();

    let mut edges = Vec::new();
    for (position, wanted) in services.iter().enumerate() {
        let earlier = handovers.predecessors(wanted).filter_map(|key| positions.get(key));
        edges.extend(earlier.map(|earlier| (*earlier, position)));
    }

    let ordered = sort_topologically(services.len(), edges.iter().copied());
    if ordered.len() == services.len() {
        return Ok(ordered);
    }

    // Services that only wait for a cycle are not a part of it.
    let waiting = sort_topologically(services.len(), edges.iter().map(|(from, to)| (*to, *from)));
    let acyclic: BTreeSet<usize> = ordered.into_iter().chain(waiting).collect();
    let cyclic = services.iter().enumerate().filter(|(position, _)| !acyclic.contains(position));
    Err(cyclic.map(|(_, it)| it.key.clone()).collect())
}

/// Sorts the numbers below `count` so that each edge points forward, and otherwise prefers lower
/// numbers. Omits those that a cycle precedes or contains.
fn sort_topologically(count: usize, edges: impl Iterator<Item = (usize, usize)>) -> Vec<usize> {
    let mut successors = vec![Vec::new(); count];
    let mut awaited = vec![0usize; count];
    for (from, to) in edges {
        successors[from].push(to);
        awaited[to] += 1;
    }

    let mut ready: BTreeSet<usize> = (0..count).filter(|it| awaited[*it] == 0).collect();
    let mut sorted = Vec::new();
    while let Some(next) = ready.pop_first() {
        sorted.push(next);
        for &successor in &successors[next] {
            awaited[successor] -= 1;
            if awaited[successor] == 0 {
                ready.insert(successor);
            }
        }
    }
    sorted
}

/// Why a service is not deployed yet. Each variant has the key of the service that it waits for.
#[derive(Clone, Copy)]
pub(super) enum Wait<'a> {
    Need(&'a str, Condition),
    PreStart(&'a str),
    Handover(&'a str),
}

impl fmt::Display for Wait<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Need(key, Condition::Started) => write!(f, "waiting for {key} to start"),
            Self::Need(key, Condition::Healthy) => write!(f, "waiting for {key} to be healthy"),
            Self::Need(key, Condition::Completed) => write!(f, "waiting for {key} to complete"),
            Self::PreStart(key) => write!(f, "waiting for the pre_start commands of {key}"),
            Self::Handover(key) => write!(f, "waiting for {key} to release a port or route"),
        }
    }
}

/// Returns the position of the first `pre_start` command that has yet to succeed.
pub(super) fn next_pre_start(
    definition: &Definition<'_>,
    release: &Release,
    wanted: &ReleaseService,
) -> Option<u32> {
    let step = |kind| release.status.step(&wanted.spec.name, kind);
    let has_begun = step(StepKind::PreStart(0)).is_some();
    if step(StepKind::Deploy).is_some() || !(has_begun || definition.runs_pre_start(wanted)) {
        return None;
    }

    let mut positions = (0..).take(wanted.pre_start.len());
    positions.find(|at| step(StepKind::PreStart(*at)).is_none_or(|it| it.phase != StepPhase::Succeeded))
}

/// The constraints on the remaining steps of a release.
pub(super) struct Order<'a> {
    state: &'a State,
    release: &'a Release,
    handovers: Handovers<'a>,
    /// A migration that has yet to succeed.
    migration: Option<Wait<'a>>,
    /// The services without which the remaining migrations cannot run.
    prerequisites: BTreeSet<&'a str>,
}

impl<'a> Order<'a> {
    pub(super) fn new(definition: &Definition<'a>, release: &'a Release, handovers: Handovers<'a>) -> Self {
        let mut migration = None;
        let mut open: Vec<&str> = Vec::new();
        for wanted in definition.services.iter().copied() {
            let step = release.status.step(&wanted.spec.name, StepKind::Deploy);
            let migrates = definition.is_migration(wanted) && !definition.skips(wanted);
            if migrates && step.is_none_or(|it| !it.phase.is_finished()) {
                open.push(&wanted.key);
                migration = Some(Wait::Need(&wanted.key, Condition::Completed));
            } else if next_pre_start(definition, release, wanted).is_some() {
                open.extend(wanted.needs.keys().map(String::as_str));
                migration = Some(Wait::PreStart(&wanted.key));
            }
        }

        let mut prerequisites = BTreeSet::new();
        while let Some(key) = open.pop() {
            if prerequisites.insert(key)
                && let Some(wanted) = release.service(key)
            {
                open.extend(handovers.predecessors(wanted));
            }
        }

        Self { state: definition.state, release, handovers, migration, prerequisites }
    }

    /// Returns a dependency that holds back the service and its `pre_start` commands.
    pub(super) fn unmet_need(&self, wanted: &'a ReleaseService) -> Option<Wait<'a>> {
        let (key, condition) = wanted.needs.iter().find(|(key, condition)| !self.is_met(key, **condition))?;
        Some(Wait::Need(key, *condition))
    }

    /// Returns what holds back a service whose dependencies are met.
    pub(super) fn blocker(&self, wanted: &ReleaseService) -> Option<Wait<'a>> {
        let exists = self.state.service_named(&wanted.spec.name).is_some();
        let migration = self.migration_before(wanted).filter(|_| exists);

        let has_begun = |key: &str| {
            let owner = self.release.service(key);
            owner.is_some_and(|it| self.release.status.step(&it.spec.name, StepKind::Deploy).is_some())
        };
        migration.or_else(|| self.handovers.owners(wanted).find(|key| !has_begun(key)).map(Wait::Handover))
    }

    /// Returns a migration that has to succeed before `wanted` replaces running code.
    pub(super) fn migration_before(&self, wanted: &ReleaseService) -> Option<Wait<'a>> {
        self.migration.filter(|_| !self.prerequisites.contains(wanted.key.as_str()))
    }

    /// A dependency does not have to pass its monitor period first, so that the periods overlap.
    fn is_met(&self, key: &str, condition: Condition) -> bool {
        let Some(name) = self.release.service(key).map(|it| &it.spec.name) else { return true };
        let Some(step) = self.release.status.step(name, StepKind::Deploy) else { return false };
        if is_injected(Bug::ReleaseDependencyNotAwaited) {
            return true;
        }
        if step.phase != StepPhase::Running {
            return matches!(step.phase, StepPhase::Succeeded | StepPhase::Skipped);
        }

        let Some(service) = self.state.service_named(name) else { return false };
        if self.state.rollout(service.id).is_some_and(|rollout| rollout.keeps_old()) {
            return false;
        }

        let tasks = Convergence::of(self.state, service);
        match condition {
            Condition::Started => tasks.has_started(),
            Condition::Healthy => tasks.is_reached(),
            Condition::Completed => false,
        }
    }
}
