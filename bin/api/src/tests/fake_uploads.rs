//! A manager's store for uploads. An archive is a JSON list of the layers' sizes in MiB.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use shoal_actors::api::{CopyError, UploadStore};
use shoal_agent::image::{ImportError, UploadContent, UploadImport};
use shoal_model::disk_limits::BuildPhase;
use shoal_model::host::DiskSpace;
use shoal_model::{BoxFuture, Digest, NodeId, Upload, UploadLayer, UploadRef};
use shoal_state::storage::DataReader;

#[derive(Default)]
pub(crate) struct FakeUploads(pub(crate) Mutex<BTreeSet<UploadRef>>);

impl UploadStore for FakeUploads {
    fn present<'a>(&'a self, images: &'a [UploadRef]) -> BoxFuture<'a, BTreeSet<UploadRef>> {
        Box::pin(async move { images.iter().copied().filter(|it| self.0.lock().contains(it)).collect() })
    }

    fn import(
        &self,
        import: UploadImport,
        mut archive: Box<dyn DataReader>,
    ) -> BoxFuture<'_, Result<UploadContent, ImportError>> {
        Box::pin(async move {
            let mut bytes = Vec::new();
            while let Some(part) = archive.read().await.unwrap() {
                bytes.extend(part);
            }

            let sizes: Vec<u8> =
                serde_json::from_slice(&bytes).map_err(|error| ImportError::Invalid(error.to_string()))?;
            let layer = |size: u8| UploadLayer { digest: Digest([size; 32]), size: u64::from(size) << 20 };
            let layers: Vec<_> = sizes.into_iter().map(layer).collect();
            if layers.iter().map(|it| it.size).sum::<u64>() > import.bytes_max {
                return Err(ImportError::TooLarge(import.bytes_max));
            }

            let image = UploadRef { id: import.id, manifest: Digest(import.id.0.map(|byte| !byte)) };
            self.0.lock().insert(image);
            Ok(UploadContent { image, architecture: "amd64".into(), layers })
        })
    }

    /// Every node has 1 GB of 6 GB free, which is enough only for a build that is running.
    fn check_build(&self, _: NodeId, _: BuildPhase) -> BoxFuture<'_, Result<Option<DiskSpace>, String>> {
        let disk = DiskSpace { used_bytes: 5_000_000_000, free_bytes: 1_000_000_000, ..DiskSpace::default() };
        Box::pin(async move { Ok(Some(disk)) })
    }

    fn replicate(&self, upload: Arc<Upload>) -> BoxFuture<'_, Result<usize, CopyError>> {
        Box::pin(async move { Ok(self.0.lock().contains(&upload.image).into()) })
    }
}
