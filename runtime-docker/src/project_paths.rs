//! Provides the mounts that stand for the paths of a Compose project.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bollard::models::{ContainerCreateBody, MountPoint};
use bollard::query_parameters::ListContainersOptionsBuilder;
use shoal_agent::task::{ControllerError, Progress};
use shoal_model::{Checkout, ContainerSpec, DrillId, Mount, Task, TaskId, TaskSpec, UploadRef};
use shoal_state::storage::CheckoutCheck;

use crate::call::{Failure, INSPECT_TIMEOUT, within};
use crate::controller::{DockerController, mount_error};
use crate::gate::FilesImage;
use crate::labels;
use crate::volume_data::{
    CheckedOut, CheckoutLock, CheckoutSource, Direction, FilesRequest, FilesSource, VolumeData,
    conflict_error,
};

/// Maximum time by which returning a volume to its earlier files delays the end of a task.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The container whose paths are provided.
struct PathRequest<'a> {
    data: &'a VolumeData,
    task: &'a Task,
    drill: Option<DrillId>,
    progress: &'a Progress,
}

fn copied_files(mount: &Mount) -> Option<Checkout> {
    mount.files.clone().map(|files| Checkout {
        upload: files.upload,
        path: files.path,
        is_file: files.is_file,
    })
}

/// Returns the files that the volume of a mount follows. A writable mount that version 0.4 has deployed
/// is treated alike if the daemon can, so that it never starts on another copy.
async fn checkout_of(data: &VolumeData, mount: &Mount) -> Result<Option<Checkout>, ControllerError> {
    if mount.has_unconverted_files() && data.has_access().await.map_err(mount_error)? {
        return Ok(copied_files(mount));
    }
    Ok(mount.checkout.clone())
}

/// Returns a mount for each such volume of a task, in the order in which they are locked.
async fn checkouts<'a>(
    data: &VolumeData,
    spec: &'a TaskSpec,
) -> Result<Vec<(&'a Mount, Checkout)>, ControllerError> {
    let mut by_volume = BTreeMap::new();
    for mount in &spec.container.mounts {
        by_volume.extend(checkout_of(data, mount).await?.map(|checkout| (&mount.source, (mount, checkout))));
    }
    Ok(by_volume.into_values().collect())
}

fn no_progress() -> Progress {
    Arc::new(drop)
}

impl DockerController {
    async fn files_image(
        &self,
        task: TaskId,
        upload: UploadRef,
        progress: &Progress,
    ) -> Result<Box<dyn FilesSource>, ControllerError> {
        let docker = self.docker()?;
        let image = Box::pin(self.images.get_upload(docker, task, upload, progress)).await?;
        Ok(Box::new(FilesImage::check(docker, &image).await?))
    }

    async fn checkout_source(
        &self,
        lock: &CheckoutLock,
        task: TaskId,
        checkout: &Checkout,
        progress: &Progress,
    ) -> Result<Arc<CheckoutSource>, ControllerError> {
        let image = self.files_image(task, checkout.upload, progress).await?;
        lock.source(checkout, image).await.map_err(mount_error)
    }

    /// Gives a volume the files of `checkout`.
    async fn check_out(
        &self,
        volume: &CheckedOut,
        task: TaskId,
        checkout: &Checkout,
        direction: Direction,
    ) -> Result<(), ControllerError> {
        let source = self.checkout_source(volume.lock(), task, checkout, &no_progress()).await?;
        Box::pin(volume.update(checkout, source, direction)).await.map_err(mount_error)
    }

