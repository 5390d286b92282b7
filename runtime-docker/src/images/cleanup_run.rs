//! Keeps the build cache and the images that this node has added within their limits.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::{Duration, Instant, SystemTime};

use bollard::Docker;
use bollard::query_parameters::{ListContainersOptionsBuilder, RemoveImageOptionsBuilder};
use shoal_agent::image::ImageSource;
use shoal_agent::image::cleanup::{Candidate, KEYS_PER_REQUEST, UsageQuery, upload_grace};
use shoal_agent::task::{CleanupOutcome, Controller, ControllerError, RunState};
use shoal_model::TaskId;
use shoal_model::disk_limits::{BuildPhase, build_cache_bytes, cache_bytes, is_low};
use shoal_model::host::{CleanupThreshold, DiskSpace};

use super::cleanup::{Cleanup, list_images, now};
use super::upload_store::UploadStore;
use crate::call::{CHANGE_TIMEOUT, Failure, INSPECT_TIMEOUT, within};
use crate::{labels, raw};

/// How often the limits are applied on a disk with enough free space.
const LIMIT_INTERVAL: Duration = Duration::from_secs(60);

/// One pass of the cleanup, and everything that it uses.
pub(crate) struct CleanupRun<'a> {
    pub(crate) cleanup: &'a Cleanup,
    pub(crate) docker: &'a Docker,
    pub(crate) socket: &'a str,
    pub(crate) tasks: &'a dyn Controller,
    pub(crate) cluster: &'a dyn ImageSource,
    pub(crate) store: Option<&'a UploadStore>,
}

/// The images that nothing on this node uses, apart from the containers in `ended`.
struct Unused {
    candidates: Vec<Candidate>,
    /// The tasks that have ended, by the ID of their container's image.
    ended: BTreeMap<String, Vec<TaskId>>,
}

