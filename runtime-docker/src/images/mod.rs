//! Makes a task's image available in the local engine, by using a cached copy, pulling it from a
//! registry or transferring it from another node.

mod archive;
mod cleanup;
mod cleanup_run;
mod compression;
mod export;
mod layer;
mod loads;
mod owners;
mod progress;
mod pull;
#[cfg(test)]
mod tests;
mod transfer;
mod upload_store;
mod uploads;
mod verify;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, OnceLock};

use bollard::Docker;
use bollard::query_parameters::InspectImageOptions;
use parking_lot::Mutex;
use serde_json::{Value, json};
use shoal_agent::image::{
    self, ExportedImage, HOLDERS_MAX, ImageExport, ImageOffer, ImageOffers, ImageRequest, ImageSource,
    KnownLayer, PendingArchive, Step, TaskOffers,
};
use shoal_agent::task::{ControllerError, Progress};
use shoal_model::labels::BUILD_STACK_LABEL;
use shoal_model::{
    ContainerSpec, Digest, ImageUser, Reference, ResolvedImage, Task, TaskId, UploadRef, resolved_image,
};
use shoal_state::storage::DataReader;
use tokio::sync::Semaphore;

#[cfg(fuzzing)]
pub use self::archive::fuzz_archive;
use self::archive::{ArchiveError, Wanted};
pub(crate) use self::cleanup::Cleanup;
pub use self::cleanup::MeasureDisk;
pub(crate) use self::cleanup_run::CleanupRun;
use self::export::Exports;
pub(crate) use self::loads::Loads;
pub(crate) use self::owners::Owners;
use self::progress::ReceivedBytes;
use self::pull::PullError;
use self::transfer::{Reception, TransferError, limits_for};
pub(crate) use self::upload_store::UploadStore;
use self::uploads::find_upload;
pub(crate) use self::verify::Verified;
use crate::call::{Failure, INSPECT_TIMEOUT, within};
use crate::metadata::Size;

/// Maximum number of images that are received at once.
const TRANSFERS_MAX: usize = 3;
/// Maximum number of entries in `Images::aliases`. The map is cleared when full.
const ALIASES_MAX: usize = 1024;

/// The remedy for an image that is missing, or that belongs to another owner.
const OWN_IMAGES_ONLY: &str = "tenants can use public and loaded images, their own builds, and private \
    images with --with-registry-auth";

/// Describes why a tenant may not run an image of the engine.
pub(crate) fn foreign_image(name: &str) -> String {
    format!("invalid image {name}: {OWN_IMAGES_ONLY}")
}

/// An image in the local engine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LocalImage {
    /// The name or ID from which to create the container.
    pub(crate) reference: String,
    /// The image ID that the created container must have. Set only if `reference` is a tag, which
    /// could move to another image meanwhile.
    pub(crate) expected_id: Option<String>,
}

/// The purpose of a transfer.
#[derive(Clone, Copy)]
enum Purpose<'a> {
    /// The image that this container names.
    Container(&'a ContainerSpec, &'a ImageUser),
    /// An upload for the engine.
    Upload(UploadRef),
    /// An upload for the [`UploadStore`].
    Copy(UploadRef),
}

impl Purpose<'_> {
    fn expected_id(self) -> Option<Digest> {
        match self {
            Self::Container(ContainerSpec { resolved_image: Some(ResolvedImage::Engine(image)), .. }, _) => {
                Some(image.id)
            }
            Self::Container(..) => None,
            Self::Upload(image) | Self::Copy(image) => Some(image.id),
        }
    }

    /// Returns the error for a request that no manager has answered.
    fn unanswered(self, reason: String) -> TransferError {
        match self {
            // Without a resolved image, no other node is known to have it, so do not retry.
            Self::Container(container, _) if container.resolved_image.is_none() => {
                TransferError::Peer(reason)
            }
            _ => ControllerError::Unavailable(format!("failed to request the image: {reason}")).into(),
        }
    }
}

