//! Gets uploads into the local engine, from other nodes or from a client.

use bollard::Docker;
use shoal_agent::image::{
    ExportedImage, ImageArchive, ImageExport, ImageOffers, ImageRequest, ImportError, KnownLayer, TaskOffers,
    TransferLimits, UploadContent, UploadImport,
};
use shoal_agent::task::{ControllerError, Progress};
use shoal_model::{TaskId, UploadRef};

use super::archive::{ArchiveError, Wanted};
use super::transfer::{Reception, TransferError, available_bytes};
use super::{Images, Purpose, id_of};

/// Returns the ID that an upload has in this engine, if it is there.
pub(crate) async fn find_upload(
    docker: &Docker,
    image: UploadRef,
) -> Result<Option<String>, ControllerError> {
    match id_of(docker, &image.id.to_string()).await? {
        Some(id) => Ok(Some(id)),
        None => id_of(docker, &image.manifest.to_string()).await,
    }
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
        find_upload(docker, image).await
    }

    pub(crate) async fn fetch_upload(
        &self,
        docker: &Docker,
        image: UploadRef,
        offers: &dyn ImageOffers,
    ) -> Result<String, TransferError> {
        let _lock = self.lock_of(&image.id.to_string()).lock_owned().await;
        if let Some(id) = self.select_upload(docker, image).await? {
            return Ok(id);
        }

        let received = Box::pin(self.receive_from_any(docker, Purpose::Upload(image), offers)).await?;
        received.ok_or_else(|| TransferError::Peer("no node has it".to_owned()))
    }

    /// Completes the reception of an upload, and records it for its removal.
    pub(super) async fn load_upload(
        &self,
        docker: &Docker,
        mut reception: Reception,
        present: &[KnownLayer],
    ) -> Result<(String, UploadContent), TransferError> {
        let content = reception.filter.upload(present)?;
        let copy = reception.copy.take();
        // An image that the engine has without a record belongs to the user.
        let is_new = self.select_upload(docker, content.image).await?.is_none();
        let id = reception.load(present).await?;

        if let Some(cleanup) = self.cleanup.as_ref().filter(|_| is_new) {
            cleanup.record_upload(&id, &content).await;
        }
        if let Some(copy) = copy {
            let image = ExportedImage::Upload(content.image);
            let omit = present.iter().zip(&content.layers).take_while(|(a, b)| a.digest == b.digest).count();
            self.exports.remember(ImageExport { image, omit: omit as u32, compress: true }, copy);
        }
        Ok((id, content))
    }

    pub(crate) async fn import_upload(
        &self,
        docker: &Docker,
        import: UploadImport,
        archive: Box<dyn ImageArchive>,
    ) -> Result<UploadContent, ImportError> {
        let UploadImport { id, present, bytes_max } = import;
        let present: Vec<_> = present.iter().map(KnownLayer::from).collect();
        let limits = TransferLimits::for_upload(bytes_max).within(None, available_bytes(docker).await);
        let imported = async {
            let reception = Reception::read(docker, Wanted::NewUpload(id), limits, archive).await?;
            self.load_upload(docker, reception, &present).await
        };

        Box::pin(imported).await.map(|(_, content)| content).map_err(|error| match error {
            TransferError::Archive(ArchiveError::Missing(blob)) if blob != id => ImportError::MissingLayers,
            TransferError::Archive(ArchiveError::TooLarge(bytes)) if bytes == bytes_max => {
                ImportError::TooLarge(bytes)
            }
            TransferError::Archive(ArchiveError::TooLarge(_)) => {
                ImportError::Failed(format!("{error}, for which the manager has room: free some disk space"))
            }
            TransferError::Load(_) | TransferError::Unavailable(_) => ImportError::Failed(error.to_string()),
            TransferError::Archive(_) | TransferError::Peer(_) | TransferError::Timeout => {
                ImportError::Invalid(error.to_string())
            }
        })
    }
}
