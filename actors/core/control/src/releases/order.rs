//! Decides what each service of a release waits for.

use std::borrow::Borrow;
use std::collections::BTreeSet;
use std::fmt;

use shoal_faults::{Bug, is_injected};
use shoal_model::ingress::{Declaration, Router, RouterIndex};
use shoal_model::release::{Condition, Release, ReleaseService, StepKind, StepPhase};
use shoal_model::{Protocol, ServiceSpec};
use shoal_state::store::State;

use super::change::Definition;
use crate::orchestrator::Convergence;

/// Returns the positions of `services` in an order in which each follows its dependencies, and the
/// services whose ports or routes it takes over.
///
/// # Errors
/// Returns the keys of the services that wait for each other.
pub fn order(state: &State, services: &[impl Borrow<ReleaseService>]) -> Result<Vec<usize>, Vec<String>> {
    let services: Vec<&ReleaseService> = services.iter().map(Borrow::borrow).collect();
    let handovers = Handovers::new(state, &services);
    let waits: Vec<BTreeSet<&str>> = services.iter().map(|it| handovers.predecessors(it)).collect();
    let waits_for = |one: usize, other: usize| waits[one].contains(services[other].key.as_str());

    let mut left: Vec<usize> = (0..services.len()).collect();
    let mut keys: BTreeSet<&str> = services.iter().map(|it| it.key.as_str()).collect();
    let mut ordered = Vec::new();
    while let Some(at) = left.iter().position(|one| waits[*one].is_disjoint(&keys)) {
        keys.remove(services[left[at]].key.as_str());
        ordered.push(left.remove(at));
    }

    // Services that only wait for a cycle are not a part of it.
    while let Some(at) = left.iter().position(|one| !left.iter().any(|other| waits_for(*other, *one))) {
        left.remove(at);
    }

    if left.is_empty() { Ok(ordered) } else { Err(left.iter().map(|at| services[*at].key.clone()).collect()) }
}

/// Published ports and routes, which only one service can have at a time.
pub(super) struct Endpoints {
    ports: BTreeSet<(Protocol, u16)>,
    routers: Vec<Router>,
}

impl Endpoints {
    pub(super) fn of(state: &State, spec: &ServiceSpec) -> Self {
        let ports = spec.endpoint.ports.iter().filter(|port| port.published_port != 0);
        Self {
            ports: ports.map(|port| (port.protocol, port.published_port)).collect(),
            routers: Declaration::of(&spec.labels, state.ingress().traefik()).routers,
        }
    }

    pub(super) fn overlaps(&self, other: &Self) -> bool {
        let own = RouterIndex::new(&self.routers);
        !self.ports.is_disjoint(&other.ports)
            || other.routers.iter().any(|router| own.conflict_with(router).is_some())
    }

    /// Returns those that `other` lacks, if there are any.
    fn without(mut self, other: &Self) -> Option<Self> {
        self.ports.retain(|port| !other.ports.contains(port));
        let others = RouterIndex::new(&other.routers);
        self.routers.retain(|router| others.conflict_with(router).is_none());
        (!self.ports.is_empty() || !self.routers.is_empty()).then_some(self)
    }
}

/// The ports and routes that services still have, and lose in the release.
struct Handovers<'a> {
    state: &'a State,
    by_key: Vec<(&'a str, Endpoints)>,
}

impl<'a> Handovers<'a> {
    fn new(state: &'a State, services: &[&'a ReleaseService]) -> Self {
        let freed = services.iter().copied().filter_map(|wanted| {
            let old = Endpoints::of(state, &state.service_named(&wanted.spec.name)?.spec);
            Some((wanted.key.as_str(), old.without(&Endpoints::of(state, &wanted.spec))?))
        });
        Self { state, by_key: freed.collect() }
    }

    fn owners(&self, wanted: &ReleaseService) -> Vec<&'a str> {
        let needed = Endpoints::of(self.state, &wanted.spec);
        self.by_key.iter().filter(|(_, freed)| freed.overlaps(&needed)).map(|(key, _)| *key).collect()
    }

    fn predecessors(&self, wanted: &'a ReleaseService) -> BTreeSet<&'a str> {
        wanted.needs.keys().map(String::as_str).chain(self.owners(wanted)).collect()
    }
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
    pub(super) fn new(definition: &Definition<'a>, release: &'a Release) -> Self {
        let handovers = Handovers::new(definition.state, &definition.services);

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
        migration.or_else(|| {
            self.handovers.owners(wanted).into_iter().find(|key| !has_begun(key)).map(Wait::Handover)
        })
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
