//! Makes a task's image available in the local engine, by using a cached copy, pulling it from a
//! registry or transferring it from another node.

mod archive;
mod cleanup;
mod progress;
mod pull;
#[cfg(test)]
mod tests;
mod transfer;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use bollard::Docker;
use parking_lot::Mutex;
use shoal_agent::image::{self, HOLDERS_MAX, ImageRequest, ImageSource, Step};
use shoal_agent::task::{ControllerError, Progress};
use shoal_model::{ContainerSpec, Reference, ResolvedImage, Task, TaskId, resolved_image};
use tokio::sync::Semaphore;

use self::archive::ArchiveError;
#[cfg(fuzzing)]
pub use self::archive::fuzz_archive;
pub(crate) use self::cleanup::Cleanup;
pub use self::cleanup::MeasureDisk;
use self::progress::ReceivedBytes;
use self::pull::PullError;
use self::transfer::TransferError;
pub(crate) use self::transfer::receive;
use crate::call::{Failure, INSPECT_TIMEOUT, within};

/// Maximum number of images that are received at once.
const TRANSFERS_MAX: usize = 3;
/// Maximum number of entries in `Images::aliases`. The map is cleared when full.
const ALIASES_MAX: usize = 1024;

/// An image in the local engine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LocalImage {
    /// The name or ID from which to create the container.
    pub(crate) reference: String,
    /// The image ID that the created container must have. Set only if `reference` is a tag, which
    /// could move to another image meanwhile.
    pub(crate) expected_id: Option<String>,
}

pub(crate) struct Images {
    pub(crate) source: OnceLock<Arc<dyn ImageSource>>,
    /// `None` if fetched images are neither recorded nor removed.
    pub(crate) cleanup: Option<Cleanup>,
    /// Local IDs of received images, keyed by the requested immutable reference. IDs differ between
    /// image stores, and a received image has no registry digest.
    aliases: Mutex<BTreeMap<String, String>>,
    /// One lock per image, so that the tasks of a service share one transfer.
    receiving: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>,
    transfers: Semaphore,
    received: ReceivedBytes,
}

impl Default for Images {
    fn default() -> Self {
        Self {
            source: OnceLock::new(),
            cleanup: None,
            aliases: Mutex::default(),
            receiving: Mutex::default(),
            transfers: Semaphore::new(TRANSFERS_MAX),
            received: ReceivedBytes::default(),
        }
    }
}

impl Images {
    /// Makes the task's image available in the local engine.
    ///
    /// # Errors
    /// If no source has the image, returns [`ControllerError::Task`] with each source's reason, or
    /// `Unavailable` if a failure was transient.
    pub(crate) async fn get(
        &self,
        docker: &Docker,
        task: &Task,
        progress: &Progress,
    ) -> Result<LocalImage, ControllerError> {
        let container = &task.spec.container;
        match (self.get_for(docker, task.id, container, progress).await, container.resolved_image) {
            (Err(ControllerError::Task(why)), Some(ResolvedImage::Engine(image))) => {
                let separator = if why.ends_with(' ') { "" } else { "; " };
                Err(ControllerError::Task(format!(
                    "{why}{separator}this revision runs {}: if that image was deleted, run `shoal service update --force`",
                    image.id
                )))
            }
            (result, _) => result,
        }
    }

    /// Like [`Self::get`], for the task or cluster container with the ID `task`.
    pub(crate) async fn get_for(
        &self,
        docker: &Docker,
        task: TaskId,
        container: &ContainerSpec,
        progress: &Progress,
    ) -> Result<LocalImage, ControllerError> {
        if let Some(cleanup) = &self.cleanup {
            cleanup.touch(container).await;
        }
        let reference = self.fetch(docker, task, container, progress).await?;
        // `docker ps` shows the reference, so prefer the name while it still points to this image.
        let name = Reference::parse(&container.image).exact();
        if Reference::parse(&reference).is_id() && id_of(docker, &name).await?.as_ref() == Some(&reference) {
            return Ok(LocalImage { reference: container.image.clone(), expected_id: Some(reference) });
        }
        Ok(LocalImage { reference, expected_id: None })
    }

