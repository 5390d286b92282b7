//! The volumes into which drills restore backups. They are not reported to the cluster.

use bollard::query_parameters::ListVolumesOptions;
use shoal_state::storage::{DataReader, ScratchVolume, VolumeError};

use super::reserve::Reserve;
use super::{Labels, VolumeData, archive, blocking, engine_error, io_error, pipe};
use crate::call::{CHANGE_TIMEOUT, within};

/// Like a replica, a drill must not take the space that the node's tasks need to grow.
const RESERVE: Reserve = Reserve::REPLICA;
/// Follows "volume" in messages. The real name would mean nothing to a user.
const DESCRIPTION: &str = "for the drill";

impl VolumeData {
    pub(crate) async fn import_scratch(
        &self,
        volume: ScratchVolume,
        reader: &mut dyn DataReader,
    ) -> Result<(), VolumeError> {
        let ids = self.ids().await?;
        let root = self.create(&volume.name(self.node), Labels::new()).await?;

        let unpacked =
            pipe::run(Some(reader), None, move |pipe| archive::import_within(&root, &ids, RESERVE, pipe));
        unpacked.await.map_err(|error| io_error("restore a", DESCRIPTION, error))
    }

    /// Fails unless the volume exists, and its disk has more free space than the reserve.
    pub(crate) async fn check_scratch(&self, name: &str) -> Result<(), VolumeError> {
        let root = self.require(name).await?.root()?;
        blocking("use a", DESCRIPTION, move || RESERVE.require(&root.open()?.0, 0)).await
    }

    pub(crate) async fn list_scratch(&self) -> Result<Vec<ScratchVolume>, VolumeError> {
        let listed = within(CHANGE_TIMEOUT, self.docker.list_volumes(None::<ListVolumesOptions>)).await;
        let volumes = listed.map_err(|failure| engine_error(&failure))?.volumes.unwrap_or_default();
        Ok(volumes.iter().filter_map(|it| ScratchVolume::parse(&it.name, self.node)).collect())
    }

    pub(crate) async fn remove_scratch(&self, volume: ScratchVolume) -> Result<(), VolumeError> {
        self.remove(&volume.name(self.node)).await
    }
}