pub(crate) struct Images {
    pub(crate) source: OnceLock<Arc<dyn ImageSource>>,
    /// `None` if fetched images are neither recorded nor removed.
    pub(crate) cleanup: Option<Cleanup>,
    pub(crate) owners: Owners,
    pub(crate) loads: Loads,
    /// `None` if this node cannot be a holder of uploads.
    pub(crate) store: Option<UploadStore>,
    /// Local IDs of received images, keyed by the requested immutable reference. IDs differ between
    /// image stores, and a received image has no registry digest.
    aliases: Mutex<BTreeMap<String, String>>,
    /// One lock per image, so that the tasks of a service share one transfer.
    receiving: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>,
    transfers: Semaphore,
    received: ReceivedBytes,
    exports: Exports,
}

impl Default for Images {
    fn default() -> Self {
        Self {
            source: OnceLock::new(),
            cleanup: None,
            owners: Owners::default(),
            loads: Loads::default(),
            store: None,
            aliases: Mutex::default(),
            receiving: Mutex::default(),
            transfers: Semaphore::new(TRANSFERS_MAX),
            received: ReceivedBytes::default(),
            exports: Exports::default(),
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
        let user = ImageUser::of(&task.spec);
        match (self.get_for(docker, task.id, container, &user, progress).await, container.resolved_image) {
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
        user: &ImageUser,
        progress: &Progress,
    ) -> Result<LocalImage, ControllerError> {
        if !container.uploaded_image.is_empty() {
            let architecture = std::env::consts::ARCH;
            let image = container.upload_for(architecture).ok_or_else(|| {
                ControllerError::Task(format!(
                    "the image was not built for {architecture}: run `shoal deploy` again"
                ))
            })?;
            let reference = self.get_upload(docker, task, image, progress).await?;
            return Ok(LocalImage { reference, expected_id: None });
        }

        if let Some(cleanup) = &self.cleanup {
            cleanup.touch(container).await;
        }
        let reference = self.fetch(docker, task, container, user, progress).await?;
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
        user: &ImageUser,
        progress: &Progress,
    ) -> Result<String, ControllerError> {
        let (mut reasons, mut transient) = (Vec::new(), None);
        for step in image::steps(container) {
            match step {
                Step::Cached(reference) => {
                    if let Some(found) = self.cached(docker, reference, user).await? {
                        return Ok(found);
                    }
                }
                Step::Pull(name) => {
                    let pull = async {
                        let auth = container.registry_auth.as_ref();
                        self.pull_for(docker, &name, auth, user, progress).await.map(|()| name.clone())
                    };
                    match self.recorded(docker, container, Some(&name), Box::pin(pull)).await {
                        Ok(name) => return Ok(name),
                        Err(PullError::Rejected(reason)) => reasons.push(reason),
                        Err(PullError::Unavailable(error)) => transient = Some(error),
                    }
                }
                Step::Transfer => {
                    let transfer = Box::pin(self.receive(docker, task, container, user, progress));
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

        if matches!(user, ImageUser::Tenant(_)) {
            // The text is the same whether or not another owner has such an image.
            reasons.push(OWN_IMAGES_ONLY.to_owned());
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

    /// Returns the reference under which the engine has this image, if `user` may run it.
    async fn cached(
        &self,
        docker: &Docker,
        reference: String,
        user: &ImageUser,
    ) -> Result<Option<String>, ControllerError> {
        let alias = self.aliases.lock().get(&reference).cloned();
        for candidate in alias.into_iter().chain([reference]) {
            if let Some(image) = self.select(docker, &candidate).await?
                && Box::pin(self.permits(docker, &image, user)).await?
            {
                return Ok(Some(candidate));
            }
        }
        Ok(None)
    }

    /// Like [`inspect`], for an image that a container is about to use. That image is on disk.
    async fn select(&self, docker: &Docker, reference: &str) -> Result<Option<Inspected>, ControllerError> {
        // In the other order, a load could begin and end between the two checks.
        let image = inspect(docker, reference).await?;
        if image.is_none() || self.loads.is_settled() {
            return Ok(image);
        }

        Box::pin(self.loads.settle(docker)).await?;
        inspect(docker, reference).await
    }

    /// Returns the local ID of the received image, or `None` if no node is known to have it.
    async fn receive(
        &self,
        docker: &Docker,
        task: TaskId,
        container: &ContainerSpec,
        user: &ImageUser,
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
            && let Some(found) = self.cached(docker, wanted, user).await?
        {
            return Ok(Some(found));
        }

        let request = ImageRequest { task, skip: Vec::new(), upload: None };
        let offers = TaskOffers { source: &**source, request };
        let id =
            Box::pin(self.receive_from_any(docker, Purpose::Container(container, user), &offers)).await?;
        Ok(id.inspect(|id| self.remember(wanted.into_iter(), id)))
    }

    /// Tries one node after another. Returns the local ID, or `None` if there was no offer.
    async fn receive_from_any(
        &self,
        docker: &Docker,
        purpose: Purpose<'_>,
        offers: &dyn ImageOffers,
    ) -> Result<Option<String>, TransferError> {
        let _permit = self.transfers.acquire().await;
        let (mut skip, mut retried, mut first_error) = (Vec::new(), Vec::new(), None);

        while skip.len() < HOLDERS_MAX {
            let next = offers.next(&skip).await.map_err(|reason| purpose.unanswered(reason))?;
            let Some((offer, archive)) = next else { break };
            if purpose.expected_id().is_some_and(|id| id != offer.id) {
                return Err(TransferError::Peer("the manager offered a different image".to_owned()));
            }

            let is_retry = retried.contains(&offer.holder);
            let omit = if is_retry { 0 } else { self.present_count(docker, purpose, &offer.layers).await? };
            let error = match Box::pin(self.accept(docker, purpose, &offer, omit, archive)).await {
                Ok(id) => return Ok(Some(id)),
                // Trying another source node would not fix these errors.
                Err(
                    error @ (TransferError::Unavailable(_)
                    | TransferError::Store(_)
                    | TransferError::Archive(ArchiveError::Platform(_))),
                ) => return Err(error),
                Err(error) => error,
            };
            tracing::warn!(image = %offer.id, holder = %offer.holder, omit, %error, "failed to receive image");

            // The cause may be an omitted layer, or the manager that relays the transfer. Ask the
            // same node once more, for all layers.
            if !is_retry && (omit > 0 || matches!(error, TransferError::Peer(_))) {
                retried.push(offer.holder);
            } else {
                skip.push(offer.holder);
                first_error.get_or_insert(error);
            }
        }
        first_error.map_or(Ok(None), Err)
    }

    /// Returns how many leading `layers` the destination has from earlier transfers.
    async fn present_count(
        &self,
        docker: &Docker,
        purpose: Purpose<'_>,
        layers: &[KnownLayer],
    ) -> Result<usize, TransferError> {
        if matches!(purpose, Purpose::Copy(_)) {
            let layers = layers.to_vec();
            let count =
                self.store()?.run(move |store| Ok(layers.iter().take_while(|it| store.has_blob(it)).count()));
            return Ok(count.await?);
        }

        let Some(cleanup) = &self.cleanup else { return Ok(0) };
        for (id, count) in cleanup.bases(layers, matches!(purpose, Purpose::Upload(_))) {
            if id_of(docker, &id).await?.is_some() {
                return Ok(count);
            }
        }
        Ok(0)
    }

    /// Receives the offered image without its first `omit` layers, and returns its local ID.
    async fn accept(
        &self,
        docker: &Docker,
        purpose: Purpose<'_>,
        offer: &ImageOffer,
        omit: usize,
        archive: Box<dyn PendingArchive>,
    ) -> Result<String, TransferError> {
        let mut is_foreign = false;
        if let Purpose::Container(_, user) = purpose {
            if let Some(id) = self.cached(docker, offer.id.to_string(), user).await? {
                return Ok(id);
            }
            is_foreign =
                self.cached(docker, offer.id.to_string(), &ImageUser::Administrator).await?.is_some();
        }

        // A worker can offer any ID. To get another owner's image, it must send all of it.
        let omit = if is_foreign { 0 } else { omit };
        let present = &offer.layers[..omit];
        let archive = self.received.counting(archive.accept(omit as u32).await.map_err(TransferError::Peer)?);
        match purpose {
            Purpose::Upload(image) => self.load_upload(docker, image, offer.size, present, archive).await,
            Purpose::Copy(image) => {
                self.store_copy(image, offer.size, present, archive).await?;
                Ok(image.id.to_string())
            }
            Purpose::Container(container, user) => {
                // The image must have a record as soon as the engine has it.
                if !is_foreign {
                    self.owners
                        .change(|it| it.record_transfer(&offer.id.to_string(), cleanup::now()))
                        .await?;
                }

                let import = Box::pin(self.import(docker, offer.id, offer.size, present, archive));
                let id = self.recorded(docker, container, None, import).await?;
                self.owners.change(|it| it.grant(&id, user, cleanup::now())).await?;

                if let Some(cleanup) = &self.cleanup {
                    cleanup.record_layers(&id, &offer.layers).await;
                }
                Ok(id)
            }
        }
    }

    /// Verifies and loads the image `id`, and returns its local ID.
    pub(crate) async fn import(
        &self,
        docker: &Docker,
        id: Digest,
        size: Option<u64>,
        present: &[KnownLayer],
        archive: Box<dyn DataReader>,
    ) -> Result<String, TransferError> {
        let limits = limits_for(docker, size).await;
        let reception = Reception::read(docker, Wanted::Image(id), limits, archive).await?;
        let local = Box::pin(self.loads.run(docker, &[id], reception.load(present))).await?;

        self.remember(std::iter::once(id.to_string()), &local);
        Ok(local)
    }

    pub(crate) async fn export(
        &self,
        docker: &Docker,
        export: ImageExport,
    ) -> io::Result<Box<dyn DataReader>> {
        if let ExportedImage::Upload(image) = export.image
            && let Some(archive) = self.read_stored(image, export.omit as usize, export.compress).await?
        {
            return Ok(archive);
        }

        let found = match export.image {
            ExportedImage::Upload(image) => find_upload(docker, image).await,
            ExportedImage::Engine(id) => id_of(docker, &id.to_string()).await,
        };
        let id =
            found.map_err(io::Error::other)?.ok_or_else(|| io::Error::other("the node lacks the image"))?;
        self.exports.open(docker, id, export).await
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

/// The identity of an image, and the settings that a container inherits from it.
#[derive(Default)]
pub(crate) struct Inspected {
    pub(crate) id: String,
    /// Its tags and registry digests.
    pub(crate) references: BTreeSet<String>,
    /// The stack for which it was built.
    pub(crate) build_stack: Option<String>,
    /// The keys of the labels.
    pub(crate) labels: Vec<String>,
    /// The paths of the declared volumes.
    pub(crate) volumes: Vec<String>,
    /// The size of all inherited settings.
    pub(crate) config_size: Size,
}

impl Inspected {
    fn from_json(image: &Value) -> Option<Self> {
        let config = &image["Config"];
        let keys = |all: &Value| all.as_object().into_iter().flatten().map(|(key, _)| key.clone()).collect();
        let names = ["RepoTags", "RepoDigests"].into_iter().filter_map(|field| image[field].as_array());

        Some(Self {
            id: image["Id"].as_str()?.to_owned(),
            references: names.flatten().filter_map(|name| name.as_str().map(str::to_owned)).collect(),
            build_stack: config["Labels"][BUILD_STACK_LABEL].as_str().map(str::to_owned),
            labels: keys(&config["Labels"]),
            volumes: keys(&config["Volumes"]),
            config_size: Size::of(config),
        })
    }
}

/// Like [`id_of`], with further details.
pub(crate) async fn inspect(docker: &Docker, reference: &str) -> Result<Option<Inspected>, ControllerError> {
    let image =
        match within(INSPECT_TIMEOUT, docker.inspect_image(reference, None::<InspectImageOptions>)).await {
            Ok(image) => json!(image),
            // The containerd image store omits required fields if it lacks a compressed layer.
            Err(Failure::Engine(bollard::errors::Error::JsonDataError { contents, .. })) => {
                serde_json::from_str(&contents).unwrap_or_default()
            }
            // 400 means that the engine cannot parse the name. The pull reports that error.
            Err(failure) if matches!(failure.status(), Some(400 | 404)) => return Ok(None),
            Err(failure) => return Err(failure.unavailable()),
        };
    Ok(Inspected::from_json(&image))
}
