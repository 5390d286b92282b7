//! Classifies the mounts of a task, taking the disposable volumes of its service into account.

use std::collections::BTreeSet;

use crate::labels::{LabelError, Labels, STACK_LABEL, VOLUME_DISPOSABLE, VOLUME_SINGLE_HOST};
use crate::objects::{
    Mount, MountKind, NodeId, ServiceId, ServiceMode, ServiceSpec, Slot, Task, TaskId, VolumeScope,
    is_same_path,
};
use crate::template::{Expansion, NodeAttributes};

/// Projects often mount these without `:ro`. Applications do keep data elsewhere in `/etc` and `/usr`.
const HOST_PATHS: [&str; 17] = [
    "/dev",
    "/etc/group",
    "/etc/hosts",
    "/etc/localtime",
    "/etc/machine-id",
    "/etc/passwd",
    "/etc/resolv.conf",
    "/etc/ssl/certs",
    "/etc/timezone",
    "/lib",
    "/proc",
    "/run",
    "/sys",
    "/usr/bin",
    "/usr/share/zoneinfo",
    "/var/lib/docker/containers",
    "/var/run",
];

/// A mounted named volume whose data may be local to one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeMount {
    /// The name with its templates expanded.
    pub name: String,
    pub is_writable: bool,
    /// Whether the name is a template that expands differently for each slot.
    pub is_per_slot: bool,
}

/// The mounts of a task that outlive it. Excludes tmpfs, anonymous and disposable volumes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Storage {
    pub volumes: Vec<VolumeMount>,
    /// Whether any such mount is writable, including bind mounts and shared volumes.
    pub is_writable: bool,
}

impl Storage {
    /// Classifies the mounts of `task`, given the labels of its service.
    #[must_use]
    pub fn of(task: &Task, labels: &Labels) -> Self {
        let mut storage = Self::default();
        for mount in &task.spec.container.mounts {
            if mount.kind == MountKind::Bind {
                storage.is_writable |= !mount.read_only;
            }
            let Some(scope) = scope(mount) else { continue };
            if is_disposable(mount, labels) {
                continue;
            }
            let name = VolumeName::of(mount, task, labels);
            if name.is_per_task {
                continue;
            }
            storage.is_writable |= !mount.read_only;
            if scope == VolumeScope::Local && !name.is_per_node {
                let VolumeName { text: name, is_per_slot, .. } = name;
                storage.volumes.push(VolumeMount { name, is_writable: !mount.read_only, is_per_slot });
            }
        }
        storage
    }

    /// Classifies the mounts of one slot of a service. The slot does not need to have a task.
    #[must_use]
    pub fn of_slot(id: ServiceId, spec: &ServiceSpec, slot: Slot) -> Self {
        let task = Task::sample(id, spec, slot);
        Self::of(&task, &spec.labels)
    }
}

/// Returns the names of the volumes that a task mounts writable, for comparison with other tasks on
/// its node.
#[must_use]
pub fn written_volumes(task: &Task) -> BTreeSet<String> {
    let mounts = task.spec.container.mounts.iter();
    let written = mounts.filter(|mount| !mount.read_only && scope(mount).is_some());
    let named = written.map(|mount| VolumeName::of(mount, task, &Labels::new()).text);
    named.chain(task.implicit_volumes.keys().cloned()).collect()
}

/// Returns the volume names under which a node reports its copies of a task's project files.
pub fn files_volumes(task: &Task) -> impl Iterator<Item = &str> {
    task.spec.container.mounts.iter().filter(|it| it.files.is_some()).map(|it| it.source.as_str())
}

/// Returns the mounts in which a task keeps data that is only on its node, and in no volume. See
/// [`Mount::has_unconverted_files`].
pub fn unconverted_mounts<'a>(task: &'a Task, labels: &'a Labels) -> impl Iterator<Item = &'a Mount> {
    task.spec.container.mounts.iter().filter(|it| it.has_unconverted_files() && !is_disposable(it, labels))
}

/// Returns whether the service runs one task at a time, except during updates.
#[must_use]
pub const fn has_one_writer(mode: &ServiceMode) -> bool {
    match *mode {
        ServiceMode::Replicated { replicas } => replicas <= 1,
        ServiceMode::ReplicatedJob { completions, concurrent } => completions <= 1 || concurrent <= 1,
        ServiceMode::Global | ServiceMode::GlobalJob => false,
    }
}

/// Returns a volume that two tasks of one slot must not write to concurrently, if any. Shared
/// storage that several replicas already write to is exempt.
#[must_use]
pub fn exclusive_volume(spec: &ServiceSpec) -> Option<String> {
    let task = Task::sample(ServiceId::default(), spec, Slot::Replica(1));
    let is_single = spec.mode.slots() == Some(1);
    let mounts =
        spec.task.container.mounts.iter().filter(|it| !it.read_only && !is_disposable(it, &spec.labels));
    mounts.filter_map(|mount| Some((scope(mount)?, VolumeName::of(mount, &task, &spec.labels)))).find_map(
        |(scope, name)| {
            let is_exclusive = scope == VolumeScope::Local || is_single || name.is_per_slot;
            (is_exclusive && !name.is_per_task).then_some(name.text)
        },
    )
}

