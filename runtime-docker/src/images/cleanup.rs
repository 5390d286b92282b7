//! Records the images that this node adds to its engine, and whether it is a build node.
//! [`super::cleanup_run`] removes them, by the rules of [`shoal_agent::image::cleanup`].

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, Instant, SystemTime};

use bollard::Docker;
use bollard::query_parameters::{ListImagesOptionsBuilder, RemoveImageOptionsBuilder};
use parking_lot::Mutex;
use shoal_agent::image::KnownLayer;
use shoal_agent::image::cleanup::{BuildTags, Candidate, FetchedImages, StoredImage, StoredImages};
use shoal_agent::task::ControllerError;
use shoal_model::host::{CleanupThreshold, DiskSpace};
use shoal_model::{ContainerSpec, Timestamp, UploadLayer, UploadRef};
use tokio::sync::RwLock;

use super::id_of;
use crate::call::{CHANGE_TIMEOUT, Failure, INSPECT_TIMEOUT, within};
use crate::durable::Stored;

/// The file with the time of the last build, next to the list of fetched images.
const LAST_BUILD_FILE: &str = "last-build.json";
/// Time after its last build for which a node is a build node.
const BUILD_NODE_TIME: Duration = Duration::from_hours(30 * 24);

/// Measures the file system that contains a path. It may block.
pub type MeasureDisk = fn(&Path) -> io::Result<DiskSpace>;

pub(crate) struct Cleanup {
    /// If `None`, only uploads are removed.
    pub(super) threshold: Option<CleanupThreshold>,
    measure: MeasureDisk,
    engine_directory: OnceLock<PathBuf>,
    pub(super) fetched: Stored<FetchedImages>,
    built_at: Stored<Option<Timestamp>>,
    pub(super) build_tags: Mutex<BuildTags>,
    /// When the limits were last applied. It is locked while they are.
    pub(super) limited_at: tokio::sync::Mutex<Instant>,
    /// Held exclusively during a removal, so that no task selects an image that is being removed.
    removing: RwLock<()>,
}

pub(super) fn now() -> Timestamp {
    Timestamp::default().plus(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default())
}

impl Cleanup {
    /// Loads `file`. If it is unusable, the images that it listed count as the user's own.
    pub(crate) fn open(file: PathBuf, threshold: Option<CleanupThreshold>, measure: MeasureDisk) -> Self {
        Self {
            threshold,
            measure,
            engine_directory: OnceLock::new(),
            built_at: Stored::open(file.with_file_name(LAST_BUILD_FILE)),
            fetched: Stored::open(file),
            build_tags: Mutex::default(),
            limited_at: Instant::now().into(),
            removing: RwLock::default(),
        }
    }

    pub(super) fn has_fetched(&self, id: &str) -> bool {
        self.fetched.lock().contains(id)
    }

    /// Protects the image of `container` from a cleanup that is in progress.
    pub(super) async fn touch(&self, container: &ContainerSpec) {
        let _removing = self.removing.read().await;
        self.fetched.lock().touch(container, now());
    }

    pub(super) async fn touch_upload(&self, image: UploadRef) {
        let _removing = self.removing.read().await;
        self.fetched.lock().touch_upload(image, now());
    }

    pub(super) async fn record_upload(&self, id: &str, upload: UploadRef, layers: &[UploadLayer]) {
        self.fetched.lock().record_upload(id, upload, layers, now());
        self.save().await;
    }

    pub(super) async fn record_layers(&self, id: &str, layers: &[KnownLayer]) {
        self.fetched.lock().record_layers(id, layers);
        self.save().await;
    }

    /// See [`FetchedImages::bases`].
    pub(super) fn bases(&self, layers: &[KnownLayer], is_upload: bool) -> Vec<(String, usize)> {
        self.fetched.lock().bases(layers, is_upload)
    }

    /// Lists the engine's images before `name` is pulled or, without a name, before a transfer.
    /// Returns `None` if the result of the fetch must not be recorded.
    pub(super) async fn before_fetch(&self, docker: &Docker, name: Option<&str>) -> Option<StoredImages> {
        // If the user has pulled or built this tag, it stays theirs even if the pull updates it.
        if let Some(name) = name
            && let Some(id) = id_of(docker, name).await.ok()?
            && !self.fetched.lock().contains(&id)
        {
            return None;
        }
        list_images(docker).await.ok()
    }

