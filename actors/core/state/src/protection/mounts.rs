//! Names the writable mounts that no replica or backup can have. All others are pinned volumes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use shoal_model::labels::{ENGINE_SOCKETS, ProtectionPolicy, Storage, is_disposable, is_disposable_at};
use shoal_model::problems::{Problem, ProblemKind, Subject};
use shoal_model::version::ShoalVersion;
use shoal_model::{
    Backing, ImplicitSource, Mount, MountKind, NodeId, Service, ServiceId, ServiceSpec, Slot, Task,
    VolumeScope, WritableKind, WritableMount, is_same_path,
};

use crate::storage::{
    Named, Uncovered, enclosing_directory, implicit_volume_at, is_reported_within, name_mount,
    pinned_volumes, scope_on, storage_of,
};
use crate::store::State;

/// The version from which the state has the mounts that nodes report.
const REPORTED_SINCE: ShoalVersion = ShoalVersion::new(0, 4);

/// A mount with data that is in no pinned volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnprotectedMount {
    pub service: String,
    pub mount: WritableMount,
    pub reason: Uncovered,
}

impl UnprotectedMount {
    /// Returns a text such as `the bind mount of /srv in service db`.
    #[must_use]
    pub fn name(&self) -> String {
        format!("{} in service {}", self.mount, self.service)
    }
}

impl fmt::Display for UnprotectedMount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} is not protected: {}", self.name(), self.reason)
    }
}

/// Returns the unprotected mounts of a running task. Unless its service requests protection, these
/// are only the ones whose data is on its node, and is not the host's own.
#[must_use]
pub fn unprotected_mounts_of(state: &State, task: &Task) -> Vec<UnprotectedMount> {
    let has_mounts = !task.status.mounts().is_empty() || !task.spec.container.mounts.is_empty();
    let service = state.service(task.service_id).filter(|it| has_mounts && !it.spec.mode.is_global());
    let Some(service) = service.filter(|_| task.is_live() && task.status.has_started()) else {
        return Vec::new();
    };

    // Version 0.4 reports a copy of project files only if it had changed when the task started.
    let mut mounts = task.status.mounts().to_vec();
    let unconverted = task.spec.container.mounts.iter().filter(|it| it.has_unconverted_files());
    for Mount { source, target, .. } in unconverted {
        mounts.retain(|it| !is_same_path(&it.target, target));

        let (source, target) = (source.clone(), target.clone());
        mounts.push(WritableMount { kind: WritableKind::Named, source, target, backing: Backing::Local });
    }

    if !is_protected(service) {
        let mut found = classify(state, service, task, mounts);
        found.retain(|it| !matches!(it.reason, Uncovered::Shared | Uncovered::System | Uncovered::Unknown));
        return found;
    }

    // An older node reports nothing.
    let is_unreported =
        |it: &WritableMount| task.status.mounts().iter().all(|own| !is_same_path(&own.target, &it.target));
    mounts.extend(declared(task, Backing::Unknown).filter(is_unreported));
    classify(state, service, task, mounts)
}

/// Returns the unprotected mounts of a service's running tasks, each path once.
#[must_use]
pub fn unprotected_mounts(state: &State, service: &Service) -> Vec<UnprotectedMount> {
    distinct(state.tasks_of_service(service.id).flat_map(|task| unprotected_mounts_of(state, task)))
}

/// Returns the unprotected mounts whose data would be lost together with the nodes in `lost`.
#[must_use]
pub fn mounts_lost_with(state: &State, lost: &BTreeSet<NodeId>) -> Vec<UnprotectedMount> {
    let tasks = lost.iter().flat_map(|node| state.tasks_of_node(*node));
    let mounts = tasks.flat_map(|task| unprotected_mounts_of(state, task));
    distinct(mounts.filter(|it| it.mount.backing != Backing::Shared))
}

