//! Replicates the simulated engine's volumes, with the same checks of their stamps as the real
//! store.

use std::time::Duration;

use shoal_model::labels::Labels;
use shoal_model::version::ShoalVersion;
use shoal_model::{FoundCopy, MoveId, Timestamp, VolumeClaim};
use shoal_state::protection::{RecoveryPoint, Takeover, TakeoverData};
use shoal_state::storage::{
    CopyCause, DataReader, DataWriter, Preflight, ReplicaArchive, ReplicaFuture, ReplicaStore, ReplicaUse,
    Round, VolumeError, VolumeFuture, VolumeStore as _,
};
use shoal_wire::codec;
use tokio::time::sleep;

use super::containers::Engine;
use super::volume_store::{PASS_TIME, read_message, unavailable};
use super::volumes::Content;

/// An open replica. Its archive is the number of its last row.
struct Archive {
    last_row: u64,
    point: RecoveryPoint,
}

impl ReplicaArchive for Archive {
    fn point(&self) -> RecoveryPoint {
        self.point
    }

    fn export<'a>(self: Box<Self>, writer: &'a mut dyn DataWriter) -> VolumeFuture<'a> {
        Box::pin(async move {
            sleep(PASS_TIME).await;
            writer.write(self.last_row.to_le_bytes().into()).await.map_err(unavailable)
        })
    }
}

/// Returns the number of the last row in the archive of a replica, or `None` for other bytes.
#[must_use]
pub fn archived_row(archive: &[u8]) -> Option<u64> {
    archive.try_into().ok().map(u64::from_le_bytes)
}

impl Engine {
    async fn replace_with(&self, volume: &str, from: &str, takeover: &Takeover) -> Result<(), VolumeError> {
        if !self.volumes.contains(from) {
            return Err(VolumeError::NotFound(format!("volume {from} not found")));
        }
        self.retire(volume, &takeover.replaced_name).await?;
        self.retire(from, volume).await?;
        self.create_with(
            volume,
            Content { last_row: self.volumes.last_row(volume), stamp: Some(takeover.stamp) },
        );
        Ok(())
    }

    fn create_with(&self, volume: &str, content: Content) {
        self.volumes.create(volume);
        self.volumes.store.lock().contents.insert(volume.to_owned(), content);
    }
}

impl ReplicaStore for Engine {
    fn measure<'a>(&'a self, _: &'a str) -> ReplicaFuture<'a, u64> {
        Box::pin(async { Ok(0) })
    }

