//! Moves the simulated engine's volumes.
//!
//! Unlike the real store, it does not check for running containers. The checkers therefore detect a
//! move that relies on that check.

use std::time::Duration;

use serde::de::DeserializeOwned;
use shoal_model::labels::Labels;
use shoal_model::version::ShoalVersion;
use shoal_model::{BoxFuture, FoundCopy, MoveId, StampChange};
use shoal_state::storage::{CopyPass, DataReader, DataWriter, VolumeError, VolumeFuture, VolumeStore};
use shoal_wire::codec;
use tokio::time::sleep;

use super::containers::Engine;
use super::volumes::Content;

/// The duration of a pass, and of each other operation.
pub(super) const PASS_TIME: Duration = Duration::from_millis(300);
const CHANGE_TIME: Duration = Duration::from_millis(100);

pub(super) fn unavailable(error: impl ToString) -> VolumeError {
    VolumeError::Unavailable(error.to_string())
}

fn unsupported<'a, T: Send + 'a>() -> BoxFuture<'a, Result<T, VolumeError>> {
    Box::pin(std::future::ready(Err(VolumeError::Conflict("simulated volumes have no files".into()))))
}

pub(super) async fn read_message<T: DeserializeOwned>(reader: &mut dyn DataReader) -> Result<T, VolumeError> {
    let mut bytes = Vec::new();
    loop {
        let next = reader.read().await.map_err(unavailable)?;
        bytes.extend(next.ok_or_else(|| unavailable("the source closed the stream"))?);
        if let Ok(message) = codec::decode(&bytes, ShoalVersion::CURRENT) {
            return Ok(message);
        }
    }
}

/// Returns the number of the last row in the archive of a replica.
pub(super) async fn read_archive(reader: &mut dyn DataReader) -> Result<u64, VolumeError> {
    let mut archive = Vec::new();
    while let Some(bytes) = reader.read().await.map_err(unavailable)? {
        archive.extend(bytes);
    }
    let row = archive.try_into().map(u64::from_le_bytes);
    row.map_err(|_| VolumeError::Invalid("the archive is truncated".into()))
}

impl Engine {
    pub(super) async fn begin_change(&self) -> Result<(), VolumeError> {
        sleep(CHANGE_TIME).await;
        self.respond().await.map_err(unavailable)
    }

    fn require_absent(&self, volume: &str) -> Result<(), VolumeError> {
        let exists = || VolumeError::Conflict(format!("volume {volume} already exists"));
        if self.volumes.contains(volume) { Err(exists()) } else { Ok(()) }
    }
}

impl VolumeStore for Engine {
    fn inspect<'a>(&'a self, volume: &'a str) -> BoxFuture<'a, Result<FoundCopy, VolumeError>> {
        Box::pin(async {
            self.respond().await.map(|()| self.volumes.restamp(volume, None)).map_err(unavailable)
        })
    }

    fn restamp<'a>(
        &'a self,
        volume: &'a str,
        change: StampChange,
    ) -> BoxFuture<'a, Result<FoundCopy, VolumeError>> {
        Box::pin(async move {
            self.respond().await.map(|()| self.volumes.restamp(volume, Some(change))).map_err(unavailable)
        })
    }

    fn send<'a>(
        &'a self,
        pass: &'a CopyPass,
        _: &'a mut dyn DataReader,
        writer: &'a mut dyn DataWriter,
    ) -> VolumeFuture<'a> {
        Box::pin(async move {
            self.respond().await.map_err(unavailable)?;
            if !self.volumes.contains(&pass.volume) {
                return Err(VolumeError::NotFound(format!("volume {} not found", pass.volume)));
            }
            let content = self.volumes.store.lock().contents.get(&pass.volume).copied().unwrap_or_default();
            sleep(PASS_TIME).await;
            writer
                .write(codec::encode(&content, ShoalVersion::CURRENT).map_err(unavailable)?)
                .await
                .map_err(unavailable)
        })
    }

    fn receive<'a>(
        &'a self,
        pass: &'a CopyPass,
        reader: &'a mut dyn DataReader,
        _: &'a mut dyn DataWriter,
    ) -> VolumeFuture<'a> {
        Box::pin(async move {
            self.respond().await.map_err(unavailable)?;
            self.require_absent(&pass.volume)?;
            let key = (pass.id, pass.volume.clone());
            self.volumes.store.lock().staged.insert(key.clone(), Default::default());
            let content = read_message(reader).await?;
            let mut store = self.volumes.store.lock();
            if store.is_full {
                return Err(VolumeError::Disk("the disk is full".into()));
            }
            store.staged.insert(key, (content, pass.is_final));
            Ok(())
        })
    }

    fn publish<'a>(&'a self, id: MoveId, volume: &'a str) -> VolumeFuture<'a> {
        Box::pin(async move {
            self.begin_change().await?;
            self.require_absent(volume)?;
            let staged = self.volumes.store.lock().staged.remove(&(id, volume.to_owned()));
            let Some((content, true)) = staged else {
                return Err(VolumeError::Conflict("the copy is not verified".into()));
            };
            self.volumes.create(volume);
            let mut store = self.volumes.store.lock();
            store.contents.insert(volume.to_owned(), content);
            store.published.insert(volume.to_owned(), id);
            Ok(())
        })
    }

    fn discard<'a>(&'a self, id: MoveId, volume: &'a str) -> VolumeFuture<'a> {
        Box::pin(async move {
            self.begin_change().await?;
            self.volumes.store.lock().staged.remove(&(id, volume.to_owned()));
            if self.volumes.store.lock().published.get(volume) != Some(&id) {
                return Ok(());
            }
            self.retire(volume, &format!("{volume}.failed-{id}")).await?;
            Err(VolumeError::Conflict(format!("volume {volume} was renamed")))
        })
    }

    fn delete<'a>(&'a self, volume: &'a str) -> VolumeFuture<'a> {
        Box::pin(async move {
            self.begin_change().await?;
            let mut store = self.volumes.store.lock();
            store.published.remove(volume);
            store.contents.remove(volume);
            store.by_name.remove(volume);
            self.volumes.changed.notify_one();
            Ok(())
        })
    }

    fn retire<'a>(&'a self, volume: &'a str, new_name: &'a str) -> VolumeFuture<'a> {
        Box::pin(async move {
            self.begin_change().await?;
            let mut store = self.volumes.store.lock();
            store.published.remove(volume);
            if let Some(data) = store.by_name.remove(volume) {
                let content = store.contents.remove(volume).unwrap_or_default();
                store.by_name.insert(new_name.to_owned(), data);
                store.contents.insert(new_name.to_owned(), Content { stamp: None, ..content });
                self.volumes.changed.notify_one();
            }
            Ok(())
        })
    }

    fn export<'a>(&'a self, _: &'a str, _: bool, _: &'a mut dyn DataWriter) -> VolumeFuture<'a> {
        unsupported()
    }

    fn import<'a>(
        &'a self,
        _: MoveId,
        volume: &'a str,
        _: Labels,
        reader: &'a mut dyn DataReader,
    ) -> VolumeFuture<'a> {
        Box::pin(async move {
            self.begin_change().await?;
            let last_row = read_archive(reader).await?;

            self.require_absent(volume)?;
            self.volumes.create(volume);
            self.volumes.append(volume, last_row);
            Ok(())
        })
    }
}