/// Returns the problem of a service that can write to a copy of its project files.
#[must_use]
pub fn unconverted_files(service: &Service) -> Option<Problem> {
    let ServiceSpec { task, labels, .. } = &service.spec;
    let mount =
        task.container.mounts.iter().find(|it| it.has_unconverted_files() && !is_disposable(it, labels))?;

    let cause =
        format!("what it writes to {} is in no volume, so it cannot be moved or backed up", mount.target);
    Some(Problem::new(ProblemKind::ProjectFilesUnconverted, Subject::service(service), cause))
}

/// Returns a problem for each protected service whose copies lack some of its data, and for each
/// service with data in its project files.
pub(super) fn problems(state: &State) -> Vec<Problem> {
    let mut found: Vec<_> = state.regular_services().filter_map(|it| unconverted_files(it)).collect();
    for service in state.services().filter(|service| is_protected(service)) {
        let mut causes: Vec<_> = unprotected_mounts(state, service).iter().map(ToString::to_string).collect();

        let is_stateless = |task: &Arc<Task>| {
            task.is_live() && task.is_running_healthy() && storage_of(state, service, task).volumes.is_empty()
        };
        if causes.is_empty() && state.tasks_of_service(service.id).any(is_stateless) {
            causes.push("requests replicas or backups, but has no volume or directory to copy".to_owned());
        }

        if !causes.is_empty() {
            found.push(Problem::new(
                ProblemKind::MountUnprotected,
                Subject::service(service),
                causes.join("; "),
            ));
        }
    }
    found
}

/// Returns the warnings that follow from a protected service's spec, and from its running tasks.
pub(super) fn warnings(state: &State, spec: &ServiceSpec) -> Vec<String> {
    let existing = state.service_named(&spec.name).map(|service| service.id);
    let service = Service::new(existing.unwrap_or_default(), spec.clone());
    let task = Task::sample(ServiceId::default(), spec, Slot::Replica(1));

    let running = existing.into_iter().flat_map(|id| state.tasks_of_service(id)).filter(|it| it.is_live());
    let reported: Vec<_> = running.flat_map(|task| task.status.mounts()).collect();
    let assumed = if state.needs() < REPORTED_SINCE { Backing::Unknown } else { Backing::Local };
    let expected = declared(&task, assumed).map(|mount| {
        let known = reported
            .iter()
            .find(|it| it.source == mount.source || it.kind == mount.kind && it.target == mount.target);
        WritableMount { backing: known.map_or(mount.backing, |it| it.backing), ..mount }
    });

    // The engine has yet to create an anonymous volume.
    let expected = expected.filter(|it| it.kind != WritableKind::Anonymous || it.backing != Backing::Local);
    let found = classify(state, &service, &task, expected.collect());
    let mut warnings: Vec<_> = found.iter().map(ToString::to_string).collect();

    warnings.extend(unknown_mounts_warning(state).map(str::to_owned));

    let storage = storage_of(state, &service, &task);
    if storage == Storage::default() && declared(&task, assumed).next().is_none() {
        warnings.push(format!(
            "service {} mounts no data: only the volumes of its image can be copied",
            spec.name
        ));
    }
    warnings
}

/// Returns a warning for protected services while the state cannot have the mounts of their tasks.
#[must_use]
pub fn unknown_mounts_warning(state: &State) -> Option<&'static str> {
    let warning = "replicas and backups lack anonymous volumes, including those that an image declares, until \
                   the upgrade is finalized: run `shoal cluster update --min-version 0.4`";
    (state.needs() < REPORTED_SINCE).then_some(warning)
}

fn is_protected(service: &Service) -> bool {
    ProtectionPolicy::of(&service.spec.labels).is_some()
}

fn distinct(mounts: impl Iterator<Item = UnprotectedMount>) -> Vec<UnprotectedMount> {
    let by_path: BTreeMap<_, _> =
        mounts.map(|it| ((it.service.clone(), it.mount.target.clone()), it)).collect();
    by_path.into_values().collect()
}