    fn send_round<'a>(
        &'a self,
        round: &'a Round,
        _receiver: ShoalVersion,
        _: &'a mut dyn DataReader,
        writer: &'a mut dyn DataWriter,
    ) -> VolumeFuture<'a> {
        Box::pin(async move {
            self.respond().await.map_err(unavailable)?;
            let contents = self.volumes.store.lock().contents.clone();
            let contents: Vec<_> =
                round.volumes.iter().map(|it| contents.get(&it.name).copied().unwrap_or_default()).collect();
            sleep(PASS_TIME).await;
            writer
                .write(codec::encode(&contents, ShoalVersion::CURRENT).map_err(unavailable)?)
                .await
                .map_err(unavailable)
        })
    }

    fn receive_round<'a>(
        &'a self,
        round: &'a Round,
        reader: &'a mut dyn DataReader,
        _: &'a mut dyn DataWriter,
    ) -> ReplicaFuture<'a, Option<Vec<RecoveryPoint>>> {
        Box::pin(async move {
            let stamp_of =
                |name: &str| self.volumes.store.lock().replicas.get(name).map(|(_, point)| point.stamp);
            for volume in &round.volumes {
                if volume.check_target(self.inspect(&volume.name).await?, stamp_of(&volume.name))?
                    == ReplicaUse::SetAside
                {
                    ReplicaStore::remove(self, &volume.name, true).await?;
                }
                if volume.has_point && stamp_of(&volume.name).is_none() {
                    return Ok(None);
                }
            }
            let (contents, mut replicas): (Vec<Content>, _) = (read_message(reader).await?, Vec::new());
            for (volume, Content { last_row, stamp }) in round.volumes.iter().zip(contents) {
                let stamp = volume.check_source(FoundCopy::existing(stamp), stamp_of(&volume.name))?;
                // The leader replaces an earlier time with the start of the round.
                let (at, pause) = (Timestamp(0), Duration::ZERO);
                let point = RecoveryPoint {
                    stamp,
                    at,
                    content: last_row,
                    has_files: last_row > 0,
                    bytes: 0,
                    pause,
                    consistency: round.pause.is_some().into(),
                    kept_at: None,
                };
                replicas.push((volume.name.clone(), (last_row, point)));
            }
            let mut store = self.volumes.store.lock();
            if store.is_full {
                return Err(VolumeError::Disk("the disk is full".into()));
            }
            if store.blames_source {
                return Err(VolumeError::Conflict("the command has failed".into()));
            }
            store.replicas.extend(replicas.iter().cloned());
            Ok(Some(replicas.into_iter().map(|(_, (_, point))| point).collect()))
        })
    }

    fn has_point<'a>(&'a self, volume: &'a str) -> ReplicaFuture<'a, bool> {
        Box::pin(async move { Ok(self.volumes.replicated_row(volume).is_some()) })
    }

    fn open<'a>(&'a self, volumes: &'a [String]) -> ReplicaFuture<'a, Vec<Box<dyn ReplicaArchive>>> {
        Box::pin(async move {
            self.respond().await.map_err(unavailable)?;

            let store = self.volumes.store.lock();
            let mut archives: Vec<Box<dyn ReplicaArchive>> = Vec::new();
            for volume in volumes {
                let missing = || VolumeError::NotFound(format!("no replica of volume {volume}"));
                let (last_row, point) = *store.replicas.get(volume).ok_or_else(missing)?;
                archives.push(Box::new(Archive { last_row, point }));
            }
            Ok(archives)
        })
    }

    /// Every simulated pass has the whole content.
    fn seed<'a>(&'a self, _: MoveId, _: &'a str) -> VolumeFuture<'a> {
        Box::pin(self.begin_change())
    }

    fn keep<'a>(&'a self, names: &'a std::collections::BTreeMap<String, String>) -> VolumeFuture<'a> {
        Box::pin(async move {
            self.begin_change().await?;

            for (volume, name) in names {
                let missing = || VolumeError::NotFound(format!("no replica of volume {volume}"));
                let last_row = self.volumes.replicated_row(volume).ok_or_else(missing)?;
                self.create_with(name, Content { last_row, stamp: None });
            }
            Ok(())
        })
    }

    fn preflight<'a>(&'a self, preflight: &'a Preflight) -> VolumeFuture<'a> {
        Box::pin(async move {
            self.respond().await.map_err(unavailable)?;

            let store = self.volumes.store.lock();
            let point = |volume: &str| store.replicas.get(volume).map(|(_, point)| *point);
            preflight.replacements.iter().try_for_each(|it| it.check_replica(point(&it.volume)))
        })
    }

    fn take_over<'a>(&'a self, volume: &'a str, takeover: &'a Takeover, _: Labels) -> VolumeFuture<'a> {
        Box::pin(async move {
            self.begin_change().await?;
            self.volumes.restamp(volume, takeover.reclaim());
            if VolumeClaim::to(FoundCopy::Stamped(takeover.stamp))
                .current(self.inspect(volume).await?)
                .is_some()
            {
                return Ok(());
            }
            if self.volumes.store.lock().is_full {
                return Err(VolumeError::Disk("the disk is full".into()));
            }
            let expected = match &takeover.data {
                TakeoverData::Replica(expected) => expected,
                TakeoverData::Restored(from) => return self.replace_with(volume, from, takeover).await,
            };
            let replica = self.volumes.store.lock().replicas.get(volume).copied();
            let replica = replica
                .filter(|(_, it)| it.stamp.id == expected.id && it.stamp.version() >= expected.version());
            let (last_row, _) =
                replica.ok_or_else(|| VolumeError::NotFound(format!("no replica of volume {volume}")))?;
            self.retire(volume, &takeover.replaced_name).await?;
            self.volumes.store.lock().replicas.remove(volume);
            self.create_with(volume, Content { last_row, stamp: Some(takeover.stamp) });
            Ok(())
        })
    }

    fn remove<'a>(&'a self, volume: &'a str, keeps_data: bool) -> VolumeFuture<'a> {
        Box::pin(async move {
            self.begin_change().await?;
            let removed = self.volumes.store.lock().replicas.remove(volume);
            if let Some((last_row, point)) = removed.filter(|_| keeps_data) {
                self.create_with(
                    &CopyCause::Replica.name(volume, point.stamp.used_at),
                    Content { last_row, stamp: None },
                );
            }
            Ok(())
        })
    }
}
