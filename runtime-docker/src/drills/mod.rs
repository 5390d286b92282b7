//! Runs the containers of drills. They have no task's labels, so that the task runner, the log
//! collector and the routes ignore them.

mod command;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bollard::models::{ContainerCreateBody, HealthConfig, HostConfigLogConfig};
use bollard::query_parameters::{InspectContainerOptions, LogsOptionsBuilder, StartContainerOptions};
use shoal_agent::task::{Controller as _, ControllerError, Progress, RunState};
use shoal_model::labels::VOLUME_DRILL_TIMEOUT;
use shoal_model::template::TaskFile;
use shoal_model::units::format_duration;
use shoal_model::{BoxFuture, DrillId, MountKind, Task, TaskId};
use shoal_state::protection::CommandExit;
use shoal_state::storage::{
    DataReader, DataWriter, DrillCheck, DrillCommand, DrillRunner, ScratchVolume, VolumeError, VolumeFuture,
};
use tokio::time::{Instant, sleep, timeout};

use crate::call::{CHANGE_TIMEOUT, INSPECT_TIMEOUT, within};
use crate::controller::DockerController;
use crate::exec::{CommandError, execute, output_tail};
use crate::gate::Approved;
use crate::volume_data::{VolumeData, engine_error};
use crate::{config, confinement, images, labels, log_limit, mounts, networks, state};

/// Time between two runs of a command, and between two looks at the free disk space.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of entries in a bind-mounted directory that a drill gets.
const BIND_ENTRIES_MAX: usize = 10_000;

fn unavailable(error: impl ToString) -> VolumeError {
    VolumeError::Unavailable(error.to_string())
}

/// Returns the ID under which the controller keeps the files and the lock of a drill's container.
fn key_of(id: DrillId) -> TaskId {
    TaskId::from_u128(id.as_u128())
}

/// Returns whether a path has only files, directories and links. Even a read-only mount of a socket
/// or a device would let a check reach production.
fn has_only_files(root: &Path) -> std::io::Result<bool> {
    let mut pending: Vec<PathBuf> = vec![root.canonicalize()?];
    for _ in 0..BIND_ENTRIES_MAX {
        let Some(path) = pending.pop() else { return Ok(true) };
        let kind = path.symlink_metadata()?.file_type();
        if kind.is_dir() {
            for entry in path.read_dir()?.take(BIND_ENTRIES_MAX.saturating_sub(pending.len())) {
                pending.push(entry?.path());
            }
        } else if !kind.is_file() && !kind.is_symlink() {
            return Ok(false);
        }
    }
    Ok(false)
}

/// The directory `engine` has the volumes of production.
fn is_safe_bind(source: &Path, engine: Option<&Path>) -> std::io::Result<bool> {
    let source = source.canonicalize()?;
    Ok(!engine.is_some_and(|engine| mounts::overlaps(&source, engine)) && has_only_files(&source)?)
}

/// Returns whether a symbolic link hides that `source` overlaps a path to which containers write. The
/// managers have only compared the texts.
fn is_linked_to(source: &Path, written: &Path) -> bool {
    let resolved = source.canonicalize().ok().zip(written.canonicalize().ok());
    !mounts::overlaps(source, written)
        && resolved.is_some_and(|(source, written)| mounts::overlaps(&source, &written))
}

fn without_unsafe_binds(mut task: Task, engine: Option<&Path>, written: &[PathBuf]) -> Task {
    let mounts = &mut Arc::make_mut(&mut task.spec).container.mounts;
    mounts.retain(|it| {
        let source = Path::new(&it.source);
        it.kind != MountKind::Bind
            || is_safe_bind(source, engine).unwrap_or(false)
                && !written.iter().any(|path| is_linked_to(source, path))
    });
    task
}

/// The container of one check.
struct DrillContainer<'a> {
    controller: &'a DockerController,
    id: DrillId,
    name: String,
}

impl<'a> DrillContainer<'a> {
    fn new(controller: &'a DockerController, id: DrillId) -> Self {
        Self { controller, id, name: format!("{}{}-{id}", ScratchVolume::PREFIX, controller.node) }
    }