    async fn fetch(
        &self,
        docker: &Docker,
        task: TaskId,
        container: &ContainerSpec,
        progress: &Progress,
    ) -> Result<String, ControllerError> {
        let (mut reasons, mut transient) = (Vec::new(), None);
        for step in image::steps(container) {
            match step {
                Step::Cached(reference) => {
                    if let Some(found) = self.cached(docker, reference).await? {
                        return Ok(found);
                    }
                }
                Step::Pull(name) => {
                    let pull = async {
                        let auth = container.registry_auth.as_ref();
                        pull::pull(docker, &name, auth, progress).await.map(|()| name.clone())
                    };
                    match self.recorded(docker, container, Some(&name), Box::pin(pull)).await {
                        Ok(name) => return Ok(name),
                        Err(PullError::Rejected(reason)) => reasons.push(reason),
                        Err(PullError::Unavailable(error)) => transient = Some(error),
                    }
                }
                Step::Transfer => {
                    let transfer = Box::pin(self.receive(docker, task, container, progress));
                    match self.received.report_during(progress, transfer).await {
                        Ok(Some(id)) => return Ok(id),
                        Ok(None) => {}
                        Err(TransferError::Unavailable(error)) => transient = Some(error),
                        Err(error) => {
                            reasons.push(format!("failed to transfer it from another node: {error}"))
                        }
                    }
                }
            }
        }
        let message = format!("No such image: {}: {}", container.image, reasons.join("; "));
        Err(transient.unwrap_or(ControllerError::Task(message)))
    }

    /// Runs `fetch`, which returns a reference to the image, and records the image for a later
    /// cleanup. `name` is the name that is pulled, or `None` for a transfer.
    async fn recorded<E>(
        &self,
        docker: &Docker,
        container: &ContainerSpec,
        name: Option<&str>,
        fetch: impl Future<Output = Result<String, E>>,
    ) -> Result<String, E> {
        let Some(cleanup) = &self.cleanup else { return fetch.await };
        let before = cleanup.before_fetch(docker, name).await;
        let reference = fetch.await?;
        if let Some(before) = before {
            cleanup.after_fetch(docker, container, &reference, &before).await;
        }
        Ok(reference)
    }

    /// Returns the reference under which the engine has this image, if any.
    async fn cached(&self, docker: &Docker, reference: String) -> Result<Option<String>, ControllerError> {
        let alias = self.aliases.lock().get(&reference).cloned();
        for candidate in alias.into_iter().chain([reference]) {
            if id_of(docker, &candidate).await?.is_some() {
                return Ok(Some(candidate));
            }
        }
        Ok(None)
    }

