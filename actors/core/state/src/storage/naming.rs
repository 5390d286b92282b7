//! Decides which of the mounts that a node reports become implicit volumes, and names them.
//!
//! The report is untrusted. It only selects among the bind mounts of the task's spec, or adds a
//! bounded number of new names that belong to the task's service.

use std::path::{Component, Path};

use shoal_model::labels::{ProtectionPolicy, exclusive_directory, stack_of};
use shoal_model::version::ShoalVersion;
use shoal_model::{
    Backing, ImplicitMount, ImplicitSource, MountKind, Service, ServiceSpec, Task, WritableKind,
    WritableMount, is_anonymous_volume, is_same_path, path_checksum, path_slug,
};

use super::implicit::{anonymous_prefix, directory_prefix, find, may_keep, pins, starting_with};
use super::single_host::is_single_host;
use crate::store::State;

/// Maximum number of anonymous volumes that one slot keeps.
const KEPT_MAX: usize = 16;
/// Earlier managers decide from a node's report whether directories are nested, and all managers
/// must compute the same state.
const NESTED_BY_SPEC_SINCE: ShoalVersion = ShoalVersion::new(0, 5);

/// Why a mount is not copied. Each message follows "is not protected: ", and has a remedy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Uncovered {
    #[error(
        "each task starts with an empty one. Mount a named volume there, or add the label shoal.volume.backup"
    )]
    NotKept,
    #[error("each node has its own data. Use a volume or a directory with {{{{.Task.Slot}}}} in its name")]
    PerNode,
    #[error("it is on shared storage, or has a driver or driver options. Back it up where it is stored")]
    Shared,
    #[error(
        "its source is a symbolic link that leads out of another mounted directory. Mount the link's target instead"
    )]
    Linked,
    #[error("it is a single file. Mount its directory instead")]
    File,
    #[error("it belongs to the host's system or engine. Mount a directory that only has the service's data")]
    System,
    #[error(
        "its node has not examined it. Finalize the cluster's upgrade, and run the daemon as root on the engine's host"
    )]
    Unknown,
    #[error("volume {0} already has other data. Mount that volume there, or remove it")]
    NameTaken(String),
    #[error("it exceeds a limit, or its path has a template. Mount a named volume there")]
    Limit,
    #[error(
        "another task may replace its own, or the tenant has too many volumes. Finish the update, or raise the quota"
    )]
    Waiting,
    #[error(
        "version 0.4 has deployed it as a copy of project files, so what the service writes there is only \
         on this node. Run `shoal deploy`, which makes it a volume"
    )]
    ProjectFiles,
}

/// The implicit volume for a mount.
pub(crate) struct Named {
    pub(crate) volume: String,
    pub(crate) mount: ImplicitMount,
}

/// Returns the implicit volume that a task has at a path in its container.
pub(crate) fn implicit_volume_at(
    state: &State,
    service: &Service,
    task: &Task,
    target: &str,
) -> Option<Named> {
    let found = find(state, service, task).into_iter().find(|it| is_same_path(&it.mount.target, target))?;
    Some(Named { volume: found.name, mount: found.mount })
}

/// Returns the target of the bind mount whose directory is a volume and has that of `mount` in it,
/// so that its copies include the latter. As a volume of its own, `mount` would be overwritten
/// twice by a restore.
pub(crate) fn enclosing_directory<'a>(
    state: &State,
    service: &Service,
    task: &'a Task,
    mount: &WritableMount,
) -> Option<&'a str> {
    let is_volume = |target: &&str| implicit_volume_at(state, service, task, target).is_some();
    if state.needs() < NESTED_BY_SPEC_SINCE {
        let outers = task.status.mounts().iter().filter(|outer| outer.kind == WritableKind::Bind);
        let outers = outers.filter(|outer| is_reported_within(mount, outer));
        return outers.map(|outer| outer.target.as_str()).find(is_volume);
    }

    let inner = bind_source(task, &mount.target)?;
    let contains = |outer: &Path| outer != inner && inner.starts_with(outer);
    let targets = task.spec.container.mounts.iter().map(|outer| outer.target.as_str());
    targets.filter(|target| bind_source(task, target).is_some_and(contains)).find(is_volume)
}

/// Returns a number that is lower for a directory than for those in it.
pub(crate) fn nesting_depth(state: &State, task: &Task, mount: &WritableMount) -> usize {
    if state.needs() < NESTED_BY_SPEC_SINCE {
        return mount.source.len();
    }
    bind_source(task, &mount.target).map_or(0, |source| source.components().count())
}

/// Returns whether the node has found the source of `inner` in that of `outer`.
pub(crate) fn is_reported_within(inner: &WritableMount, outer: &WritableMount) -> bool {
    inner.source.strip_prefix(outer.source.as_str()).is_some_and(|rest| rest.starts_with('/'))
}

/// Returns the source of the bind mount at `target` in the task's spec, unless it contains `..`.
fn bind_source<'a>(task: &'a Task, target: &str) -> Option<&'a Path> {
    let bind = task.spec.container.mount_at(target).filter(|it| it.kind == MountKind::Bind)?;
    Some(Path::new(&bind.source)).filter(|path| path.components().all(|it| it != Component::ParentDir))
}