    /// Unpacks the files that a release will put into volumes, and looks for conflicts. It changes no file
    /// of those volumes.
    pub(crate) async fn check_checkouts(
        &self,
        task: TaskId,
        container: &ContainerSpec,
        check: &CheckoutCheck,
    ) -> Result<(), ControllerError> {
        let Some((data, _)) = self.volume_stores() else { return Ok(()) };

        let CheckoutCheck { confinement, on_conflict } = check.clone();
        let spec = &TaskSpec { container: container.clone(), confinement, ..TaskSpec::default() };

        let mut conflicts = Vec::new();
        for (mount, checkout) in checkouts(data, spec).await? {
            let lock = data.lock_checkout(&mount.source).await;
            let Some(volume) = Box::pin(lock.find(spec, mount, &checkout)).await.map_err(mount_error)? else {
                continue;
            };

            if !volume.has(checkout.upload).await.map_err(mount_error)? {
                let source = self.checkout_source(&lock, task, &checkout, &no_progress()).await?;
                conflicts.extend(volume.check(&checkout, source, on_conflict).await.map_err(mount_error)?);
            }
        }

        if conflicts.is_empty() { Ok(()) } else { Err(mount_error(conflict_error(&conflicts))) }
    }

    /// Makes volumes of the copies that version 0.4 has left. The task's claims refer to those volumes.
    pub(crate) async fn convert_copies(&self, task: &Task) -> Result<(), ControllerError> {
        let Some((data, _)) = self.volume_stores() else { return Ok(()) };

        for mount in &task.spec.container.mounts {
            let Some(checkout) = &mount.checkout else { continue };

            let lock = data.lock_checkout(&mount.source).await;
            Box::pin(lock.convert(&task.spec, mount, checkout)).await.map_err(mount_error)?;
        }
        Ok(())
    }

    /// Prepares the project files and the nested data paths that `body` mounts.
    pub(crate) async fn provide_project_paths(
        &self,
        task: &Task,
        drill: Option<DrillId>,
        progress: &Progress,
        body: &mut ContainerCreateBody,
    ) -> Result<(), ControllerError> {
        let Some((data, _)) = self.volume_stores() else { return Ok(()) };

        let request = PathRequest { data, task, drill, progress };
        for mount in &task.spec.container.mounts {
            let checkout = match drill {
                Some(_) => mount.checkout.clone(),
                None => checkout_of(data, mount).await?,
            };

            match checkout {
                Some(checkout) => Box::pin(self.provide_checkout(&request, mount, &checkout, body)).await?,
                None => Box::pin(self.provide_copy(&request, mount, body)).await?,
            }
        }
        data.provide_subpaths(task, body).await.map_err(mount_error)
    }

    async fn provide_checkout(
        &self,
        &PathRequest { data, task, drill, progress }: &PathRequest<'_>,
        mount: &Mount,
        checkout: &Checkout,
        body: &mut ContainerCreateBody,
    ) -> Result<(), ControllerError> {
        let lock = data.lock_checkout(&mount.source).await;
        let volume = Box::pin(lock.provide(&task.spec, mount, checkout)).await.map_err(mount_error)?;

        if !volume.has(checkout.upload).await.map_err(mount_error)? {
            let source = self.checkout_source(&lock, task.id, checkout, progress).await?;
            // The task's predecessor may still run, so any other update waits for the start.
            if drill.is_some() || volume.is_unfilled(checkout).await.map_err(mount_error)? {
                Box::pin(volume.update(checkout, source, Direction::Unknown)).await.map_err(mount_error)?;
            }
        }

        // The volume of a drill gets no further update.
        if drill.is_some() {
            Box::pin(lock.remove_sources()).await.map_err(mount_error)?;
        }
        volume.mount(&mount.target, checkout, body).await.map_err(mount_error)
    }

    /// Provides the copy of a mount, if it has project files.
    async fn provide_copy(
        &self,
        &PathRequest { data, task, drill, progress }: &PathRequest<'_>,
        mount: &Mount,
        body: &mut ContainerCreateBody,
    ) -> Result<(), ControllerError> {
        let Some((files, checkout)) = mount.files.as_ref().zip(copied_files(mount)) else { return Ok(()) };

        // A reader that version 0.4 has deployed follows its writer into the volume.
        if drill.is_none() && !files.is_disposable {
            let lock = data.lock_checkout(&mount.source).await;
            let found = Box::pin(lock.find_converted(&task.spec, mount)).await.map_err(mount_error)?;

            if let Some(volume) = found {
                return volume.mount(&mount.target, &checkout, body).await.map_err(mount_error);
            }
        }

        let image = self.files_image(task.id, files.upload, progress).await?;
        let request = FilesRequest { mount: mount.clone(), files: files.clone(), image, drill };
        data.mount_files(task, request, body).await.map_err(mount_error)
    }

