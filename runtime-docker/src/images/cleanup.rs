//! Records the images that this node adds to its engine, and removes expired uploads and, when the
//! engine's disk is nearly full, other unused images. [`shoal_agent::image::cleanup`] has the rules.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, Instant, SystemTime};

use bollard::Docker;
use bollard::query_parameters::{
    ListContainersOptionsBuilder, ListImagesOptionsBuilder, RemoveImageOptionsBuilder,
};
use parking_lot::Mutex;
use shoal_agent::image::cleanup::{
    Candidate, FetchedImages, KEYS_PER_REQUEST, StoredImage, StoredImages, UPLOAD_GRACE,
};
use shoal_agent::image::{ImageSource, KnownLayer, UploadContent};
use shoal_agent::task::{CleanupOutcome, ControllerError};
use shoal_model::host::{CleanupThreshold, DiskSpace};
use shoal_model::{ContainerSpec, Timestamp, UploadRef};
use tokio::sync::RwLock;

use super::id_of;
use super::upload_store::UploadStore;
use crate::call::{CHANGE_TIMEOUT, Failure, INSPECT_TIMEOUT, within};
use crate::durable::Stored;

/// How often a node with uploads asks a manager which of them have expired.
const UPLOAD_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Measures the file system that contains a path. It may block.
pub type MeasureDisk = fn(&Path) -> io::Result<DiskSpace>;

pub(crate) struct Cleanup {
    /// If `None`, only uploads are removed.
    threshold: Option<CleanupThreshold>,
    measure: MeasureDisk,
    engine_directory: OnceLock<PathBuf>,
    fetched: Stored<FetchedImages>,
    uploads_checked_at: Mutex<Instant>,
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
            fetched: Stored::open(file),
            uploads_checked_at: Mutex::new(Instant::now()),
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

    pub(super) async fn record_upload(&self, id: &str, content: &UploadContent) {
        self.fetched.lock().record_upload(id, content, now());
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

    async fn save(&self) {
        if let Err(error) = self.fetched.save().await {
            tracing::warn!(%error, "failed to write the list of fetched images");
        }
    }

    /// Returns `None` if this process cannot access the engine's directory.
    async fn used_percent(&self, docker: &Docker) -> Result<Option<u8>, ControllerError> {
        if self.engine_directory.get().is_none() {
            let info = within(INSPECT_TIMEOUT, docker.info()).await.map_err(Failure::unavailable)?;
            self.engine_directory.get_or_init(|| info.docker_root_dir.unwrap_or_default().into());
        }
        let (measure, directory) = (self.measure, self.engine_directory.get().cloned().unwrap_or_default());
        let space = tokio::task::spawn_blocking(move || measure(&directory)).await;
        Ok(space.ok().and_then(Result::ok).map(|space| space.used_percent().max(space.used_inodes_percent())))
    }

    pub(crate) async fn run(
        &self,
        docker: &Docker,
        cluster: &dyn ImageSource,
        store: Option<&UploadStore>,
    ) -> Result<CleanupOutcome, ControllerError> {
        let expired = self.remove_expired_uploads(docker, cluster, store).await?;
        if expired > 0 {
            self.save().await;
            return Ok(CleanupOutcome::Removed(expired));
        }

        let Some(threshold) = self.threshold.filter(|_| !self.fetched.lock().is_empty()) else {
            return Ok(CleanupOutcome::NotNeeded);
        };
        if !self.used_percent(docker).await?.is_some_and(|used| threshold.starts_at(used)) {
            return Ok(CleanupOutcome::NotNeeded);
        }
        let mut candidates = self.candidates(docker).await?;
        candidates.retain(|candidate| !candidate.is_upload);

        let mut removed = 0;
        for candidate in unused_by_cluster(cluster, candidates).await? {
            removed += u64::from(self.try_remove(docker, &candidate).await);
            if !matches!(self.used_percent(docker).await, Ok(Some(used)) if threshold.continues_at(used)) {
                break;
            }
        }
        if removed > 0 {
            self.save().await;
        }
        Ok(CleanupOutcome::Removed(removed))
    }

    async fn remove_expired_uploads(
        &self,
        docker: &Docker,
        cluster: &dyn ImageSource,
        store: Option<&UploadStore>,
    ) -> Result<u64, ControllerError> {
        if self.uploads_checked_at.lock().elapsed() < UPLOAD_CHECK_INTERVAL {
            return Ok(0);
        }
        *self.uploads_checked_at.lock() = Instant::now();

        if let Some(store) = store
            && let Err(error) = remove_expired_copies(store, cluster).await
        {
            tracing::info!(%error, "postponed the removal of stored uploads");
        }

        // Asking the manager first usually saves listing the engine's images and containers.
        let idle = self.fetched.lock().idle_uploads(now());
        let expired = unused_by_cluster(cluster, idle).await?;
        if expired.is_empty() {
            return Ok(0);
        }

        let mut removed = 0;
        for candidate in self.candidates(docker).await? {
            if expired.contains(&candidate) {
                removed += u64::from(self.try_remove(docker, &candidate).await);
            }
        }
        Ok(removed)
    }

    async fn try_remove(&self, docker: &Docker, candidate: &Candidate) -> bool {
        self.remove(docker, candidate).await.unwrap_or_else(|failure| {
            tracing::info!(image = candidate.id, error = failure.message(), "failed to remove an image");
            false
        })
    }

    async fn candidates(&self, docker: &Docker) -> Result<Vec<Candidate>, ControllerError> {
        let listed_at = now();
        let mut stored = list_images(docker).await.map_err(Failure::unavailable)?;
        let all = ListContainersOptionsBuilder::default().all(true).build();
        let containers = within(INSPECT_TIMEOUT, docker.list_containers(Some(all))).await;
        for id in
            containers.map_err(Failure::unavailable)?.into_iter().filter_map(|container| container.image_id)
        {
            stored.entry(id).and_modify(|image| image.has_dependents = true);
        }
        let mut fetched = self.fetched.lock();
        fetched.forget_missing(&stored, listed_at);
        Ok(fetched.candidates(&stored))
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

async fn remove_expired_copies(store: &UploadStore, cluster: &dyn ImageSource) -> io::Result<()> {
    let stored_until = SystemTime::now() - UPLOAD_GRACE;
    let manifests = store.run(UploadStore::manifests).await?;

    let mut unused = BTreeSet::new();
    for part in manifests.chunks(KEYS_PER_REQUEST) {
        let keys = part.iter().map(ToString::to_string).collect();
        let in_use = cluster.keys_in_use(keys).await.map_err(io::Error::other)?;
        unused.extend(part.iter().copied().filter(|id| !in_use.contains(&id.to_string())));
    }
    store.run(move |store| store.remove(&unused, stored_until)).await
}

async fn unused_by_cluster(
    cluster: &dyn ImageSource,
    mut candidates: Vec<Candidate>,
) -> Result<Vec<Candidate>, ControllerError> {
    let keys: Vec<_> = candidates.iter().flat_map(|candidate| candidate.keys.iter().cloned()).collect();
    for keys in keys.chunks(KEYS_PER_REQUEST) {
        let response = cluster.keys_in_use(keys.iter().cloned().collect()).await;
        let in_use = response.map_err(ControllerError::Unavailable)?;
        candidates.retain(|candidate| candidate.keys.is_disjoint(&in_use));
    }
    Ok(candidates)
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
