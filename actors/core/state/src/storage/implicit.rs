//! Finds the implicit volumes of a task. See [`ImplicitMount`].
//!
//! They are recorded in pins, which outlive their service. Their names start with the service or
//! the host path, so finding them needs no index.

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_model::labels::{Storage, VolumeMount, exclusive_directory, has_one_writer, is_disposable_at};
use shoal_model::{
    ImplicitMount, ImplicitSource, Mount, MountKind, Service, Slot, Task, Volume, VolumePin, path_slug,
};

use crate::store::State;

/// An implicit volume of one task.
pub(super) struct Implicit {
    pub(super) name: String,
    pub(super) mount: ImplicitMount,
    is_per_slot: bool,
}

/// Returns the mounts of a task that outlive it, including its implicit volumes.
#[must_use]
pub fn storage_of(state: &State, service: &Service, task: &Task) -> Storage {
    let mut storage = Storage::of(task, &service.spec.labels);
    for Implicit { name, is_per_slot, .. } in find(state, service, task) {
        storage.volumes.push(VolumeMount { name, is_writable: true, is_per_slot });
        storage.is_writable = true;
    }
    storage
}

/// Like [`storage_of`], for a slot that does not need to have a task.
#[must_use]
pub fn storage_of_slot(state: &State, service: &Service, slot: Slot) -> Storage {
    storage_of(state, service, &Task::sample(service.id, &service.spec, slot))
}

/// Returns whether any slot of a service has kept an anonymous volume.
#[must_use]
pub fn keeps_volumes(state: &State, service: &Service) -> bool {
    pins(state, service, format!("{}.", service.workload_name())).next().is_some()
}

/// Returns the implicit volumes of a task, by name.
#[must_use]
pub fn implicit_volumes(state: &State, service: &Service, task: &Task) -> BTreeMap<String, ImplicitMount> {
    find(state, service, task).into_iter().map(|it| (it.name, it.mount)).collect()
}

/// Returns a volume's name for messages, with the mount that it stands for.
#[must_use]
pub fn described(state: &State, volume: &str) -> String {
    match state.volume(volume).and_then(Volume::implicit) {
        Some(mount) => format!("{volume} ({mount})"),
        None => volume.to_owned(),
    }
}

pub(super) fn find(state: &State, service: &Service, task: &Task) -> Vec<Implicit> {
    if state.volumes.is_empty() || service.spec.mode.is_global() {
        return Vec::new();
    }

    let mut found = anonymous(state, service, task);
    found.extend(task.spec.container.mounts.iter().filter_map(|it| directory(state, service, task, it)));
    found
}

fn directory(state: &State, service: &Service, task: &Task, bind: &Mount) -> Option<Implicit> {
    let VolumeMount { name: path, is_per_slot, .. } = exclusive_directory(bind, task, &service.spec)?;
    let (name, _) = pins(state, service, directory_prefix(&path))
        .find(|(_, pin)| pin.implicit.as_ref().and_then(ImplicitMount::directory) == Some(path.as_str()))?;

    let mount = ImplicitMount { target: bind.target.clone(), source: ImplicitSource::Directory(path) };
    Some(Implicit { name: name.clone(), mount, is_per_slot })
}

fn anonymous(state: &State, service: &Service, task: &Task) -> Vec<Implicit> {
    let mut found = Vec::new();
    for (name, pin) in pins(state, service, anonymous_prefix(state, service, task.slot)) {
        let Some(mount) = pin.implicit.clone().filter(|it| may_keep(service, task, &it.target)) else {
            continue;
        };

        let is_rival = |other: &Arc<Task>| {
            let is_other_slot = other.slot != task.slot && !shares_with_one_off(state, task, other);
            is_other_slot && other.is_live() && other.implicit_volumes.contains_key(name)
        };
        if task.implicit_volumes.contains_key(name) || !state.tasks_of_node(pin.node).any(is_rival) {
            found.push(Implicit { name: name.clone(), mount, is_per_slot: true });
        }
    }
    found
}

/// Returns whether either task is a one-off job's, whose slot number says nothing about its data.
fn shares_with_one_off(state: &State, task: &Task, other: &Task) -> bool {
    [task, other].iter().filter_map(|it| state.service(it.service_id)).any(|it| it.one_off.is_some())
}

/// Returns whether the spec leaves `target` to an anonymous local volume whose data matters.
pub(super) fn may_keep(service: &Service, task: &Task, target: &str) -> bool {
    let is_plain = |mount: &Mount| {
        let has_driver = mount
            .volume_driver
            .as_ref()
            .is_some_and(|(driver, options)| !matches!(driver.as_str(), "" | "local") || !options.is_empty());
        mount.kind == MountKind::Volume && mount.source.is_empty() && !has_driver
    };
    task.spec.container.mount_at(target).is_none_or(is_plain)
        && !is_disposable_at(task, target, &service.spec.labels)
}

pub(super) fn starting_with(state: &State, prefix: String) -> impl Iterator<Item = (&String, &Arc<Volume>)> {
    state.volumes.range(prefix.clone()..).take_while(move |(name, _)| name.starts_with(&prefix))
}

/// Returns a service's pins of the implicit volumes whose names start with `prefix`.
pub(super) fn pins<'a>(
    state: &'a State,
    service: &'a Service,
    prefix: String,
) -> impl Iterator<Item = (&'a String, &'a VolumePin)> {
    starting_with(state, prefix)
        .filter_map(|(name, volume)| Some((name, volume.pins.get(service.workload_name())?)))
        .filter(|(_, pin)| pin.implicit.is_some())
}

/// Returns the start of the names of a slot's anonymous volumes, such as `db.1.`. A single replica
/// keeps its data even if the number of its slot changes.
pub(super) fn anonymous_prefix(state: &State, service: &Service, slot: Slot) -> String {
    let name = service.workload_name();
    let own = format!("{}.", slot.of(name));
    if !has_one_writer(&service.spec.mode) || pins(state, service, own.clone()).next().is_some() {
        return own;
    }

    let first = pins(state, service, format!("{name}.")).find_map(|(volume, _)| volume.rsplit_once('.'));
    first.map_or(own, |(slot, _)| format!("{slot}."))
}

/// Without an underscore, the name of a host directory never belongs to a tenant.
pub(super) fn directory_prefix(path: &str) -> String {
    format!("bind-{}-", path_slug(path))
}
