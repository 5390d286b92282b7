//! Stores a volume as files, and reads parts of backups.
//!
//! Such a backup is two snapshots with the same `pair` tag. The first has the directory `/VOLUME`.
//! restic saves it even if some files could not be read, so it counts only together with the
//! second, which is stored after a success and has `/VOLUME.manifest`. Version 0.3 ignores both.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use shoal_actors::repository::{
    FileRepository, Repository as _, RepositoryError, ServedReplica, StoredReplica, WritePermit,
};
use shoal_control::volume_protection::Snapshot;
use shoal_runtime_docker::backup::{
    ArchiveFilter, FilesError, Manifest, MountRoot, RemoteFiles, Selection, list_archive, mount,
    request_archive,
};
use shoal_state::storage::{DataWriter, FileListing, StreamError, VolumePath};

use super::arguments::parent_argument;
use super::channel::{Reader, channel, connect};
use super::output::{FILES_TAG, file_name, host_name, manifest_name, stored_id};
use super::process::{IDLE_TIMEOUT, MemoryFiles};
use super::staging::Staged;
use super::{Restic, TRANSFER_TIMEOUT, time_argument};

const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// Converts an error in reading a replica.
fn of_replica(error: FilesError) -> RepositoryError {
    match error {
        FilesError::Differs => RepositoryError::ReplicaDiffers,
        other => {
            RepositoryError::Content(StreamError::Broken(format!("failed to read the replica: {other}")))
        }
    }
}

/// Converts an error in reading a backup.
fn of_backup(error: FilesError) -> RepositoryError {
    match error {
        FilesError::NoSuchPath => RepositoryError::NoSuchPath,
        other => RepositoryError::Failed { action: "read the backup".into(), cause: other.to_string() },
    }
}

fn volume_of(snapshot: &Snapshot) -> &str {
    snapshot.volume.as_deref().unwrap_or_default()
}

/// Returns `None` if the volume has to be stored as an archive.
async fn try_mount(volume: &str, manifest: &Manifest, files: &Arc<RemoteFiles>) -> Option<MountRoot> {
    if manifest.is_mostly_holes() {
        tracing::info!(volume, "storing a backup as one archive, because it is mostly holes or hard links");
        return None;
    }

    let mounted = mount(volume, Arc::clone(files)).await;
    mounted
        .inspect_err(|error| tracing::warn!(volume, %error, "failed to mount with FUSE; storing the backup as one archive"))
        .ok()
}

impl Restic {
    async fn store_files(
        &self,
        permit: &WritePermit,
        snapshot: &Snapshot,
        root: MountRoot,
        manifest: Arc<Manifest>,
    ) -> Result<String, RepositoryError> {
        self.check_access().await?;

        let volume = volume_of(snapshot);
        let pair = format!("pair={:016x}", rand::random::<u64>());
        let tags = format!("{FILES_TAG},volume={volume},{pair}");
        let host = host_name(&snapshot.lineage, permit.position().term);
        let time = time_argument(snapshot.at);
        let parent = parent_argument(volume, permit.all_snapshots());
        let mut args = vec!["backup", "--json", "--quiet", &parent];
        args.extend(["--host", &host, "--tag", &tags, "--time", &time, "--", volume]);

        let process = self.start_with(&MountRoot::LAUNCHER, &args, root.into(), MemoryFiles::default())?;
        let output = process.output("upload the backup", TRANSFER_TIMEOUT).await?;
        let id = stored_id(&output).ok_or(RepositoryError::NoSnapshot)?;

        let (mut writer, mut reader) = channel();
        let name = manifest_name(volume);
        let writing =
            async { manifest.write(&mut writer).await.map(|()| writer.close()).map_err(of_replica) };
        connect(writing, self.store_stream(permit, snapshot, &name, Some(&pair), &mut reader)).await?;
        Ok(id)
    }

    async fn store_archive(
        &self,
        permit: &WritePermit,
        snapshot: &Snapshot,
        files: Arc<RemoteFiles>,
    ) -> Result<String, RepositoryError> {
        let (mut writer, mut reader) = channel();
        let writing =
            async { files.write_archive(&mut writer).await.map(|()| writer.close()).map_err(of_replica) };
        connect(writing, self.store(permit, snapshot, &mut reader)).await
    }

    /// Passes a file or a directory of a snapshot to `read`.
    async fn read<T, F: Future<Output = Result<T, FilesError>>>(
        &self,
        id: &str,
        path: &str,
        read: impl FnOnce(Reader) -> F,
    ) -> Result<T, RepositoryError> {
        let (mut writer, reader) = channel();
        let dumping = async { self.dump(id, path, &mut writer).await.map(|()| writer.close()) };
        connect(dumping, async { read(reader).await.map_err(of_backup) }).await
    }

