//! The node's images, as transfers, uploads and backups see them.

use shoal_agent::image::{
    ExportedImage, ImageExport, ImageOffers, ImageStore, ImageUse, ImportError, UploadContent, UploadImport,
};
use shoal_model::disk_limits::BuildPhase;
use shoal_model::host::DiskSpace;
use shoal_model::{BoxFuture, Digest, UploadRef};
use shoal_state::storage::DataReader;

use crate::controller::DockerController;
use crate::images::{Verified, inspect};

fn text(error: impl ToString) -> String {
    error.to_string()
}

impl ImageStore for DockerController {
    fn find_uploads(&self, images: Vec<UploadRef>) -> BoxFuture<'_, Result<Vec<UploadRef>, String>> {
        Box::pin(async move { self.images.find_stored(images).await.map_err(text) })
    }

    fn upload_disk(&self) -> BoxFuture<'_, Option<DiskSpace>> {
        Box::pin(async move {
            let (cleanup, store) = self.images.cleanup.as_ref().zip(self.images.store.as_ref())?;
            cleanup.measure(store.directory()).await
        })
    }

    fn check_build(&self, phase: BuildPhase) -> BoxFuture<'_, Result<Option<DiskSpace>, String>> {
        Box::pin(async move {
            let Some(cleanup) = self.cleanup().map_err(text)? else { return Ok(None) };
            cleanup.check_build(phase).await.map_err(text)
        })
    }

    fn permits(&self, ImageUse { id, user }: ImageUse) -> BoxFuture<'_, Result<bool, String>> {
        Box::pin(async move {
            let docker = self.docker().map_err(text)?;
            let Some(image) = inspect(docker, &id.to_string()).await.map_err(text)? else { return Ok(false) };
            self.images.permits(docker, &image, &user).await.map_err(text)
        })
    }

    fn fetch_upload<'a>(
        &'a self,
        image: UploadRef,
        offers: &'a dyn ImageOffers,
    ) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            self.images.hold_upload(self.docker().map_err(text)?, image, offers).await.map_err(text)
        })
    }

    fn import_upload(
        &self,
        import: UploadImport,
        archive: Box<dyn DataReader>,
    ) -> BoxFuture<'_, Result<UploadContent, ImportError>> {
        Box::pin(self.images.import_upload(import, archive))
    }

    fn import_image(
        &self,
        id: Digest,
        size: Option<u64>,
        archive: Box<dyn DataReader>,
    ) -> BoxFuture<'_, Result<String, String>> {
        Box::pin(async move {
            self.images.import(self.docker().map_err(text)?, id, size, &[], archive).await.map_err(text)
        })
    }

    fn verify_image(&self, image: ExportedImage, archive: Box<dyn DataReader>) -> Box<dyn DataReader> {
        Box::new(Verified::new(image, archive))
    }

    fn export_image(&self, export: ImageExport) -> BoxFuture<'_, Result<Box<dyn DataReader>, String>> {
        Box::pin(async move { self.images.export(self.docker().map_err(text)?, export).await.map_err(text) })
    }
}
