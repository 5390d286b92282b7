//! Verifies an archive on its way to a backup, where no engine would notice a fault.

use shoal_agent::image::ExportedImage;
use shoal_model::BoxFuture;
use shoal_model::constraint::normalize_arch;
use shoal_state::storage::{DataReader, StreamError};

use super::archive::{ArchiveFilter, Wanted};

pub(crate) struct Verified {
    archive: Box<dyn DataReader>,
    filter: ArchiveFilter,
}

impl Verified {
    /// The caller must limit the size of the archive.
    pub(crate) fn new(image: ExportedImage, archive: Box<dyn DataReader>) -> Self {
        let wanted = match image {
            ExportedImage::Upload(image) => Wanted::Upload(image),
            ExportedImage::Engine(id) => Wanted::Image(id),
        };
        let architecture = normalize_arch(std::env::consts::ARCH);
        Self { archive, filter: ArchiveFilter::new(wanted, architecture, u64::MAX, "blob".to_owned()) }
    }
}

impl DataReader for Verified {
    fn read(&mut self) -> BoxFuture<'_, Result<Option<Vec<u8>>, StreamError>> {
        Box::pin(async {
            let part = self.archive.read().await?;
            let checked = match &part {
                Some(bytes) => self.filter.push(bytes).map(drop),
                None => self.filter.verify_for_any_node(),
            };
            checked.map(|()| part).map_err(StreamError::broken)
        })
    }
}