impl CleanupRun<'_> {
    pub(crate) async fn run(&self) -> Result<CleanupOutcome, ControllerError> {
        let is_low = self.disk().await?.is_some_and(|disk| is_low(&disk));
        let uploads = self.apply_limits(if is_low { Duration::ZERO } else { LIMIT_INTERVAL }).await?;
        if uploads > 0 {
            return Ok(CleanupOutcome::Removed(uploads));
        }

        match self.cleanup.threshold {
            Some(threshold) if !self.cleanup.fetched.lock().is_empty() => {
                self.remove_fetched_images(threshold).await
            }
            _ => Ok(CleanupOutcome::NotNeeded),
        }
    }

    /// Returns the engine's disk, after freeing space for a build that is starting.
    pub(crate) async fn check_build(&self, phase: BuildPhase) -> Result<Option<DiskSpace>, ControllerError> {
        if phase == BuildPhase::Starting {
            self.cleanup.record_build().await;

            if let Err(error) = self.apply_limits(Duration::ZERO).await {
                tracing::info!(%error, "failed to free space for a build");
            }
        }
        self.disk().await
    }

    async fn disk(&self) -> Result<Option<DiskSpace>, ControllerError> {
        self.cleanup.engine_disk(self.docker).await
    }

    /// Removes the data that is cheapest to get back first, unless that was done within `interval`.
    /// Returns the number of removed images.
    async fn apply_limits(&self, interval: Duration) -> Result<u64, ControllerError> {
        let mut limited_at = self.cleanup.limited_at.lock().await;
        if limited_at.elapsed() < interval {
            return Ok(0);
        }
        *limited_at = Instant::now();

        if self.cleanup.may_prune_build_cache()
            && let Some(disk) = self.disk().await?
        {
            self.remove_abandoned_builds().await?;

            if let Err(error) = self.prune_build_cache(build_cache_bytes(&disk)).await {
                tracing::warn!(error, "failed to prune the build cache");
            }
        }

        if let Some(store) = self.store
            && let Err(error) = self.remove_expired_copies(store).await
        {
            tracing::info!(%error, "postponed the removal of stored uploads");
        }

        self.remove_uploads().await
    }

    /// Removes the builds whose client has ended before it could upload and remove them.
    async fn remove_abandoned_builds(&self) -> Result<(), ControllerError> {
        let images = list_images(self.docker).await.map_err(Failure::unavailable)?;
        let tags = images.into_values().flat_map(|image| image.references);
        let abandoned = self.cleanup.build_tags.lock().abandoned(tags, now());

        for tag in abandoned {
            // Without `force`, the engine keeps an image that a container uses.
            let options = RemoveImageOptionsBuilder::default().noprune(true).build();
            if within(CHANGE_TIMEOUT, self.docker.remove_image(&tag, Some(options), None)).await.is_ok() {
                tracing::info!(tag, "removed an abandoned build");
            }
        }
        Ok(())
    }

    /// Has BuildKit remove its least recently used records. It keeps those of running builds.
    async fn prune_build_cache(&self, kept_bytes: u64) -> Result<(), String> {
        // API 1.48 has renamed the parameter, and bollard sends only the new name.
        let target = format!("/build/prune?all=1&keep-storage={kept_bytes}&reserved-space={kept_bytes}");
        let response = raw::Request::post(&target, None).send(self.socket).await;

        match response.map_err(|error| error.to_string())?.status {
            200 => Ok(()),
            status => Err(format!("the engine returned status {status}")),
        }
    }

    async fn remove_expired_copies(&self, store: &UploadStore) -> io::Result<()> {
        let stored_until = SystemTime::now() - upload_grace(self.cleanup.measure(store.directory()).await);
        let manifests = store.run(UploadStore::manifests).await?;

        let mut unused = BTreeSet::new();
        for part in manifests.chunks(KEYS_PER_REQUEST) {
            let query =
                UsageQuery { keys: part.iter().map(ToString::to_string).collect(), cached_bytes: None };
            let in_use = self.cluster.keys_in_use(query).await.map_err(io::Error::other)?;
            unused.extend(part.iter().copied().filter(|id| !in_use.contains(&id.to_string())));
        }
        store.run(move |store| store.remove(&unused, stored_until)).await
    }

    /// Removes the uploads from the engine that have expired or exceed their limit, together with the
    /// containers that their tasks have left.
    async fn remove_uploads(&self) -> Result<u64, ControllerError> {
        if self.cleanup.fetched.lock().is_empty() {
            return Ok(0);
        }

        let disk = self.disk().await?;

        // Asking the manager first usually saves listing the engine's images and containers.
        let idle = self.cleanup.fetched.lock().idle_uploads(upload_grace(disk), now());
        let obsolete = self.unused_by_cluster(idle, disk.as_ref().map(cache_bytes)).await?;
        if obsolete.is_empty() {
            return Ok(0);
        }

        let Unused { candidates, ended } = self.unused().await?;
        let mut removed = 0;
        for candidate in candidates.iter().filter(|candidate| obsolete.contains(candidate)) {
            for task in ended.get(&candidate.id).into_iter().flatten() {
                self.tasks.remove(*task).await?;
            }
            removed += u64::from(self.cleanup.try_remove(self.docker, candidate).await);
        }

        self.cleanup.save().await;
        Ok(removed)
    }

    /// Removes pulled and received images while the disk is fuller than `threshold`.
    async fn remove_fetched_images(
        &self,
        threshold: CleanupThreshold,
    ) -> Result<CleanupOutcome, ControllerError> {
        let used_percent = |disk: DiskSpace| disk.used_percent().max(disk.used_inodes_percent());
        if !self.disk().await?.is_some_and(|disk| threshold.starts_at(used_percent(disk))) {
            return Ok(CleanupOutcome::NotNeeded);
        }

        let Unused { mut candidates, ended } = self.unused().await?;
        candidates.retain(|candidate| !candidate.is_upload && !ended.contains_key(&candidate.id));

        let mut removed = 0;
        for candidate in self.unused_by_cluster(candidates, None).await? {
            removed += u64::from(self.cleanup.try_remove(self.docker, &candidate).await);

            if !matches!(self.disk().await, Ok(Some(disk)) if threshold.continues_at(used_percent(disk))) {
                break;
            }
        }

        self.cleanup.save().await;
        Ok(CleanupOutcome::Removed(removed))
    }

    async fn unused(&self) -> Result<Unused, ControllerError> {
        let listed_at = now();
        let mut stored = list_images(self.docker).await.map_err(Failure::unavailable)?;

        let own = self.tasks.list().await?.into_iter();
        let exited: BTreeSet<_> =
            own.filter(|it| matches!(it.state, RunState::Exited(_))).map(|it| it.task_id).collect();

        let all = ListContainersOptionsBuilder::default().all(true).build();
        let containers = within(INSPECT_TIMEOUT, self.docker.list_containers(Some(all))).await;

        let mut ended: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for container in containers.map_err(Failure::unavailable)? {
            let Some(image) = container.image_id else { continue };
            let task = container.labels.and_then(|it| it.get(labels::TASK_ID)?.parse().ok());

            match task.filter(|task| exited.contains(task)) {
                Some(task) => ended.entry(image).or_default().push(task),
                None => _ = stored.entry(image).and_modify(|image| image.has_dependents = true),
            }
        }

        let mut fetched = self.cleanup.fetched.lock();
        fetched.forget_missing(&stored, listed_at);
        Ok(Unused { candidates: fetched.candidates(&stored), ended })
    }

    async fn unused_by_cluster(
        &self,
        mut candidates: Vec<Candidate>,
        cached_bytes: Option<u64>,
    ) -> Result<Vec<Candidate>, ControllerError> {
        let keys: Vec<_> = candidates.iter().flat_map(|candidate| candidate.keys.iter().cloned()).collect();

        for keys in keys.chunks(KEYS_PER_REQUEST) {
            let query = UsageQuery { keys: keys.iter().cloned().collect(), cached_bytes };
            let in_use = self.cluster.keys_in_use(query).await.map_err(ControllerError::Unavailable)?;
            candidates.retain(|candidate| candidate.keys.is_disjoint(&in_use));
        }
        Ok(candidates)
    }
}
