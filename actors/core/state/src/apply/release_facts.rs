//! Records what a release has replaced, and what has happened to its services since.
//!
//! Each fact is stored by the command that makes it true, so no decision has to infer it later.

use std::sync::Arc;

use shoal_model::labels::stack_of;
use shoal_model::release::{PROBATION, Release, ReleasePhase, Replaced, StepChange, StepKind, StepStatus};
use shoal_model::version::ShoalVersion;
use shoal_model::{MountKind, Service, Task, TaskState, Timestamp, VolumePin, is_same_path};

use super::Applying;
use crate::releases::migrated_since;
use crate::store::State;

/// Managers of earlier versions do not record these facts, and all must compute the same state.
pub(super) const SINCE: ShoalVersion = ShoalVersion::new(0, 5);
/// Number of exits in one slot from which its tasks count as crashing.
const CRASHES_MIN: u32 = 3;

/// Returns the state of a service that `step` is about to change.
pub(super) fn replaced_by(state: &State, release: &Release, step: &StepStatus) -> Option<Replaced> {
    let is_new = release.status.step(&step.service, step.kind).is_none();
    let changes = step.change != StepChange::Unchanged && state.needs() >= SINCE;
    let service = state.service_named(&step.service).filter(|_| is_new && changes)?;

    // A `pre_start` command can already have pinned volumes in the name of its service.
    let pinned = state.volumes().filter(|(_, volume)| volume.pins.contains_key(&step.service));
    let volumes = match release.status.replaced.get(&step.service) {
        Some(earlier) => earlier.volumes.clone(),
        None => pinned.map(|(name, _)| name.to_owned()).collect(),
    };

    let mounts =
        state.tasks_of_service(service.id).filter(|task| task.is_live()).flat_map(|it| it.status.mounts());
    Some(Replaced {
        id: service.id,
        spec: service.spec.clone(),
        was_paused: service.has_paused_update(),
        volumes,
        mount_targets: mounts.map(|mount| mount.target.clone()).collect(),
    })
}

/// Returns whether the earlier tasks of a service have used a volume, or could have.
fn was_used(replaced: &Replaced, volume: &str, pin: &VolumePin) -> bool {
    let mounts = |kind, source: &str| {
        let mut all = replaced.spec.task.container.mounts.iter();
        all.any(|it| it.kind == kind && (is_same_path(&it.source, source) || it.source.contains("{{")))
    };

    replaced.volumes.contains(volume)
        || match &pin.implicit {
            None => mounts(MountKind::Volume, volume),
            Some(mount) => match mount.directory() {
                Some(path) => mounts(MountKind::Bind, path),
                None => replaced.mount_targets.iter().any(|target| is_same_path(target, &mount.target)),
            },
        }
}

/// Returns the active release that has changed a service.
fn changed_by<'a>(state: &'a State, service: &Service) -> Option<&'a Arc<Release>> {
    let release = state.releases.active(stack_of(&service.spec.labels)?)?;
    release.status.replaced.contains_key(&service.spec.name).then_some(release)
}

/// Returns whether a release is returning the service of `task` to a spec from before that task's.
pub(super) fn is_being_undone(state: &State, service: &Service, task: &Task) -> bool {
    let is_later = |release: &Arc<Release>| {
        let step = release.status.step(&service.spec.name, StepKind::Deploy);
        step.is_some_and(|step| (step.index..service.task_spec_version).contains(&task.spec_version))
    };

    service.is_rolling_back() && changed_by(state, service).is_some_and(is_later)
}

impl Applying<'_> {
    /// Removes the pins that only the new spec of a service has used, when its release returns it.
    pub(super) fn undo_pins(&mut self, service: &Service) {
        let Some(release) = changed_by(self.state, service).cloned() else { return };
        let Some(replaced) = release.status.replaced.get(&service.spec.name) else { return };

        let unpinned = self.remove_unused_pins(replaced);
        if !unpinned.is_empty() {
            self.note(&release, |status| status.unpinned_volumes.extend(unpinned));
        }
    }

    /// Does the same for the services of which a release has only run the `pre_start` commands, and
    /// returns the volumes.
    pub(super) fn undo_pins_of_commands(&mut self, release: &Release) -> Vec<String> {
        let status = &release.status;
        let unchanged =
            status.replaced.iter().filter(|(name, _)| status.step(name, StepKind::Deploy).is_none());
        let unchanged = unchanged.filter(|(name, _)| release.service_named(name).is_some());

        unchanged.flat_map(|(_, replaced)| self.remove_unused_pins(replaced)).collect()
    }

    /// The tasks keep their claims, so that their nodes keep the data.
    fn remove_unused_pins(&mut self, replaced: &Replaced) -> Vec<String> {
        let name = &replaced.spec.name;
        let pins = self.state.volumes().filter_map(|(volume, it)| Some((volume, it.pins.get(name)?)));
        let unused = pins.filter(|(volume, pin)| !was_used(replaced, volume, pin));
        let unused = unused.map(|(volume, _)| volume.to_owned()).collect::<Vec<String>>();

        for volume in &unused {
            self.change_volume(volume, |volume| drop(volume.pins.remove(name)));
        }
        unused
    }

    /// Attributes the exit of a task to the release that has just deployed it, if its slot keeps failing.
    pub(super) fn record_crash(&mut self, task: &Task) {
        let has_exited = matches!(task.status.state, TaskState::Failed | TaskState::Complete)
            && task.desired <= TaskState::Running
            && !task.status.has_stopped_with_host();
        if !has_exited || task.attempts < CRASHES_MIN - 1 || self.state.needs() < SINCE {
            return;
        }

        let Some(service) = self.state.service(task.service_id).filter(|it| !it.spec.mode.is_job()) else {
            return;
        };
        if task.status.state == TaskState::Complete && !service.spec.is_server() {
            return;
        }

        let name = service.spec.name.clone();
        let is_responsible = |release: &&Arc<Release>| {
            let status = &release.status;
            let step =
                status.step(&name, StepKind::Deploy).filter(|it| it.index == service.task_spec_version);

            step.is_some_and(|step| task.spec_version >= step.index)
                && status.phase == ReleasePhase::Succeeded
                && status.ended_at.is_some_and(|at| self.at.since(at) <= PROBATION)
                && !status.crashing_services.contains(&name)
        };

        let stack = stack_of(&service.spec.labels).unwrap_or_default();
        let responsible = self.state.releases.of_stack(stack).find(is_responsible).cloned();
        if let Some(release) = responsible {
            self.note(&release, |status| _ = status.crashing_services.insert(name));
        }
    }

    /// Makes the migrations of the stacks that use `volume` due again, if they have run since `data_at`.
    pub(super) fn record_restore(&mut self, volume: &str, data_at: Timestamp) {
        let state = &*self.state;
        let stacks = migrated_since(state, volume, data_at).into_iter().filter(|_| state.needs() >= SINCE);
        let releases =
            stacks.filter_map(|it| state.releases.of_stack(it).rfind(|it| it.status.started_at.is_some()));

        for release in Vec::from_iter(releases.cloned()) {
            self.note(&release, |status| status.restored_volume = Some(volume.to_owned()));
        }
    }
}
