//! Schedules drills, and isolates their containers from production.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use shoal_model::labels::{SHM_SIZE, VOLUME_DRILL_COMMAND, VOLUME_DRILL_TIMEOUT};
use shoal_model::template::{Expansion, NodeAttributes, TaskFile, TemplateError};
use shoal_model::{
    Checkout, ContainerSpec, DrillId, EngineNetwork, ImplicitMount, Mount, MountKind, Node, NodeId,
    ProjectFiles, Secret, Service, Slot, Task, TaskId, TaskSpec, Timestamp, is_same_path,
};
use shoal_state::protection::{Drills, Group, ServiceCheck, drill_interval, drill_node, drills_of};
use shoal_state::storage::{DrillCheck, DrillCommand, ScratchVolume, implicit_volumes, storage_of_slot};
use shoal_state::store::State;

use super::{
    Inventory, Job, JobVersion, PlannedJob, Planner, SelectionError, Snapshot, Wanted, select_backup,
    spec_version,
};

/// Time after a failed drill at which a newer backup is tested, if the interval is longer.
const RETEST_DELAY: Duration = Duration::from_secs(3600);
/// Time for which a user's command is repeated if nothing shows that its container is ready.
const UNPROBED_START_MAX: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CheckError {
    #[error("the backup lacks volume {0}: run `shoal volume backup {0}`")]
    NotInBackup(String),
    #[error("service {0} no longer mounts the volumes")]
    NotMounted(String),
    #[error("secret or config {0} was removed")]
    ContentRemoved(String),
    #[error("failed to expand the template in {field}: {error}")]
    Template { field: String, error: TemplateError },
}

impl Planner<'_> {
    pub(super) fn drill(&mut self, group: &Group<'_>) {
        let state = self.state;
        // Recording a scheduled drill must not finalize an upgrade. A user's request has done so.
        if state.protection().offsite.is_none() || state.needs() < Drills::SINCE {
            return;
        }

        let Drills { status, request, last } = drills_of(state, group);
        let backed_up_at =
            group.volumes.iter().map(|it| state.protection().of(it).backups.succeeded_at).min().flatten();
        let has_newer_backup =
            last.is_some_and(|it| it.failure.is_some() && backed_up_at > status.succeeded_at);
        let due_at = match drill_interval(group).filter(|_| backed_up_at.is_some()) {
            _ if request.is_some() => self.now,
            Some(interval) if has_newer_backup => self.due_at(&status, interval.min(RETEST_DELAY)),
            Some(interval) => self.due_at(&status, interval),
            None => return,
        };

        let requested_at = status.requested_at;
        let node = drill_node(state, group, request.as_ref());
        self.plan.jobs.push(PlannedJob {
            job: Job::Drill { volumes: group.volumes.clone(), node, requested_at },
            due_at: Some(due_at),
            version: JobVersion { spec_version: spec_version(group), requested_at },
        });
    }
}