    /// Gives the volumes of a task its files. They keep them for as long as the result is held, which
    /// has to be until the container runs.
    pub(crate) async fn check_out_for_start(
        &self,
        task: &Task,
        points: &[MountPoint],
    ) -> Result<Vec<CheckedOut>, ControllerError> {
        let Some((data, _)) = self.volume_stores() else { return Ok(Vec::new()) };
        let names = || points.iter().filter_map(|point| point.name.as_deref());
        for name in names() {
            data.require_copy(name).await.map_err(mount_error)?;
        }

        let mut volumes = Vec::new();
        for (mount, checkout) in checkouts(data, &task.spec).await? {
            let lock = data.lock_checkout(&mount.source).await;
            let volume = Box::pin(lock.provide(&task.spec, mount, &checkout)).await.map_err(mount_error)?;
            if names().all(|name| name != volume.name()) {
                return Err(ControllerError::Task(format!(
                    "the files of {} became volume {} before the task could start",
                    mount.target,
                    volume.name()
                )));
            }

            if volume.admit(task, mount, &checkout).await.map_err(mount_error)? {
                let is_before_conversion = mount.checkout.is_none() && volume.name() == mount.source;
                let direction = if is_before_conversion { Direction::Back } else { Direction::Unknown };
                Box::pin(self.check_out(&volume, task.id, &checkout, direction)).await?;
            }
            volume.expose(&checkout).await.map_err(mount_error)?;
            volumes.push(volume);
        }
        Ok(volumes)
    }

    /// Returns the volumes of a container that has exited to the files of the tasks that still run.
    pub(crate) async fn settle_after_exit(&self, points: &[MountPoint]) {
        let settled = tokio::time::timeout(SETTLE_TIMEOUT, Box::pin(self.settle(points))).await;

        if let Ok(Err(error)) = settled {
            tracing::warn!(%error, "failed to return a volume to the project files of its tasks");
        }
    }

    /// Removes unused copies, and makes up for the calls of [`Self::settle_after_exit`] that have failed
    /// or were missed. Does nothing if called too soon.
    pub(crate) async fn sweep_project_paths(&self) {
        let Some((data, _)) = self.volume_stores().filter(|(data, _)| data.begin_sweep()) else { return };

        if let Err(error) = Box::pin(self.settle_all()).await {
            tracing::info!(%error, "postponed the return of volumes to the project files of their tasks");
        }
        if let Err(error) = data.sweep_files().await {
            tracing::info!(%error, "postponed the removal of unused project files");
        }
    }

    async fn settle_all(&self) -> Result<(), ControllerError> {
        let filters = [("label".to_owned(), vec![format!("{}={}", labels::NODE_ID, self.node)])].into();
        let options = ListContainersOptionsBuilder::default().filters(&filters).build();
        let listed = within(INSPECT_TIMEOUT, self.docker()?.list_containers(Some(options))).await;

        let points = listed.map_err(Failure::unavailable)?.into_iter().flat_map(|it| it.mounts).flatten();
        let by_name = BTreeMap::from_iter(points.map(|point| (point.name.clone(), point)));
        Box::pin(self.settle(&Vec::from_iter(by_name.into_values()))).await
    }

    async fn settle(&self, points: &[MountPoint]) -> Result<(), ControllerError> {
        let Some((data, _)) = self.volume_stores() else { return Ok(()) };

        let mut result = Ok(());
        for point in points {
            let settling = async {
                let Some(volume) = data.lock_mounted(point).await.map_err(mount_error)? else {
                    return Ok(());
                };
                match volume.left_behind().await.map_err(mount_error)? {
                    Some(user) => self.check_out(&volume, user.task(), &user.checkout, Direction::Back).await,
                    None => Ok(()),
                }
            };
            result = result.and(Box::pin(settling).await);
        }
        result
    }
}
