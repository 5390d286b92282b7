//! Saves the files of a replica as a volume, before a round deletes all of them.

use std::io;

use shoal_model::{FoundCopy, MoveId};
use shoal_state::storage::{VolumeError, VolumeStore as _};
use tokio::runtime::Handle;

use super::receive::copy_tree;
use super::record::Header;
use super::root::Root;
use super::{Labels, VolumeData, blocking, staging_name};

/// Stores the last files of emptied volumes. Its methods block, and must run outside the runtime.
pub(super) trait Keeper {
    /// Copies the directory `data` to the volume `name`, unless that has files.
    fn keep(&self, data: &Root, name: &str) -> io::Result<()>;
    /// Deletes an earlier copy, unless a task has used it or a container mounts it.
    fn release(&self, name: &str);
}

/// Keeps them as volumes of the engine.
pub(super) struct KeptVolumes {
    pub(super) data: VolumeData,
    pub(super) runtime: Handle,
}

impl KeptVolumes {
    async fn copy(&self, from: &Root, staging: &str, name: &str) -> Result<(), VolumeError> {
        // An interrupted attempt leaves the volume either complete or empty.
        if let Some(found) = self.data.find(name).await?
            && found.root()?.has_entries().unwrap_or(false)
        {
            return Ok(());
        }

        let root = self.data.create(staging, Labels::new()).await?;
        let (from, to) = (from.clone(), root.clone());
        blocking("create", name, move || copy_tree(&from, &to, || Ok(()))).await?;
        self.data.rename(Some(staging), root, name, Header::default(), ()).await
    }
}

impl Keeper for KeptVolumes {
    fn keep(&self, data: &Root, name: &str) -> io::Result<()> {
        let staging = staging_name(MoveId::default(), name);
        let result = self.runtime.block_on(self.copy(data, &staging, name));
        if result.is_err() {
            self.runtime.block_on(self.data.remove_staging(&staging));
        }
        result.map_err(io::Error::other)
    }

    fn release(&self, name: &str) {
        let removing = async {
            match self.data.inspect(name).await? {
                FoundCopy::Unstamped => self.data.remove(name).await,
                FoundCopy::Missing | FoundCopy::Stamped(_) => Ok(()),
            }
        };
        if let Err(error) = self.runtime.block_on(removing) {
            tracing::warn!(volume = name, %error, "failed to remove the earlier files of an emptied volume");
        }
    }
}