/// Returns the writable mounts in a task's spec, except local named volumes and engine sockets.
fn declared(task: &Task, assumed: Backing) -> impl Iterator<Item = WritableMount> {
    let written = task.spec.container.mounts.iter().filter(|it| !it.read_only && !it.target.contains("{{"));
    written.filter_map(move |mount| {
        let backing = backing_of_driver(mount);
        let kind = match mount.kind {
            MountKind::Bind if !ENGINE_SOCKETS.contains(&mount.source.as_str()) => WritableKind::Bind,
            MountKind::Volume if mount.source.is_empty() => WritableKind::Anonymous,
            MountKind::Volume if backing.is_some() => WritableKind::Named,
            _ => return None,
        };
        let (source, target) = (mount.source.clone(), mount.target.clone());
        Some(WritableMount { kind, source, target, backing: backing.unwrap_or(assumed) })
    })
}

/// Describes a volume's storage from its driver and options, unless that is local.
fn backing_of_driver(mount: &Mount) -> Option<Backing> {
    let (driver, options) = mount.volume_driver.as_ref()?;
    match VolumeScope::of(driver, |key| options.get(key).map(String::as_str)) {
        Some(VolumeScope::Local) => None,
        Some(VolumeScope::Shared) => Some(Backing::Shared),
        None => Some(Backing::Volatile),
    }
}

fn classify(
    state: &State,
    service: &Service,
    task: &Task,
    mounts: Vec<WritableMount>,
) -> Vec<UnprotectedMount> {
    let unprotected = |mut mount: WritableMount| {
        let reason = check(state, service, task, &mount).err()?;
        // The node has reported the link's target.
        if let Some(bind) =
            task.spec.container.mount_at(&mount.target).filter(|_| reason == Uncovered::Linked)
        {
            mount.source.clone_from(&bind.source);
        }
        Some(UnprotectedMount { service: service.spec.name.clone(), mount, reason })
    };
    mounts.into_iter().filter_map(unprotected).collect()
}

/// Succeeds if a mount is or will be a pinned volume, or has no data that matters.
fn check(state: &State, service: &Service, task: &Task, mount: &WritableMount) -> Result<(), Uncovered> {
    let backing =
        task.spec.container.mount_at(&mount.target).and_then(backing_of_driver).unwrap_or(mount.backing);
    if backing == Backing::Volatile || is_disposable_at(task, &mount.target, &service.spec.labels) {
        return Ok(());
    }

    if let Some(files) = task.spec.container.mount_at(&mount.target).and_then(|it| it.files.as_ref()) {
        return if files.is_disposable { Ok(()) } else { Err(Uncovered::ProjectFiles) };
    }

    let scope = task.node_id.and_then(|node| scope_on(state, &mount.source, node));
    if backing == Backing::Shared || scope == Some(VolumeScope::Shared) {
        return Err(Uncovered::Shared);
    }
    if mount.kind == WritableKind::Named && pinned_volumes(state, service, task).contains(&mount.source) {
        return Ok(());
    }

    if let Some(Named { volume, mount: implicit }) = implicit_volume_at(state, service, task, &mount.target) {
        let is_other = matches!(&implicit.source, ImplicitSource::Anonymous(first) if *first != mount.source);
        return if is_other && !mount.source.is_empty() { Err(Uncovered::NameTaken(volume)) } else { Ok(()) };
    }

    if let Some(target) = enclosing_directory(state, service, task, mount) {
        // A report can only mark the mount as unprotected. It never selects the directories to
        // copy.
        let outer = task.status.mounts().iter().find(|it| is_same_path(&it.target, target));
        let leads_out =
            outer.is_some_and(|outer| outer.source != mount.source && !is_reported_within(mount, outer));
        return if leads_out { Err(Uncovered::Linked) } else { Ok(()) };
    }
    name_mount(state, service, task, mount)?;
    if task.node_id.is_some() { Err(Uncovered::Waiting) } else { Ok(()) }
}