    /// Returns the local ID of the received image, or `None` if no node is known to have it.
    async fn receive(
        &self,
        docker: &Docker,
        task: TaskId,
        container: &ContainerSpec,
        progress: &Progress,
    ) -> Result<Option<String>, TransferError> {
        let Some(source) = self.source.get() else { return Ok(None) };
        progress(format!("looking for {} on other nodes", container.image));
        let wanted = match resolved_image(container) {
            Some(ResolvedImage::Registry(digest)) => Some(Reference::parse(&container.image).pinned(digest)),
            Some(ResolvedImage::Engine(image)) => Some(image.id.to_string()),
            Some(ResolvedImage::Unresolved) | None => None,
        };
        let _lock = self.lock_of(wanted.as_ref().unwrap_or(&container.image)).lock_owned().await;
        if let Some(wanted) = wanted.clone()
            && let Some(found) = self.cached(docker, wanted).await?
        {
            return Ok(Some(found));
        }
        let _permit = self.transfers.acquire().await;
        let mut request = ImageRequest { task, skip: Vec::new() };
        let (mut first_error, mut interrupted) = (None, Vec::new());
        // If the spec has no resolved image, no other node is known to have it, so do not retry.
        let no_offer = |reason| match container.resolved_image {
            Some(_) => ControllerError::Unavailable(format!("failed to request the image: {reason}")).into(),
            None => TransferError::Peer(reason),
        };
        while request.skip.len() < HOLDERS_MAX {
            let Some((offer, archive)) = source.offer(&request).await.map_err(no_offer)? else {
                break;
            };
            if matches!(container.resolved_image, Some(ResolvedImage::Engine(image)) if image.id != offer.id)
            {
                return Err(TransferError::Peer("the manager offered a different image".to_owned()));
            }
            let received = match self.cached(docker, offer.id.to_string()).await? {
                Some(id) => Ok(id),
                None => {
                    let archive = self.received.counting(archive);
                    self.recorded(docker, container, None, Box::pin(receive(docker, offer, archive))).await
                }
            };
            match received {
                Ok(id) => {
                    self.remember(wanted.into_iter().chain([offer.id.to_string()]), &id);
                    return Ok(Some(id));
                }
                // Trying another source node would not fix these errors.
                Err(
                    error @ (TransferError::Unavailable(_)
                    | TransferError::Archive(ArchiveError::Platform(_))),
                ) => return Err(error),
                Err(error) => {
                    tracing::warn!(image = container.image, holder = %offer.holder, %error, "failed to receive image");
                    // The failure may be in the manager that relays the transfer, so try the same
                    // source node once more.
                    if matches!(error, TransferError::Peer(_)) && !interrupted.contains(&offer.holder) {
                        interrupted.push(offer.holder);
                        continue;
                    }
                    request.skip.push(offer.holder);
                    first_error.get_or_insert(error);
                }
            }
        }
        first_error.map_or(Ok(None), Err)
    }

    fn lock_of(&self, name: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut locks = self.receiving.lock();
        locks.retain(|_, lock| Arc::strong_count(lock) > 1);
        Arc::clone(locks.entry(name.to_owned()).or_default())
    }

    fn remember(&self, references: impl Iterator<Item = String>, id: &str) {
        let mut aliases = self.aliases.lock();
        if aliases.len() >= ALIASES_MAX {
            aliases.clear();
        }
        aliases.extend(
            references.filter(|reference| reference != id).map(|reference| (reference, id.to_owned())),
        );
    }
}

/// Returns the ID of a local image, or `None` if the engine does not have it.
pub(crate) async fn id_of(docker: &Docker, reference: &str) -> Result<Option<String>, ControllerError> {
    Ok(inspect(docker, reference).await?.map(|image| image.id))
}

/// The settings that a container inherits from its image.
pub(crate) struct Inspected {
    pub(crate) id: String,
    /// The keys of the labels.
    pub(crate) labels: Vec<String>,
    /// The paths of the declared volumes.
    pub(crate) volumes: Vec<String>,
}

/// Like [`id_of`], with further details.
pub(crate) async fn inspect(docker: &Docker, reference: &str) -> Result<Option<Inspected>, ControllerError> {
    match within(INSPECT_TIMEOUT, docker.inspect_image(reference)).await {
        Ok(image) => {
            let config = image.config.unwrap_or_default();
            let labels = config.labels.unwrap_or_default().into_keys().collect();
            Ok(image.id.map(|id| Inspected { id, labels, volumes: config.volumes.unwrap_or_default() }))
        }
        // The containerd image store omits required fields if it lacks a compressed layer.
        Err(Failure::Engine(bollard::errors::Error::JsonDataError { contents, .. })) => {
            let image: serde_json::Value = serde_json::from_str(&contents).unwrap_or_default();
            let keys = |field: &str| {
                image["Config"][field].as_object().into_iter().flat_map(|all| all.keys().cloned()).collect()
            };
            Ok(image["Id"].as_str().map(|id| Inspected {
                id: id.to_owned(),
                labels: keys("Labels"),
                volumes: keys("Volumes"),
            }))
        }
        // 400 means that the engine cannot parse the name. The pull reports that error.
        Err(failure) if matches!(failure.status(), Some(400 | 404)) => Ok(None),
        Err(failure) => Err(failure.unavailable()),
    }
}
