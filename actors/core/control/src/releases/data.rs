//! Finds the data that the services of a release would no longer see.
//!
//! Admission and the leader both use it, so it covers every origin of a release.

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};

use shoal_model::labels::{is_disposable, is_disposable_at, is_system_path};
use shoal_model::release::{Release, ReleaseService};
use shoal_model::{Mount, MountKind, Reference, Service, Slot, Task};
use shoal_state::storage::implicit_volumes;
use shoal_state::store::State;

use super::change::{Definition, future_spec};

/// A path at which a service would find other data than it has now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DataChange {
    /// The service's key in the release.
    pub key: String,
    /// The path in the container.
    pub target: String,
    /// The volume or the host directory that has the present data.
    pub source: String,
}

impl fmt::Display for DataChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { key, target, source } = self;
        let place = if source.starts_with('/') { "directory" } else { "volume" };

        write!(
            f,
            "{key} would no longer see its data in {target}, which stays in the {place} {source}: keep the \
             earlier mount, or confirm that with --leave-data {source}"
        )
    }
}

/// What a container has at a path and below it.
struct View {
    target: PathBuf,
    /// The name of a volume, the path of a host directory, or empty if each task gets its own.
    source: String,
    /// `source` and the directory within it.
    place: PathBuf,
    /// Whether the service can have written something there that matters.
    is_data: bool,
}

impl View {
    fn of(mount: &Mount, service: &Service) -> Self {
        let is_lasting = match mount.kind {
            MountKind::Volume => mount.files.is_none() || mount.has_unconverted_files(),
            MountKind::Bind => !is_system_path(&mount.source),
            _ => false,
        };

        Self {
            target: PathBuf::from(&mount.target),
            source: mount.source.clone(),
            place: Path::new(&mount.source).join(&mount.subpath),
            is_data: is_lasting && !mount.read_only && !is_disposable(mount, &service.spec.labels),
        }
    }
}

fn sample(service: &Service) -> Task {
    Task::sample(service.id, &service.spec, Slot::Replica(1))
}

/// Returns the mounts of a service, including the anonymous volumes that it keeps.
fn views(state: &State, service: &Service) -> Vec<View> {
    let mounts = service.spec.task.container.mounts.iter();
    let named = mounts.filter(|mount| mount.kind != MountKind::Volume || !mount.source.is_empty());

    let kept = implicit_volumes(state, service, &sample(service)).into_iter();
    let kept = kept.filter(|(_, mount)| mount.directory().is_none()).map(|(name, mount)| View {
        target: mount.target.into(),
        place: PathBuf::from(&name),
        source: name,
        is_data: true,
    });
    named.map(|mount| View::of(mount, service)).chain(kept).collect()
}

/// Returns the innermost mount that has `path`, and the place that the path leads to.
fn resolve<'a>(views: &'a [View], path: &Path) -> Option<(&'a View, PathBuf)> {
    let within = views.iter().filter_map(|view| Some((view, path.strip_prefix(&view.target).ok()?)));
    let (view, rest) = within.max_by_key(|(view, _)| view.target.components().count())?;

    Some((view, view.place.join(rest)))
}

/// Returns whether a service can have stored something in a volume or a host directory.
fn may_have_written(state: &State, service: &Service, source: &str) -> bool {
    if !source.starts_with('/') && !source.contains("{{") {
        return state
            .volume(source)
            .is_some_and(|volume| !volume.copies.is_empty() || !volume.pins.is_empty());
    }

    let is_pinned = || state.volumes().any(|(_, volume)| volume.pins.contains_key(&service.spec.name));
    state.tasks_of_service(service.id).any(|task| task.may_have_run()) || is_pinned()
}

fn changes_of(state: &State, service: &Service, wanted: &ReleaseService) -> Vec<DataChange> {
    let future = Service::new(service.id, future_spec(state, wanted));
    let (before, after) = (views(state, service), views(state, &future));

    // A new mount can hide a part of an existing one.
    let data = before.iter().chain(&after).filter(|view| view.is_data);
    let targets = BTreeSet::from_iter(data.map(|view| &view.target));

    let change = |target: &PathBuf| {
        let (old, place) = resolve(&before, target).filter(|(view, _)| view.is_data)?;
        let target = target.to_str()?;

        // A mount at another path does not count, because the program may still use this one.
        let is_kept = resolve(&after, Path::new(target)).is_some_and(|(_, new)| new == place);
        let is_given_up = is_disposable_at(&sample(&future), target, &future.spec.labels)
            || future
                .spec
                .task
                .container
                .mount_at(target)
                .and_then(|it| it.files.as_ref())
                .is_some_and(|it| it.is_disposable);

        (!is_kept && !is_given_up && may_have_written(state, service, &old.source)).then(|| DataChange {
            key: wanted.key.clone(),
            target: target.to_owned(),
            source: old.source.clone(),
        })
    };
    targets.into_iter().filter_map(change).collect()
}

/// Returns the data that a removed service leaves behind, although a new one takes its place.
fn changes_by_renaming(definition: &Definition<'_>, release: &Release) -> Vec<DataChange> {
    let state = definition.state;
    let removed = if release.prune { definition.omitted() } else { Vec::new() };
    let added = definition.services.iter().filter(|it| state.service_named(&it.spec.name).is_none());

    let mut changes = Vec::new();
    for wanted in added.filter(|it| !it.spec.mode.is_job()) {
        let container = &wanted.spec.task.container;

        for old in &removed {
            let is_same_program = Reference::parse(&old.spec.task.container.image)
                .has_repository_of(&Reference::parse(&container.image));
            let all = changes_of(state, old, wanted).into_iter();
            changes.extend(all.filter(|it| is_same_program || container.mount_at(&it.target).is_some()));
        }
    }

    let mounts = || definition.services.iter().flat_map(|it| &it.spec.task.container.mounts);
    changes.retain(|change| mounts().all(|mount| mount.source != change.source));
    changes
}

/// Returns the changes of data in `release` that its author has not confirmed.
#[must_use]
pub fn unconfirmed_data_changes(state: &State, release: &Release) -> Vec<DataChange> {
    let definition = Definition::of(state, release);
    let deployed = definition.services.iter().filter(|wanted| !definition.skips(wanted));
    let pairs = deployed.filter_map(|wanted| Some((state.service_named(&wanted.spec.name)?, wanted)));

    let changes = pairs.flat_map(|(service, wanted)| changes_of(state, service, wanted));
    let changes = changes.chain(changes_by_renaming(&definition, release));
    changes.filter(|change| !release.accepted.left_data.contains(&change.source)).collect()
}