    /// Fetches the image and stores the secrets. Returns the request that creates the container.
    async fn prepare(&self, task: &Task, check: &DrillCheck) -> Result<Approved, ControllerError> {
        let controller = self.controller;
        let docker = controller.docker()?;
        let progress: Progress = Arc::new(drop);
        let mut image = Box::pin(controller.images.get(docker, task, &progress)).await?;

        // The spec already mounts these volumes, so this only checks their paths.
        if !task.implicit_volumes.is_empty() {
            let inspected = images::inspect(docker, &image.reference).await?;
            let declared = inspected.map(|image| image.volumes).unwrap_or_default();
            mounts::add_kept(&mut ContainerCreateBody::default(), task, &declared)?;
        }

        if !check.files.is_empty() {
            let granted = task.spec.container.grants.iter().cloned().zip(check.files.iter().cloned());
            let files = granted.map(|(grant, data)| TaskFile { grant, data }).collect();
            controller.store_files(key_of(self.id), files).await?;
        }

        let file = |number| controller.files.path(key_of(self.id), number);
        let mut body = config::container(task, controller.node, &|| Ok(Vec::new()), &file)?;
        // The image's own labels must not make it a task of this node.
        body.labels = Some([(labels::NODE_ID.to_owned(), String::new())].into());
        body.healthcheck = Some(HealthConfig { test: Some(vec!["NONE".into()]), ..HealthConfig::default() });

        // Another driver could mix the output with that of production.
        let host = body.host_config.get_or_insert_default();
        host.log_config = Some(HostConfigLogConfig { typ: Some(log_limit::JSON_FILE.into()), config: None });
        log_limit::apply(host, None);

        Box::pin(confinement::apply(docker, task, &mut image, &mut body)).await?;
        body.image = Some(image.expected_id.unwrap_or(image.reference));

        // The gate also checks the draft, so that nothing is created for a request that it rejects.
        let (gate, networks) = (controller.gate(task, key_of(self.id))?, networks::Names::new());
        Box::pin(gate.check(&body, &networks)).await?;

        Box::pin(controller.provide_project_paths(task, Some(self.id), &progress, &mut body)).await?;
        Box::pin(gate.check(&body, &networks)).await
    }

    /// Returns the ID of the started container.
    async fn start(&self, check: &DrillCheck) -> Result<String, VolumeError> {
        let (task, data) = (check.task.clone(), self.controller.scratch()?);
        Box::pin(data.check_mounts(&task.spec.container.mounts)).await?;

        let engine = data.engine_directory().await?.map(Path::to_owned);
        let mut written = data.mounted_paths(true).await?;
        written.retain(|path| engine.as_ref().is_none_or(|engine| !mounts::is_system(path, engine)));

        let isolating = move || without_unsafe_binds(task, engine.as_deref(), &written);
        let task = tokio::task::spawn_blocking(isolating).await.map_err(unavailable)?;
        let request = Box::pin(self.prepare(&task, check)).await.map_err(unavailable)?;

        // Fetching the image can have taken long.
        Box::pin(data.check_mounts(&task.spec.container.mounts)).await?;
        // The engine would create a missing volume.
        self.check_volumes(check).await?;
        let docker = self.controller.docker().map_err(unavailable)?;
        let created =
            self.controller.create_uncancellable(docker, key_of(self.id), &self.name, request).await;
        let id = created.map_err(|failure| engine_error(&failure))?.id;

        let started =
            within(CHANGE_TIMEOUT, docker.start_container(&id, None::<StartContainerOptions>)).await;
        started.map_err(|failure| engine_error(&failure))?;
        Ok(id)
    }

    async fn check_volumes(&self, check: &DrillCheck) -> Result<(), VolumeError> {
        for mount in &check.task.spec.container.mounts {
            if mount.kind == MountKind::Volume && !mount.source.is_empty() && mount.files.is_none() {
                self.controller.scratch()?.check_scratch(&mount.source).await?;
            }
        }
        Ok(())
    }

    /// Returns once the container's writes have reached the disk's reserve.
    async fn disk_fault(&self, check: &DrillCheck) -> VolumeError {
        loop {
            sleep(POLL_INTERVAL).await;
            if let Err(error) = self.check_volumes(check).await {
                return error;
            }
        }
    }

    /// Repeats the command, because a database first has to recover. Returns why it has not succeeded.
    async fn repeat_command(
        &self,
        container: &str,
        check: &DrillCheck,
    ) -> Result<Option<String>, VolumeError> {
        let docker = self.controller.docker().map_err(unavailable)?;
        let service = &check.task.service_name;
        let deadline = Instant::now() + check.timeout;

        let mut last = "did not end".to_owned();
        while let Some(left) = deadline.checked_duration_since(Instant::now()) {
            match execute(docker, container, &check.command, left).await {
                Ok(()) => return Ok(None),
                Err(CommandError::TimedOut(_)) => break,
                Err(error) => last = error.to_string(),
            }

            sleep(POLL_INTERVAL).await;
            if let Some(exit) = self.exit().await? {
                return Ok(Some(format!("the container of service {service} {exit}")));
            }
        }

        Ok(Some(format!(
            "the check of service {service} did not succeed within {} ({VOLUME_DRILL_TIMEOUT}): the command {last}",
            format_duration(check.timeout)
        )))
    }

