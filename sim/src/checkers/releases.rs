//! Checks the order of releases against the containers that the engines start, and their results.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_model::release::{Origin, ReleasePhase, StepChange};
use shoal_model::{ReleaseId, TaskSpec};
use shoal_state::releases::undone_migrations;
use shoal_state::store::State;

use crate::engine::activity::{Activity, Instance};
use crate::engine::containers::ENDS;
use crate::workload::releases::{AFTER_ENV, PART_ENV, UPDATE_AFTER_ENV};

/// Requires that no container starts before its dependency, and that no migration runs twice, unless a
/// restore has undone it.
#[derive(Default)]
pub struct ReleaseOrder {
    /// The first container of each service and step of a release.
    started: BTreeMap<String, Arc<Instance>>,
    /// The parts that have replaced an earlier version of their service.
    updated: BTreeSet<String>,
    /// The releases that have to repeat their migrations after a restore.
    repeating: BTreeSet<ReleaseId>,
    /// How often each migration may still run again.
    repetitions: BTreeMap<String, usize>,
}

impl ReleaseOrder {
    /// Records which services the releases have updated.
    pub fn observe_state(&mut self, state: &State) {
        for release in state.releases().unfinished() {
            let steps = release.status.steps.iter().filter(|step| step.change == StepChange::Updated);
            let parts =
                steps.filter_map(|it| variable(&release.service_named(&it.service)?.spec.task, PART_ENV));
            self.updated.extend(parts.map(str::to_owned));

            if undone_migrations(state, &release.stack).is_some() && self.repeating.insert(release.id) {
                let commands = release.services.iter().flat_map(|it| &it.pre_start).flat_map(|it| &it.env);
                let jobs = release.services.iter().flat_map(|it| &it.spec.task.container.env);

                for part in commands.chain(jobs).filter_map(|entry| entry.strip_prefix(PART_ENV)) {
                    *self.repetitions.entry(part.to_owned()).or_default() += 1;
                }
            }
        }
    }

    pub fn observe(&mut self, activity: &Activity) -> Vec<String> {
        let parts =
            || activity.started.iter().filter_map(|it| Some((variable(&it.task.spec, PART_ENV)?, it)));
        let mut found = Vec::new();

        // The order of the containers that have started since the last call is unknown.
        for (part, instance) in parts() {
            if !self.started.contains_key(part) {
                self.started.insert(part.to_owned(), Arc::clone(instance));
            } else if let Some(left @ 1..) = self.repetitions.get_mut(part) {
                *left -= 1;
            } else if is_migration(instance) {
                found.push(format!("migration {part} ran again on h{}", instance.host));
            }
        }

        for (part, instance) in parts() {
            if let Some(dependency) = variable(&instance.task.spec, AFTER_ENV)
                && !self.is_met(dependency, activity)
            {
                found.push(format!("{part} started before its dependency {dependency}"));
            }

            if let Some(migration) = variable(&instance.task.spec, UPDATE_AFTER_ENV)
                && self.updated.contains(part)
                && !self.is_met(migration, activity)
            {
                found.push(format!("{part} replaced running code before the migration {migration}"));
            }
        }
        found
    }

    /// Returns the number of migrations that have run.
    #[must_use]
    pub fn migrations(&self) -> usize {
        self.started.values().filter(|instance| is_migration(instance)).count()
    }

    fn is_met(&self, dependency: &str, activity: &Activity) -> bool {
        let Some(first) = self.started.get(dependency) else { return false };

        let has_succeeded = first.task.spec.container.image.starts_with(&format!("{ENDS}0"))
            && activity.running.iter().all(|other| other.task.id != first.task.id);
        !is_migration(first) || has_succeeded
    }
}

pub(super) fn variable<'a>(spec: &'a TaskSpec, prefix: &str) -> Option<&'a str> {
    spec.container.env.iter().find_map(|entry| entry.strip_prefix(prefix))
}

fn is_migration(instance: &Instance) -> bool {
    instance.task.spec.container.image.starts_with(ENDS)
}

/// Returns the services that differ from their stack's latest release, although it has succeeded.
#[must_use]
pub fn unreleased_services(state: &State) -> Vec<String> {
    let latest = state.releases().stacks().filter_map(|stack| state.releases().latest(stack));
    let mut found = Vec::new();

    for release in latest.filter(|it| it.status.phase == ReleasePhase::Succeeded) {
        for wanted in release.services.iter().map(|service| &service.spec) {
            // A client may have removed it since.
            let Some(service) = state.service_named(&wanted.name) else { continue };

            let is_skipped = wanted.mode.is_job() && release.origin != Origin::Deploy;
            if !is_skipped && variable(&service.spec.task, PART_ENV) != variable(&wanted.task, PART_ENV) {
                found.push(format!(
                    "{} is not at release {}, which has succeeded",
                    wanted.name, release.number
                ));
            }
        }
    }
    found
}

/// Describes a stack whose last accepted release has not succeeded.
pub(super) fn unsettled(state: &State) -> Option<String> {
    let releases = state.releases();
    let mut latest = releases.stacks().filter_map(|stack| releases.latest(stack));
    let latest = latest.find(|it| it.status.phase != ReleasePhase::Succeeded)?;

    let release = releases.active(&latest.stack).unwrap_or(latest);
    Some(format!("release {} of {} has the status {:?}", release.number, release.stack, release.status))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sample;

    fn container(number: u128, image: &str, env: &[&str]) -> Arc<Instance> {
        let mut task = sample::task(number);
        let container = &mut Arc::make_mut(&mut task.spec).container;
        container.image = image.to_owned();
        container.env = env.iter().map(ToString::to_string).collect();
        Arc::new(Instance { host: 1, task, volumes: Vec::new() })
    }

    fn violations(started: &[&Arc<Instance>], running: &[&Arc<Instance>]) -> usize {
        let [started, running] = [started, running].map(|list| list.iter().copied().cloned().collect());
        ReleaseOrder::default().observe(&Activity { started, running, ..Activity::default() }).len()
    }

    #[test]
    fn unrelated_service_waits_for_a_migration_only_if_it_is_updated() {
        let worker = container(1, "image:1", &["PART=worker.2", "UPDATE_AFTER=seed.2"]);
        assert_eq!(violations(&[&worker], &[]), 0);

        let mut order = ReleaseOrder { updated: ["worker.2".to_owned()].into(), ..ReleaseOrder::default() };
        let mut activity = Activity { started: vec![worker], ..Activity::default() };
        assert_eq!(order.observe(&activity).len(), 1);

        activity.started.push(container(2, "ends:0:1", &["PART=seed.2"]));
        assert_eq!(order.observe(&activity).len(), 0);
    }

    #[test]
    fn service_may_start_only_after_its_migration_has_succeeded_once() {
        let good = container(1, "ends:0:1", &["PART=migrate.1"]);
        let bad = container(2, "ends:1:1", &["PART=migrate.1"]);
        let web = container(3, "image:1", &["PART=web.1", "AFTER=migrate.1"]);

        assert_eq!(violations(&[&good, &web, &web], &[&web]), 0);
        assert_eq!(violations(&[&web], &[]), 1);
        assert_eq!(violations(&[&good, &web], &[&good]), 1);
        assert_eq!(violations(&[&bad, &web], &[]), 1);
        assert_eq!(violations(&[&bad, &good], &[]), 1);
    }
}