/// Returns the source of a writable bind mount whose data the service has on only one node. The
/// path is normalized, and its templates are expanded unless they depend on the node.
#[must_use]
pub fn exclusive_directory(mount: &Mount, task: &Task, spec: &ServiceSpec) -> Option<VolumeMount> {
    if mount.kind != MountKind::Bind
        || mount.read_only
        || spec.mode.is_global()
        || is_disposable(mount, &spec.labels)
    {
        return None;
    }

    let VolumeName { text, is_per_task, is_per_node, is_per_slot } =
        VolumeName::of(mount, task, &spec.labels);
    let is_exclusive = has_one_writer(&spec.mode)
        || (is_per_slot || VOLUME_SINGLE_HOST.stored_or_default(&spec.labels)) && !is_per_node;
    let path = if is_per_node { &mount.source } else { &text };
    let name =
        path.split('/').filter(|part| !matches!(*part, "" | ".")).flat_map(|part| ["/", part]).collect();
    (is_exclusive && !is_per_task).then_some(VolumeMount { name, is_writable: true, is_per_slot })
}

/// Returns whether a bind mount of `path` is for access to the host, not for an application's data.
#[must_use]
pub fn is_system_path(path: &str) -> bool {
    HOST_PATHS.iter().any(|own| paths_overlap(own, path))
}

/// Returns whether one of two paths is or contains the other.
#[must_use]
pub fn paths_overlap(first: &str, second: &str) -> bool {
    let is_name = |part: &&str| !matches!(*part, "" | ".");
    first.split('/').filter(is_name).zip(second.split('/').filter(is_name)).all(|(a, b)| a == b)
}

/// Returns whether the data at a path in a task's container may be lost.
#[must_use]
pub fn is_disposable_at(task: &Task, target: &str, labels: &Labels) -> bool {
    let is_listed = |item: &str| item == "*" || item.starts_with('/') && is_same_path(item, target);
    VOLUME_DISPOSABLE.items(labels).any(is_listed)
        || task.spec.container.mount_at(target).is_some_and(|mount| is_disposable(mount, labels))
}

/// Validates the disposable volumes of a service.
///
/// # Errors
/// Returns an error if the label names a volume that the service does not mount.
pub(super) fn validate(spec: &ServiceSpec) -> Result<(), LabelError> {
    let labels = &spec.labels;
    let volumes = || spec.task.container.mounts.iter().filter(|mount| mount.kind == MountKind::Volume);
    // The image can have a volume at any path.
    let is_known = |item: &str| {
        item == "*" || item.starts_with('/') || volumes().any(|mount| identifies(item, mount, labels))
    };
    match VOLUME_DISPOSABLE.items(labels).find(|item| item.is_empty() || !is_known(item)) {
        None => Ok(()),
        Some(item) => Err(LabelError::new(
            VOLUME_DISPOSABLE.key,
            format!("invalid volume {item:?}: expected the name or path of a mounted volume, or \"*\""),
        )),
    }
}

/// Returns whether the data of a mount may be lost.
#[must_use]
pub fn is_disposable(mount: &Mount, labels: &Labels) -> bool {
    VOLUME_DISPOSABLE.items(labels).any(|item| item == "*" || identifies(item, mount, labels))
}

fn identifies(item: &str, mount: &Mount, labels: &Labels) -> bool {
    let in_stack = |stack: &String| mount.source.strip_prefix(stack.as_str())?.strip_prefix('_');
    let is_path = |path: &str| item.starts_with('/') && path.starts_with('/') && is_same_path(item, path);
    item == mount.source
        || item == mount.target
        || is_path(&mount.source)
        || is_path(&mount.target)
        || labels.get(STACK_LABEL).and_then(in_stack) == Some(item)
}

/// Returns the scope of a named volume mount, or `None` for project files and other mounts.
fn scope(mount: &Mount) -> Option<VolumeScope> {
    if mount.kind != MountKind::Volume || mount.source.is_empty() || mount.files.is_some() {
        return None;
    }
    match &mount.volume_driver {
        Some((driver, options)) => VolumeScope::of(driver, |key| options.get(key).map(String::as_str)),
        None => Some(VolumeScope::Local),
    }
}

/// A volume name and the inputs that its template depends on.
#[derive(Default)]
struct VolumeName {
    /// The name, with templates expanded using placeholder values for the node.
    text: String,
    is_per_task: bool,
    is_per_node: bool,
    is_per_slot: bool,
}

impl VolumeName {
    /// Finds the dependencies by expanding the template with one input changed at a time.
    fn of(mount: &Mount, task: &Task, labels: &Labels) -> Self {
        if !mount.source.contains("{{") {
            return Self { text: mount.source.clone(), ..Self::default() };
        }
        let expand = |task: &Task, node: u128, text: &str| {
            let node =
                NodeAttributes { id: NodeId::from_u128(node), hostname: text, os: text, architecture: text };
            // If expansion fails, the node will reject the task, so the name does not matter.
            Expansion::new(task, &node, labels).mount_source(mount).unwrap_or_else(|_| mount.source.clone())
        };
        let text = expand(task, 0, "a");
        let other_task = Task { id: TaskId::from_u128(task.id.as_u128() ^ 1), ..task.clone() };
        let other_slot = Task { slot: Slot::Replica(0), ..task.clone() };
        Self {
            is_per_task: expand(&other_task, 0, "a") != text,
            is_per_node: expand(task, 1, "b") != text,
            is_per_slot: expand(&other_slot, 0, "a") != text,
            text,
        }
    }
}

#[cfg(test)]
mod tests;