    /// Records the image that was fetched as `reference`. A failure only means that the image is
    /// never removed.
    pub(super) async fn after_fetch(
        &self,
        docker: &Docker,
        container: &ContainerSpec,
        reference: &str,
        before: &StoredImages,
    ) {
        let (Ok(Some(id)), Ok(after)) = (id_of(docker, reference).await, list_images(docker).await) else {
            return;
        };
        let Some(image) = after.get(&id) else { return };
        self.fetched.lock().record(container, &id, &image.references, before.get(&id), now());
        self.save().await;
    }

    pub(super) async fn save(&self) {
        if let Err(error) = self.fetched.save().await {
            tracing::warn!(%error, "failed to write the list of fetched images");
        }
    }

    /// Records that a user has named this node for a build, which permits pruning its build cache.
    pub(super) async fn record_build(&self) {
        *self.built_at.lock() = Some(now());

        if let Err(error) = self.built_at.save().await {
            tracing::warn!(%error, "failed to record the time of a build");
        }
    }

    pub(super) fn may_prune_build_cache(&self) -> bool {
        self.threshold.is_some() && self.built_at.lock().is_some_and(|at| now().since(at) < BUILD_NODE_TIME)
    }

    /// Returns `None` if this process cannot access the engine's directory.
    pub(super) async fn engine_disk(&self, docker: &Docker) -> Result<Option<DiskSpace>, ControllerError> {
        if let Some(directory) = self.engine_directory.get() {
            return Ok(self.measure(directory).await);
        }

        let info = within(INSPECT_TIMEOUT, docker.info()).await.map_err(Failure::unavailable)?;
        let directory = self.engine_directory.get_or_init(|| info.docker_root_dir.unwrap_or_default().into());
        Ok(self.measure(directory).await)
    }

    pub(crate) async fn measure(&self, directory: &Path) -> Option<DiskSpace> {
        let (measure, directory) = (self.measure, directory.to_owned());
        tokio::task::spawn_blocking(move || measure(&directory)).await.ok()?.ok()
    }

    /// Returns whether the image was removed.
    pub(super) async fn try_remove(&self, docker: &Docker, candidate: &Candidate) -> bool {
        self.remove(docker, candidate).await.unwrap_or_else(|failure| {
            tracing::info!(image = candidate.id, error = failure.message(), "failed to remove an image");
            false
        })
    }

    /// Returns `false` if a task has selected the image in the meantime.
    async fn remove(&self, docker: &Docker, candidate: &Candidate) -> Result<bool, Failure> {
        let _removing = self.removing.write().await;
        if !self.fetched.lock().is_still_unused(candidate) {
            return Ok(false);
        }
        // The engine deletes an image with its last reference. A removal by ID would also delete a
        // tag that the user has just added. Without `force`, the engine keeps an image in use.
        let by_id = candidate.references.is_empty().then_some(&candidate.id);
        for name in candidate.references.iter().chain(by_id) {
            let options = RemoveImageOptionsBuilder::default().noprune(true).build();
            match within(CHANGE_TIMEOUT, docker.remove_image(name, Some(options), None)).await {
                // The removal of a tag also removes the digests of its repository.
                Err(failure) if failure.status() != Some(404) => return Err(failure),
                _ => {}
            }
        }
        tracing::info!(image = candidate.id, references = ?candidate.references, "removed an unused image");
        self.fetched.lock().forget(&candidate.id);
        Ok(true)
    }
}

/// Lists all images, including intermediate ones. Only child images count as dependents.
pub(super) async fn list_images(docker: &Docker) -> Result<StoredImages, Failure> {
    let options = ListImagesOptionsBuilder::default().all(true).build();
    let images = within(INSPECT_TIMEOUT, docker.list_images(Some(options))).await?;
    let parents: BTreeSet<_> = images.iter().map(|image| image.parent_id.clone()).collect();
    let entries = images.into_iter().map(|image| {
        // Engines before version 24 list a placeholder if there is no reference.
        let references =
            image.repo_tags.into_iter().chain(image.repo_digests).filter(|it| !it.starts_with("<none>"));
        let stored =
            StoredImage { references: references.collect(), has_dependents: parents.contains(&image.id) };
        (image.id, stored)
    });
    Ok(entries.collect())
}
