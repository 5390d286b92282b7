//! Gets uploads into a manager's store, and into the engine of a node whose task needs them.

use std::io;

use bollard::Docker;
use shoal_agent::image::{
    ExportedImage, ImageExport, ImageOffers, ImageRequest, ImportError, KnownLayer, TaskOffers,
    TransferLimits, UploadContent, UploadImport,
};
use shoal_agent::task::{ControllerError, Progress};
use shoal_model::{TaskId, UploadRef};
use shoal_state::storage::DataReader;

use super::archive::{ArchiveError, Wanted};
use super::cleanup::now;
use super::export::from_stream;
use super::transfer::{Reception, TransferError, limits_for};
use super::upload_store::UploadStore;
use super::{Images, Purpose, id_of, inspect};

/// Returns the ID that an upload has in this engine, if it is there.
pub(super) async fn find_upload(
    docker: &Docker,
    image: UploadRef,
) -> Result<Option<String>, ControllerError> {
    match id_of(docker, &image.id.to_string()).await? {
        Some(id) => Ok(Some(id)),
        None => id_of(docker, &image.manifest.to_string()).await,
    }
}

fn no_holder() -> TransferError {
    TransferError::Peer("no node has it".to_owned())
}

impl Images {
    /// Makes an upload of `task` available, and returns its ID in the local engine.
    pub(crate) async fn get_upload(
        &self,
        docker: &Docker,
        task: TaskId,
        image: UploadRef,
        progress: &Progress,
    ) -> Result<String, ControllerError> {
        if let Some(id) = self.select_upload(docker, image).await? {
            // A build of version 0.4 is recognized only by its tag, which the next build takes.
            if inspect(docker, &id).await?.is_some_and(|found| self.facts(&found).is_build()) {
                self.owners.change(|it| it.record_upload(&id, now())).await?;

                // `shoal deploy` has built it in this engine. Once it has no tag, nothing else removes it.
                if let Some(cleanup) = self.cleanup.as_ref().filter(|it| !it.has_fetched(&id)) {
                    cleanup.record_upload(&id, image, &[]).await;
                }
            }
            return Ok(id);
        }

        let not_ready = || ControllerError::Unavailable("this node is not in a cluster yet".to_owned());
        let source = &**self.source.get().ok_or_else(not_ready)?;
        let offers =
            TaskOffers { source, request: ImageRequest { task, skip: Vec::new(), upload: Some(image) } };

        let transfer = Box::pin(self.fetch_upload(docker, image, &offers));
        self.received.report_during(progress, transfer).await.map_err(|error| match error {
            TransferError::Unavailable(error) => error,
            error => ControllerError::Task(format!(
                "failed to receive upload {}: {error}; if it was deleted, run `shoal deploy` again",
                image.id
            )),
        })
    }

    /// Like [`find_upload`], and protects the upload from a cleanup that is in progress.
    async fn select_upload(
        &self,
        docker: &Docker,
        image: UploadRef,
    ) -> Result<Option<String>, ControllerError> {
        if let Some(cleanup) = &self.cleanup {
            cleanup.touch_upload(image).await;
        }

        let Some(id) = find_upload(docker, image).await? else { return Ok(None) };
        Ok(self.select(docker, &id).await?.map(|image| image.id))
    }

    async fn fetch_upload(
        &self,
        docker: &Docker,
        image: UploadRef,
        offers: &dyn ImageOffers,
    ) -> Result<String, TransferError> {
        let _lock = self.lock_of(&image.id.to_string()).lock_owned().await;
        if let Some(id) = self.select_upload(docker, image).await? {
            return Ok(id);
        }

        let failure = match Box::pin(self.load_stored(docker, image)).await {
            Ok(Some(id)) => return Ok(id),
            Ok(None) => None,
            // The task is tried again, whereas the failure of other nodes would end it.
            Err(error @ TransferError::Unavailable(_)) => return Err(error),
            Err(error) => Some(error),
        };
        let received = Box::pin(self.receive_from_any(docker, Purpose::Upload(image), offers)).await?;
        received.ok_or_else(|| failure.unwrap_or_else(no_holder))
    }

    /// Loads an upload from this node's store into the engine. Returns `None` if it is not stored.
    async fn load_stored(&self, docker: &Docker, image: UploadRef) -> Result<Option<String>, TransferError> {
        let Some(store) = &self.store else { return Ok(None) };
        let Some(layers) = store.run(move |store| Ok(store.layers(image))).await? else { return Ok(None) };
        let size = Some(layers.iter().map(|layer| layer.size).sum::<u64>());
        let layers: Vec<_> = layers.iter().map(KnownLayer::from).collect();

        let _permit = self.transfers.acquire().await;
        let mut omit = self.present_count(docker, Purpose::Upload(image), &layers).await?;
        while let Some(archive) = self.read_stored(image, omit, false).await? {
            let archive = self.received.counting(archive);
            match Box::pin(self.load_upload(docker, image, size, &layers[..omit], archive)).await {
                // A prune may just have removed the omitted layers.
                Err(_) if omit > 0 => omit = 0,
                result => return result.map(Some),
            }
        }
        Ok(None)
    }