    /// Restores `path` of a snapshot to this node's disk. Returns `None` if it has to be streamed.
    async fn stage(
        &self,
        id: &str,
        path: &str,
        selection: &Selection,
        content: &mut dyn DataWriter,
    ) -> Result<Option<Staged>, RepositoryError> {
        // restic would take such a path for a pattern.
        if path.contains(['*', '?', '[', '\\']) {
            return Ok(None);
        }
        let Some(staged) = self.staging.reserve(selection.footprint()).await else { return Ok(None) };
        let Some(target) = staged.path.to_str().map(str::to_owned) else { return Ok(None) };

        let include = format!("/{path}");
        let args = ["restore", "--no-lock", "--quiet", "--target", &target, "--include", &include, id];
        let mut restoring = Box::pin(self.run("download the backup", &args, TRANSFER_TIMEOUT));
        loop {
            match tokio::time::timeout(KEEP_ALIVE_INTERVAL, &mut restoring).await {
                Err(_) => selection.keep_alive(content).await.map_err(of_backup)?,
                Ok(Ok(_)) => return Ok(Some(staged)),
                Ok(Err(error)) => {
                    let error = shoal_model::sanitize_text(&error.to_string());
                    tracing::warn!(error, "failed to restore to a temporary directory; streaming the files");
                    return Ok(None);
                }
            }
        }
    }

    async fn load_from_archive(
        &self,
        snapshot: &Snapshot,
        path: &VolumePath,
        content: &mut dyn DataWriter,
    ) -> Result<(), RepositoryError> {
        let file = file_name(snapshot.volume.as_deref());
        if path.is_root() {
            return self.dump(&snapshot.id, &file, content).await;
        }

        let mut next = Some(ArchiveFilter::new(path.clone()));
        while let Some(filter) = next {
            let content = &mut *content;
            next = self
                .read(&snapshot.id, &file, |mut tar| async move { filter.pass(&mut tar, content).await })
                .await?;
        }
        Ok(())
    }
}

#[async_trait]
impl FileRepository for Restic {
    async fn store_replica(
        &self,
        permit: &WritePermit,
        snapshot: &Snapshot,
        replica: ServedReplica<'_>,
    ) -> Result<StoredReplica, RepositoryError> {
        let ServedReplica { reader, writer, digests, allows_files } = replica;
        let volume = volume_of(snapshot);
        let newest = digests.last().copied();
        let manifest = match Manifest::read(reader, Some(digests)).await {
            Err(FilesError::TooManyFiles) => {
                tracing::warn!(volume, "storing a backup as one archive, because it has too many files");
                request_archive(writer).await;
                let id = self.store(permit, snapshot, reader).await?;
                return Ok(StoredReplica { id, digest: newest });
            }
            manifest => manifest.map_err(of_replica)?,
        };

        let digest = newest.map(|_| manifest.digest());
        let (files, mut fetcher) = RemoteFiles::new(Arc::clone(&manifest));
        let storing = async {
            if allows_files && let Some(root) = try_mount(volume, &manifest, &files).await {
                self.store_files(permit, snapshot, root, manifest).await
            } else {
                self.store_archive(permit, snapshot, Arc::clone(&files)).await
            }
        };
        let id = tokio::select! {
            biased;
            error = fetcher.run(reader, writer, IDLE_TIMEOUT) => return Err(of_replica(error)),
            id = Box::pin(storing) => id?,
        };

        fetcher.finish(writer).await;
        Ok(StoredReplica { id, digest })
    }

    async fn load_path(
        &self,
        snapshot: &Snapshot,
        path: &VolumePath,
        content: &mut dyn DataWriter,
    ) -> Result<(), RepositoryError> {
        let Some(id) = &snapshot.manifest else {
            return self.load_from_archive(snapshot, path, content).await;
        };
        let volume = volume_of(snapshot);
        let read = |mut reader: Reader| async move { Manifest::read(&mut reader, None).await };
        let manifest = self.read(id, &manifest_name(volume), read).await?;

        let selection = Selection::new(manifest, path.clone()).map_err(of_backup)?;
        if !selection.has_contents() {
            return selection.write_archive(None, content).await.map_err(of_backup);
        }

        let path = format!("{volume}/{}", path.as_str());
        if let Some(staged) = self.stage(&snapshot.id, &path, &selection, content).await? {
            return selection.write_archive_from(staged.path.join(volume), content).await.map_err(of_backup);
        }
        let write = |mut dump: Reader| async move { selection.write_archive(Some(&mut dump), content).await };
        self.read(&snapshot.id, &path, write).await
    }

    async fn list_files(
        &self,
        snapshot: &Snapshot,
        listing: FileListing,
    ) -> Result<FileListing, RepositoryError> {
        if let Some(id) = &snapshot.manifest {
            let list = |mut reader: Reader| async move { Manifest::list(&mut reader, listing).await };
            self.read(id, &manifest_name(volume_of(snapshot)), list).await
        } else {
            let list = |mut reader: Reader| async move { list_archive(&mut reader, listing).await };
            self.read(&snapshot.id, &file_name(snapshot.volume.as_deref()), list).await
        }
    }
}