    /// Returns how the container has exited, or `None` if it runs.
    async fn exit(&self) -> Result<Option<CommandExit>, VolumeError> {
        let docker = self.controller.docker().map_err(unavailable)?;
        let inspected =
            within(INSPECT_TIMEOUT, docker.inspect_container(&self.name, None::<InspectContainerOptions>))
                .await;
        let (RunState::Exited(exit), _) = state::from_inspect(&inspected.map_err(|it| engine_error(&it))?)
        else {
            return Ok(None);
        };

        let options = LogsOptionsBuilder::default().stdout(true).stderr(true).tail("10").build();
        let output =
            timeout(INSPECT_TIMEOUT, output_tail(Box::pin(docker.logs(&self.name, Some(options))))).await;
        Ok(Some(CommandExit { code: exit.code, output: output.unwrap_or_default() }))
    }

    async fn remove(&self) -> Result<(), VolumeError> {
        let key = key_of(self.id);
        let _created = self.controller.creating(key).lock_owned().await;
        self.controller.remove_files(key);
        self.controller.remove_container(key, &self.name).await.map_err(unavailable)
    }
}

impl DockerController {
    fn scratch(&self) -> Result<&VolumeData, VolumeError> {
        let (volumes, _) =
            self.volume_stores().ok_or_else(|| unavailable("the container engine is not running"))?;
        Ok(volumes)
    }
}

impl DrillRunner for DockerController {
    fn import_scratch<'a>(
        &'a self,
        volume: ScratchVolume,
        reader: &'a mut dyn DataReader,
    ) -> VolumeFuture<'a> {
        Box::pin(async move { self.scratch()?.import_scratch(volume, reader).await })
    }

    fn run_check<'a>(
        &'a self,
        id: DrillId,
        check: &'a DrillCheck,
    ) -> BoxFuture<'a, Result<Option<String>, VolumeError>> {
        Box::pin(async move {
            let container = DrillContainer::new(self, id);
            // The container of the previous check has the same name.
            container.remove().await?;

            let started = Box::pin(container.start(check)).await?;
            tokio::select! {
                biased;
                result = container.repeat_command(&started, check) => result,
                error = container.disk_fault(check) => Err(error),
            }
        })
    }

    fn run_command<'a>(
        &'a self,
        command: &'a DrillCommand,
        output: &'a mut dyn DataWriter,
    ) -> BoxFuture<'a, Result<i64, VolumeError>> {
        Box::pin(async move {
            let container = DrillContainer::new(self, command.id);

            tokio::select! {
                biased;
                result = Box::pin(container.run(command, output)) => result,
                error = container.disk_fault(&command.container) => Err(error),
            }
        })
    }

    fn drills(&self) -> BoxFuture<'_, Result<BTreeSet<DrillId>, VolumeError>> {
        Box::pin(async { Ok(self.scratch()?.list_scratch().await?.iter().map(|it| it.drill).collect()) })
    }

    fn remove_drill(&self, id: DrillId) -> VolumeFuture<'_> {
        Box::pin(async move {
            DrillContainer::new(self, id).remove().await?;

            let store = self.scratch()?;
            for volume in store.list_scratch().await? {
                if volume.drill == id {
                    store.remove_scratch(volume).await?;
                }
            }
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bind_mount_with_a_socket_or_a_device_is_withheld() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("run")).unwrap();
        std::fs::write(dir.path().join("db.conf"), "").unwrap();
        assert!(has_only_files(dir.path()).unwrap());

        std::os::unix::net::UnixListener::bind(dir.path().join("run/db.sock")).unwrap();
        std::os::unix::fs::symlink("run/db.sock", dir.path().join("link")).unwrap();
        for path in [dir.path(), &dir.path().join("link"), Path::new("/dev/null")] {
            assert!(!has_only_files(path).unwrap(), "{}", path.display());
        }
    }

    #[test]
    fn bind_mount_that_reaches_written_data_through_a_link_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let [data, link, config] = ["data", "link", "config"].map(|name| dir.path().join(name));
        [&data, &config].iter().for_each(|path| std::fs::create_dir(path).unwrap());
        std::os::unix::fs::symlink(&data, &link).unwrap();

        assert!(is_linked_to(&link, &data) && is_linked_to(&data, &link));
        assert!(!is_linked_to(&config, &data) && !is_linked_to(&config, dir.path()));
    }

    #[test]
    fn bind_mount_that_shows_the_volumes_of_the_engine_is_withheld() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();

        for (source, is_safe) in [("engine/volumes", false), ("", false), ("config", true)] {
            let source = root.join(source);
            std::fs::create_dir_all(&source).unwrap();
            assert_eq!(is_safe_bind(&source, Some(&root.join("engine"))).unwrap(), is_safe);
        }
    }
}