/// Returns the request for a check on `node`. `scratch` has the name of the scratch volume for each
/// volume in the backup.
///
/// # Errors
/// Fails if the container would not get the group's data, or its secrets and configs.
pub fn plan_check(
    state: &State,
    group: &Group<'_>,
    node: &Node,
    scratch: &BTreeMap<String, String>,
    ServiceCheck { service, command, timeout }: ServiceCheck<'_>,
) -> Result<DrillCheck, CheckError> {
    if let Some(missing) = group.volumes.iter().find(|volume| !scratch.contains_key(*volume)) {
        return Err(CheckError::NotInBackup(missing.clone()));
    }
    let task =
        task_of(state, group, service).ok_or_else(|| CheckError::NotMounted(service.spec.name.clone()))?;

    let mut contents = Vec::new();
    for grant in &task.spec.container.grants {
        let content =
            state.content(grant.content).ok_or_else(|| CheckError::ContentRemoved(grant.name.clone()))?;
        contents.push((
            TaskFile { grant: grant.clone(), data: content.spec.data.clone() },
            content.spec.is_template,
        ));
    }

    let description = node.description.clone().unwrap_or_default();
    let expansion = Expansion::new(&task, &NodeAttributes::of(node.id, &description), &service.spec.labels);
    let invalid =
        |(field, error): (String, TemplateError)| CheckError::Template { field, error: error.redacted() };
    let mut container = expansion.container().map_err(invalid)?;
    let files = expansion.files(&container.env, contents).map_err(invalid)?;

    let mut implicit = implicit_volumes(state, service, &task);
    for (name, ImplicitMount { target, .. }) in implicit.clone() {
        container.mounts.retain(|mount| !is_same_path(&mount.target, &target));
        container.mounts.push(Mount { kind: MountKind::Volume, source: name, target, ..Mount::default() });
    }
    for directory in group.volumes.iter().filter_map(|name| state.volume(name)?.directory()) {
        container.mounts.retain(|mount| !binds_part_of(mount, directory));
    }

    // Only a worker vouches for the other paths, so the node compares them with the image.
    implicit.retain(|_, mount| task.spec.container.mount_at(&mount.target).is_none());

    let spec = Arc::new(isolate(&task.spec, container, scratch));
    Ok(DrillCheck {
        task: Task { spec, implicit_volumes: implicit, ..task },
        files: files.into_iter().map(|file| file.data).collect(),
        command,
        timeout,
    })
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BackupRunError {
    #[error("service {0} has no volume with backups: see `shoal volume ls`")]
    NoVolume(String),
    #[error("no node that may have the data of service {0} is ready")]
    NoNode(String),
    #[error(transparent)]
    Selection(#[from] SelectionError),
    #[error(transparent)]
    Check(#[from] CheckError),
}

/// A user's command for the data of a backup.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BackupCommand {
    /// The start of the ID of any backup in the service's group. `None` selects the default.
    pub backup: Option<String>,
    pub words: Vec<String>,
    pub env: Vec<String>,
    pub user: Option<String>,
    pub dir: Option<String>,
}

/// A drill that runs a user's command instead of a check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupRun {
    pub node: NodeId,
    /// The position of each is the number of its scratch volume.
    pub snapshots: Vec<Snapshot>,
    pub command: DrillCommand,
}

impl BackupRun {
    /// Plans the run in an isolated container of `service`. `id` must be random.
    ///
    /// # Errors
    /// Fails if the service has no such backup, or cannot run on it.
    pub fn new(
        state: &State,
        inventory: &Inventory,
        service: &Service,
        request: BackupCommand,
        id: DrillId,
        now: Timestamp,
    ) -> Result<Self, BackupRunError> {
        let BackupCommand { backup, words, env, user, dir } = request;
        let name = || service.spec.name.clone();

        let pinned = state.volumes().filter(|(_, it)| it.pins.contains_key(&service.spec.name));
        let has_backup = |volume: &&str| {
            let mut own = inventory.snapshots.iter().filter(|it| it.volume.as_deref() == Some(*volume));
            own.any(|it| it.id.starts_with(backup.as_deref().unwrap_or_default()))
        };
        let volume = pinned.map(|(volume, _)| volume).min_by_key(|volume| !has_backup(volume));
        let (volume, group) = volume
            .and_then(|volume| Some((volume, Group::of(state, volume)?)))
            .ok_or_else(|| BackupRunError::NoVolume(name()))?;

        let wanted = Wanted { volume, id: backup.as_deref(), whole_group: true };
        let snapshots = select_backup(inventory, state, wanted, now)?;
        let node = drill_node(state, &group, None).and_then(|node| state.node(node));
        let node = node.ok_or_else(|| BackupRunError::NoNode(name()))?;

        let probe = probe_of(service);
        let timeout = VOLUME_DRILL_TIMEOUT.stored_or_default(&service.spec.labels);
        let timeout = if probe.is_empty() { timeout.min(UNPROBED_START_MAX) } else { timeout };
        let check = ServiceCheck { service, command: String::new(), timeout };
        let container = plan_check(state, &group, node, &scratch_names(&snapshots, id, node.id), check)?;

        let env = env.into_iter().map(|it| Secret(it.into_bytes())).collect();
        let command = DrillCommand { id, container, probe, words, env, user, dir };
        Ok(Self { node: node.id, snapshots, command })
    }
}

/// Returns the scratch volume on `node` for the volume of each snapshot.
#[must_use]
pub fn scratch_names(snapshots: &[Snapshot], drill: DrillId, node: NodeId) -> BTreeMap<String, String> {
    let entry = |(number, snapshot): (usize, &Snapshot)| {
        Some((snapshot.volume.clone()?, ScratchVolume { drill, number }.name(node)))
    };
    snapshots.iter().enumerate().filter_map(entry).collect()
}

/// Returns the service's health check, or else the command of its drills.
fn probe_of(service: &Service) -> Vec<String> {
    let shell = |command: &str| ["sh", "-c", command].map(str::to_owned).to_vec();
    let test = service.spec.task.container.healthcheck.as_ref().map_or(&[][..], |it| &it.test);

    match test {
        [kind, words @ ..] if kind == "CMD" => words.to_vec(),
        [kind, command] if kind == "CMD-SHELL" => shell(command),
        _ => VOLUME_DRILL_COMMAND.stored(&service.spec.labels).map(|it| shell(&it)).unwrap_or_default(),
    }
}

/// Even a read-only mount of production's directory could make the check of a bad backup pass.
fn binds_part_of(mount: &Mount, directory: &str) -> bool {
    let source = Path::new(&mount.source);
    mount.kind == MountKind::Bind
        && (source.starts_with(directory) || Path::new(directory).starts_with(source))
}

/// Returns a task of the service's current revision, for the slot that mounts the group's volumes.
fn task_of(state: &State, group: &Group<'_>, service: &Service) -> Option<Task> {
    let spec = &service.spec;
    let live = || state.tasks_of_service(service.id).filter(|task| task.is_live());

    // A slot that was scaled away has no task, but keeps its pins.
    let pins = state.volumes().filter(|(_, it)| it.pins.contains_key(&spec.name)).count() as u64;
    let slot = live().map(|task| task.slot).chain((1..=pins).map(Slot::Replica)).find(|slot| {
        storage_of_slot(state, service, *slot).volumes.iter().any(|it| group.volumes.contains(&it.name))
    })?;

    let id = live().find(|task| task.slot == slot).map_or_else(TaskId::default, |task| task.id);
    Some(Task::new(id, service.id, &spec.name, slot, Arc::clone(&spec.task)))
}

/// Keeps the limits and restrictions of `spec`, and nothing that reaches production.
fn isolate(spec: &TaskSpec, mut container: ContainerSpec, scratch: &BTreeMap<String, String>) -> TaskSpec {
    // Other labels give access to the host, or make tools such as proxies use the container.
    container.labels.retain(|key, _| key == SHM_SIZE.key);
    container.mounts =
        container.mounts.into_iter().filter_map(|mount| isolate_mount(mount, scratch)).collect();

    let mut confinement = spec.confinement.clone();
    if let Some(confinement) = &mut confinement {
        Arc::make_mut(confinement).volumes = scratch.values().cloned().collect();
    }

    TaskSpec {
        container,
        resources: spec.resources.clone(),
        engine_network: Some(EngineNetwork::None),
        confinement,
        ..TaskSpec::default()
    }
}

fn isolate_mount(mount: Mount, scratch: &BTreeMap<String, String>) -> Option<Mount> {
    let anonymous = Mount {
        kind: MountKind::Volume,
        target: mount.target.clone(),
        read_only: mount.read_only,
        no_copy: mount.no_copy,
        ..Mount::default()
    };

    match (scratch.get(&mount.source), mount.kind) {
        // The image's files must not make an empty backup pass.
        (Some(name), _) => {
            let Mount { subpath, checkout, .. } = mount;
            Some(Mount { source: name.clone(), subpath, checkout, no_copy: true, ..anonymous })
        }
        // The node gives a drill a copy of its own.
        (None, MountKind::Volume) if mount.files.is_some() => Some(mount),
        (None, MountKind::Volume) => match mount.checkout.filter(|_| mount.subpath.is_empty()) {
            Some(Checkout { upload, path, is_file }) => {
                let files = Some(ProjectFiles { upload, path, is_file, is_disposable: true });
                Some(Mount { source: mount.source, files, ..anonymous })
            }
            None => Some(anonymous),
        },
        (None, MountKind::Tmpfs) => Some(mount),
        // Older engines leave the submounts of a read-only mount writable.
        (None, MountKind::Bind) if mount.read_only => {
            Some(Mount { kind: MountKind::Bind, source: mount.source, non_recursive: true, ..anonymous })
        }
        (None, MountKind::Bind) => None,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use shoal_model::Confinement;
    use shoal_model::labels::PRIVILEGED;

    use super::*;

    fn mount() -> impl Strategy<Value = Mount> {
        let sources =
            vec![(MountKind::Volume, "data"), (MountKind::Volume, "other"), (MountKind::Bind, "/srv")];
        (prop::sample::select(sources), any::<bool>()).prop_map(|((kind, source), read_only)| Mount {
            kind,
            source: source.into(),
            read_only,
            volume_driver: Some(("nfs".into(), BTreeMap::new())),
            ..Mount::default()
        })
    }

    #[test]
    fn only_mounts_that_overlap_a_protected_directory_count_as_production() {
        for (source, is_part) in
            [("/srv", true), ("/srv/db/", true), ("/srv/db/base", true), ("/srv/db.conf", false)]
        {
            let mount = Mount { kind: MountKind::Bind, source: source.into(), ..Mount::default() };
            assert_eq!(binds_part_of(&mount, "/srv/db"), is_part, "{source}");
        }
    }

    proptest! {
        #[test]
        fn drill_container_keeps_its_limits_and_cannot_write_to_production(
            mounts in prop::collection::vec(mount(), 0..6),
        ) {
            let restored = mounts.iter().filter(|it| it.source == "data").count();
            let labels = [(PRIVILEGED.key.to_owned(), "true".to_owned())].into();
            let container = ContainerSpec { mounts, labels, ..ContainerSpec::default() };
            let confinement = Some(Arc::new(Confinement { pids: 7, ..Confinement::default() }));
            let mut spec = TaskSpec { confinement, ..TaskSpec::default() };
            spec.resources.limits.memory_bytes = 9;

            let spec = isolate(&spec, container, &[("data".into(), "scratch".into())].into());

            let mounts = &spec.container.mounts;
            for mount in mounts {
                let is_own = ["", "scratch"].contains(&&*mount.source) && mount.volume_driver.is_none();
                prop_assert!(is_own || mount.kind == MountKind::Bind && mount.read_only);
            }
            prop_assert_eq!(mounts.iter().filter(|it| it.source == "scratch").count(), restored);
            prop_assert!(spec.container.labels.is_empty());
            prop_assert_eq!(spec.engine_network, Some(EngineNetwork::None));
            prop_assert_eq!((spec.resources.limits.memory_bytes, spec.confinement.unwrap().pids), (9, 7));
        }
    }
}