/// Returns the implicit volume that a mount of a task would become.
///
/// # Errors
/// Returns the reason why the mount cannot be one.
pub(crate) fn name_mount(
    state: &State,
    service: &Service,
    task: &Task,
    mount: &WritableMount,
) -> Result<Named, Uncovered> {
    match (mount.backing, mount.kind) {
        (Backing::Shared, _) => Err(Uncovered::Shared),
        (_, WritableKind::Named) => Err(Uncovered::PerNode),
        (Backing::File, _) => Err(Uncovered::File),
        (Backing::System | Backing::Volatile, _) => Err(Uncovered::System),
        (Backing::Unknown, _) => Err(Uncovered::Unknown),
        (Backing::Local, WritableKind::Anonymous) => name_anonymous(state, service, task, mount),
        (Backing::Local, WritableKind::Bind) => name_directory(state, service, task, &mount.target),
    }
}

fn name_anonymous(
    state: &State,
    service: &Service,
    task: &Task,
    mount: &WritableMount,
) -> Result<Named, Uncovered> {
    let WritableMount { source, target, .. } = mount;
    let keeps =
        |spec: &ServiceSpec| ProtectionPolicy::of(&spec.labels).is_some() || is_single_host(state, spec);
    if !volume_owner(state, service, target).is_some_and(keeps) {
        return Err(Uncovered::NotKept);
    }
    if !may_keep(service, task, target) {
        return Err(Uncovered::Shared);
    }

    let prefix = anonymous_prefix(state, service, task.slot);
    let slug = path_slug(target);
    let is_unambiguous = format!("/{}", slug.replace('-', "/")) == *target;
    let volume = if is_unambiguous {
        format!("{prefix}{slug}")
    } else {
        format!("{prefix}{slug}-{:08x}", path_checksum(target))
    };
    let volume = next_name(state, service, volume);
    if state.volume(&volume).is_some() {
        return Err(Uncovered::NameTaken(volume));
    }

    let tenant = task.spec.confinement.as_ref().map(|confinement| &confinement.tenant);
    let is_valid = is_anonymous_volume(source)
        && target.len() + size_of::<char>() < WritableMount::PATH_BYTES_MAX
        && state.tenants.reserving(&volume).map(|holder| &holder.name) == tenant
        && pins(state, service, prefix).count() < KEPT_MAX;
    let mount = ImplicitMount { target: target.clone(), source: ImplicitSource::Anonymous(source.clone()) };
    is_valid.then_some(Named { volume, mount }).ok_or(Uncovered::Limit)
}

/// Returns `name`, or a numbered variant if a failed release has left a volume with that name.
fn next_name(state: &State, service: &Service, name: String) -> String {
    let releases = || state.releases().of_stack(stack_of(&service.spec.labels).unwrap_or_default());
    let is_left = |name: &String| releases().any(|release| release.status.unpinned_volumes.contains(name));

    let mut names = [name.clone()].into_iter().chain((2..).map(|number| format!("{name}-{number}")));
    names.find(|name| !is_left(name)).unwrap_or_else(|| name.clone())
}

/// Returns the spec of the service that would keep the anonymous volume at `target`. For a
/// `pre_start` step, that is the service that its release is about to create.
fn volume_owner<'a>(state: &'a State, service: &'a Service, target: &str) -> Option<&'a ServiceSpec> {
    let Some(job) = &service.one_off else { return Some(&service.spec) };
    let release = state.releases().active(stack_of(&service.spec.labels)?)?;
    let parent = &release.service_named(&job.parent)?.spec;

    // The service's tasks would be rejected for a volume that only the step's image declares.
    let container = &parent.task.container;
    let has_volume =
        container.image == service.spec.task.container.image || container.mount_at(target).is_some();
    (has_volume && !parent.mode.is_global()).then_some(parent)
}

fn name_directory(state: &State, service: &Service, task: &Task, target: &str) -> Result<Named, Uncovered> {
    if service.spec.task.confinement.is_some() {
        return Err(Uncovered::System);
    }
    let bind = task.spec.container.mount_at(target).ok_or(Uncovered::Limit)?;
    let path = exclusive_directory(bind, task, &service.spec).ok_or(Uncovered::PerNode)?.name;

    // Services share a volume if they write to one directory of one node. On different nodes, the
    // same path has different data.
    let prefix = directory_prefix(&path);
    let shared = starting_with(state, prefix.clone()).find(|(_, volume)| {
        volume.directory() == Some(path.as_str())
            && volume.pins.values().any(|pin| Some(pin.node) == task.node_id)
    });
    let own = || format!("{prefix}{:08x}", path_checksum(&format!("{}{path}", service.workload_name())));
    let volume = shared.map_or_else(own, |(name, _)| name.clone());

    let mount = ImplicitMount { target: bind.target.clone(), source: ImplicitSource::Directory(path) };
    Ok(Named { volume, mount })
}

/// Returns whether `name` has the form of an implicit volume's name. A task uses such a volume only
/// through its pin, so a new volume with that name is not mounted.
#[must_use]
pub fn is_implicit_name(name: &str) -> bool {
    let is_checksum = |text: &str| text.len() == 8 && u32::from_str_radix(text, 16).is_ok();
    let is_directory = name.starts_with("bind-") && name.rsplit('-').next().is_some_and(is_checksum);

    let parts: Vec<&str> = name.split('.').collect();
    is_directory || matches!(parts[..], [_service, slot, _path] if slot.parse::<u64>().is_ok())
}
