//! Checks that a failed release is harmless.

use std::collections::{BTreeMap, BTreeSet};

use shoal_model::release::{Origin, Release, ReleasePhase, StepChange, StepKind};
use shoal_model::{Mount, ReleaseId, Service, StopCause, TaskId, VolumeId};
use shoal_state::releases::undone_migrations;
use shoal_state::store::State;

use super::releases::variable;
use crate::workload::releases::PART_ENV;

/// What a service runs, and on which data.
#[derive(Debug, PartialEq, Eq)]
struct Deployed {
    part: Option<String>,
    image: String,
    mounts: Vec<Mount>,
}

impl Deployed {
    fn of(spec: &shoal_model::ServiceSpec) -> Self {
        let container = &spec.task.container;
        let part = variable(&spec.task, PART_ENV).map(str::to_owned);
        Self { part, image: container.image.clone(), mounts: container.mounts.clone() }
    }
}

/// A service before a release has changed it.
struct Earlier {
    /// The Raft index of the state in which it was seen.
    seen_at: u64,
    /// The specs to which it may return. A paused update adds that of the last successful release.
    specs: Vec<Deployed>,
    data: BTreeMap<String, VolumeId>,
}

/// Requires that a failed release replaces no further task, and that one which is reported as rolled back
/// leaves every service on its earlier spec and data.
#[derive(Default)]
pub struct FailedReleases {
    earlier: BTreeMap<(ReleaseId, String), Earlier>,
    /// The lowest Raft index at which the failure of each release was seen, and the tasks that it had
    /// replaced by then.
    replaced: BTreeMap<ReleaseId, (u64, BTreeSet<TaskId>)>,
    /// The deployments that have begun after a restore.
    after_restore: BTreeSet<ReleaseId>,
}

fn data_of(state: &State, service: &Service) -> BTreeMap<String, VolumeId> {
    let identity = |mount: &Mount| {
        let stamp = state.volume_pin(&mount.source, &service.spec.name)?.claim.stamp?;
        Some((mount.source.clone(), stamp.id))
    };
    service.spec.task.container.mounts.iter().filter_map(identity).collect()
}

/// Returns the old tasks that the updates of a release have stopped, in services that still have its spec.
fn replaced_tasks(state: &State, release: &Release) -> BTreeSet<TaskId> {
    let mut tasks = BTreeSet::new();

    for step in release.status.steps.iter().filter(|it| it.kind == StepKind::Deploy) {
        let service = state.service_named(&step.service).filter(|it| it.task_spec_version == step.index);
        let Some(service) = service.filter(|it| !it.spec.mode.is_job()) else { continue };

        let is_replaced = |id| state.stop_record(id).is_some_and(|it| it.cause() == StopCause::Update);
        tasks.extend(state.tasks_of_service(service.id).map(|task| task.id).filter(|id| is_replaced(*id)));
    }
    tasks
}

impl FailedReleases {
    pub fn observe(&mut self, state: &State) -> Vec<String> {
        let mut found = Vec::new();

        for stack in state.releases().stacks() {
            let started = state.releases().of_stack(stack).rfind(|it| it.status.started_at.is_some());
            let Some(release) = started else { continue };

            self.remember(state, release);
            found.extend(self.further_tasks(state, release));
            found.extend(self.wrong_result(state, release));
        }
        found
    }

    fn remember(&mut self, state: &State, release: &Release) {
        if !release.status.phase.is_active() {
            return;
        }
        if release.origin == Origin::Deploy && undone_migrations(state, &release.stack).is_some() {
            self.after_restore.insert(release.id);
        }

        let names = release.services.iter().map(|it| &it.spec.name);
        for name in names.filter(|name| release.status.step(name, StepKind::Deploy).is_none()) {
            let (key, seen_at) = ((release.id, name.clone()), state.applied());
            let Some(service) = state.service_named(name).filter(|it| !it.spec.mode.is_job()) else {
                continue;
            };
            if self.earlier.get(&key).is_some_and(|known| known.seen_at >= seen_at) {
                continue;
            }

            let is_paused = service.update.as_ref().is_some_and(|it| it.state.is_paused());
            let good = state.releases().last_successful(&release.stack).filter(|_| is_paused);
            let good = good.and_then(|it| it.service_named(name)).map(|it| &it.spec);

            let specs = good.into_iter().chain([&service.spec]).map(Deployed::of).collect();
            self.earlier.insert(key, Earlier { seen_at, specs, data: data_of(state, service) });
        }
    }

    fn further_tasks(&mut self, state: &State, release: &Release) -> Option<String> {
        release.status.failure.as_ref()?;

        let now = replaced_tasks(state, release);
        let (seen_at, known) = self.replaced.entry(release.id).or_insert_with(|| (u64::MAX, BTreeSet::new()));

        // A manager that lags behind has tasks whose records the others have deleted.
        if state.applied() < *seen_at {
            *seen_at = state.applied();
            known.extend(&now);
        }

        let task = now.difference(known).next()?;
        Some(format!(
            "release {} of {} has replaced task {task} after it failed",
            release.number, release.stack
        ))
    }

    fn wrong_result(&self, state: &State, release: &Release) -> Vec<String> {
        let name = format!("release {} of {}", release.number, release.stack);

        if release.status.phase == ReleasePhase::Succeeded && self.after_restore.contains(&release.id) {
            let jobs = release.services.iter().filter(|it| it.spec.mode.is_job());
            let steps = jobs.filter_map(|job| release.status.step(&job.spec.name, StepKind::Deploy));
            let skipped = steps.filter(|step| step.change == StepChange::Unchanged);
            return skipped
                .map(|it| format!("{name} has not repeated {} after a restore", it.service))
                .collect();
        }
        if release.status.phase != ReleasePhase::RolledBack {
            return Vec::new();
        }

        let services = release.services.iter().filter_map(|it| state.service_named(&it.spec.name));
        let differences = services.filter_map(|service| {
            let earlier = self.earlier.get(&(release.id, service.spec.name.clone()))?;
            let (now, data) = (Deployed::of(&service.spec), data_of(state, service));

            let has_data = earlier.data.iter().all(|(volume, id)| data.get(volume) == Some(id));
            (!has_data || !earlier.specs.contains(&now))
                .then(|| format!("{name} was rolled back, but {} has {now:?} on {data:?}", service.spec.name))
        });
        differences.collect()
    }
}