    /// Verifies and loads an upload, and records it for its removal. Returns its local ID.
    pub(super) async fn load_upload(
        &self,
        docker: &Docker,
        image: UploadRef,
        size: Option<u64>,
        present: &[KnownLayer],
        archive: Box<dyn DataReader>,
    ) -> Result<String, TransferError> {
        let limits = limits_for(docker, size).await;
        let reception = Reception::read(docker, Wanted::Upload(image), limits, archive).await?;
        let content = reception.filter.upload(present)?;

        // An image that the engine has without a record belongs to the user.
        let is_new = self.select_upload(docker, image).await?.is_none();
        let ids = [image.id, image.manifest];
        if is_new {
            self.owners
                .change(|it| ids.iter().for_each(|id| it.record_upload(&id.to_string(), now())))
                .await?;
        }
        let id = Box::pin(self.loads.run(docker, &ids, reception.load(present))).await?;

        if let Some(cleanup) = self.cleanup.as_ref().filter(|_| is_new) {
            cleanup.record_upload(&id, image, &content.layers).await;
        }
        Ok(id)
    }

    pub(super) fn store(&self) -> io::Result<&UploadStore> {
        self.store.as_ref().ok_or_else(|| io::Error::other("this node stores no uploads"))
    }

    /// Returns those of `images` that this node's store has.
    pub(crate) async fn find_stored(&self, images: Vec<UploadRef>) -> io::Result<Vec<UploadRef>> {
        self.store()?
            .run(move |store| Ok(images.into_iter().filter(|it| store.layers(*it).is_some()).collect()))
            .await
    }

    pub(super) async fn read_stored(
        &self,
        image: UploadRef,
        omit: usize,
        compress: bool,
    ) -> io::Result<Option<Box<dyn DataReader>>> {
        let Some(store) = &self.store else { return Ok(None) };
        let stream = store.run(move |store| store.read(image, omit)).await?;
        stream.map(|stream| from_stream(stream, compress)).transpose()
    }

    /// Makes this node a holder of an upload.
    pub(crate) async fn hold_upload(
        &self,
        docker: &Docker,
        image: UploadRef,
        offers: &dyn ImageOffers,
    ) -> Result<(), TransferError> {
        let _lock = self.lock_of(&image.manifest.to_string()).lock_owned().await;
        if !self.find_stored(vec![image]).await?.is_empty() {
            return Ok(());
        }

        let failure = match Box::pin(self.receive_from_any(docker, Purpose::Copy(image), offers)).await {
            Ok(Some(_)) => return Ok(()),
            Ok(None) => no_holder(),
            Err(error @ TransferError::Store(_)) => return Err(error),
            Err(error) => error,
        };

        // This node's engine may have the last copy.
        let export = ImageExport { image: ExportedImage::Upload(image), omit: 0, compress: false };
        let archive = Box::pin(self.export(docker, export)).await.map_err(|_| failure)?;
        self.store_copy(image, None, &[], archive).await
    }

    pub(super) async fn store_copy(
        &self,
        image: UploadRef,
        size: Option<u64>,
        present: &[KnownLayer],
        archive: Box<dyn DataReader>,
    ) -> Result<(), TransferError> {
        let limits = TransferLimits::for_size(size);
        Box::pin(self.store()?.receive(Wanted::Upload(image), limits, present, archive)).await.map(drop)
    }

    pub(crate) async fn import_upload(
        &self,
        import: UploadImport,
        archive: Box<dyn DataReader>,
    ) -> Result<UploadContent, ImportError> {
        let UploadImport { id, present, bytes_max } = import;
        let present: Vec<_> = present.iter().map(KnownLayer::from).collect();
        let store = self.store().map_err(|error| ImportError::Failed(error.to_string()))?;

        let limits = TransferLimits::for_upload(bytes_max);
        let imported = Box::pin(store.receive(Wanted::NewUpload(id), limits, &present, archive)).await;
        imported.map_err(|error| match error {
            TransferError::Archive(ArchiveError::Missing(blob)) if blob != id => ImportError::MissingLayers,
            TransferError::Archive(ArchiveError::TooLarge(bytes)) => ImportError::TooLarge(bytes),
            TransferError::Store(cause) if cause.kind() == io::ErrorKind::StorageFull => {
                ImportError::Failed("the manager's disk is nearly full: free some disk space".to_owned())
            }
            TransferError::Load(_) | TransferError::Store(_) | TransferError::Unavailable(_) => {
                ImportError::Failed(error.to_string())
            }
            TransferError::Archive(_) | TransferError::Peer(_) | TransferError::Timeout => {
                ImportError::Invalid(error.to_string())
            }
        })
    }
}
