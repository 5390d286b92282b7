//! Receives a round on the target, and commits it to the replicas of its volumes.

use std::io::{self, ErrorKind};

use shoal_model::{FoundCopy, Timestamp};
use shoal_state::protection::{Emptying, LastFiles, RecoveryPoint, kept_name};
use shoal_state::storage::{RoundVolume, VolumeError};
use tokio::sync::Mutex;

use super::capture::LIVE_PASSES_MAX;
use super::emptied::Keeper;
use super::index::{send_listing, summarize};
use super::pipe::Pipe;
use super::receive::{Received, apply_pass, next, offer_base, unexpected, verify};
use super::record::{Capture, Record};
use super::replica::{Replica, StoredPoint};
use super::reserve::Reserve;
use super::stamp::random_number;
use super::tree::Tree;
use crate::id_map::IdMap;

/// The live passes, one after the commands, and one during the pause.
const PASSES_MAX: u64 = LIVE_PASSES_MAX as u64 + 2;

/// One volume of a round.
pub(super) struct Receiving<'a> {
    volume: &'a RoundVolume,
    replica: Replica,
    stored: Option<StoredPoint>,
    /// The last complete pass in a replica that has no point yet, or 0.
    base: &'a mut u64,
    /// Held while the replica's files are read or changed.
    files: &'a Mutex<()>,
    passes: u64,
    last: Option<Received>,
    /// The space that applying the round needs for new entries.
    entry_bytes: u64,
}

fn conflict(message: String) -> io::Error {
    io::Error::other(VolumeError::Conflict(message))
}

impl<'a> Receiving<'a> {
    pub(super) fn new(
        volume: &'a RoundVolume,
        replica: Replica,
        base: &'a mut u64,
        files: &'a Mutex<()>,
    ) -> io::Result<Self> {
        let stored = replica.recover()?;
        replica.create()?;
        Ok(Self { volume, replica, stored, base, files, passes: 0, last: None, entry_bytes: 0 })
    }

    fn agree_on_base(&mut self, ids: &IdMap, pipe: &mut Pipe) -> io::Result<()> {
        // Journals that had to wait for a backup may occupy the space that this round needs.
        if let (Some(stored), Ok(_files)) = (&self.stored, self.files.try_lock())
            && self.replica.journal_bytes()? > 0
        {
            self.update(stored, ids)?;
        }

        let base = self.stored.as_ref().map_or(*self.base, |stored| stored.summary.pass);
        let Some(size) = offer_base(base, pipe)? else { return Ok(()) };

        let busy = || VolumeError::Unavailable("the replica is being read for a backup or a move".into());
        let _files = self.files.try_lock().map_err(|_| io::Error::other(busy()))?;
        match self.stored.clone() {
            Some(stored) => self.update(&stored, ids)?,
            None => {
                let present = summarize(&self.replica.data(), ids)?.bytes;
                self.replica.require_space(size.saturating_sub(present))?;
            }
        }
        send_listing(&self.replica.data(), ids, pipe)
    }

    /// Applies the journals. A point that can never be reached is given up, so that rounds can
    /// repair the replica.
    fn update(&self, stored: &StoredPoint, ids: &IdMap) -> io::Result<()> {
        use ErrorKind::{
            BrokenPipe, FileTooLarge, InvalidData, InvalidFilename, InvalidInput, NotFound, Unsupported,
        };
        let result = self.replica.update(stored, ids);
        if let Err(
            BrokenPipe | FileTooLarge | InvalidData | InvalidFilename | InvalidInput | NotFound | Unsupported,
        ) = result.as_ref().map_err(io::Error::kind)
        {
            self.replica.discard_point()?;
        }
        result
    }

    fn receive_pass(&mut self, ids: &IdMap, pipe: &mut Pipe) -> io::Result<()> {
        if self.passes == PASSES_MAX {
            return Err(unexpected());
        }

        let received = if let Some(stored) = &self.stored {
            let pass = self.replica.write_journal(stored.journals_end + self.passes, ids, pipe)?;
            self.entry_bytes = self.entry_bytes.saturating_add(pass.entry_bytes);
            pass.received
        } else {
            *self.base = 0;
            let tree = Tree::new(&self.replica.data(), true)?.with_reserve(Reserve::REPLICA);
            let received = apply_pass(tree, ids, pipe)?;
            *self.base = received.summary.pass;
            received
        };

        self.last = Some(received);
        self.passes += 1;
        Ok(())
    }

    /// Checks the last pass, and returns the point that it makes.
    fn conclude(&mut self, capture: Capture, commit: &str, ids: &IdMap) -> io::Result<StoredPoint> {
        let Received { header, summary, has_files } = self.last.take().ok_or_else(unexpected)?;
        let old = self.stored.as_ref();

        let stamp = self.volume.check_source(FoundCopy::existing(header.stamp), old.map(|it| it.point.stamp));
        let stamp = stamp.map_err(io::Error::other)?;

        let (content, journals_end) = match old {
            Some(old) if capture.is_unchanged && old.summary.listing == summary.listing => {
                (old.point.content, old.journals_end)
            }
            Some(old) => {
                self.replica.require_space(self.replica.journal_bytes()?.saturating_add(self.entry_bytes))?;
                (summary.pass, old.journals_end + self.passes)
            }
            None => {
                *self.base = 0;
                verify(&self.replica.data(), ids, &summary)?;
                (summary.pass, 0)
            }
        };

        let Capture { at, pause, consistency, .. } = capture;
        let point = RecoveryPoint {
            stamp,
            at,
            content,
            bytes: summary.bytes,
            has_files,
            pause,
            consistency,
            kept_at: None,
        };
        Ok(StoredPoint { point, labels: header.labels, summary, journals_end, commit: commit.to_owned() })
    }

    /// Saves the replica's files if `new` has none, and returns its [`RecoveryPoint::kept_at`].
    fn keep_last_files(&self, new: &RecoveryPoint, keeper: &dyn Keeper) -> io::Result<Option<Timestamp>> {
        let last = self.replica.emptying();
        let next = match self.stored.as_ref().map(|stored| stored.point) {
            _ if new.has_files => last.map(|last| last.refilled(new.at)),
            Some(RecoveryPoint { has_files: true, at, bytes, .. }) => {
                Some(Emptying::after(last, LastFiles { at, bytes }, new.at))
            }
            _ => last,
        };
        let Some(next) = next else { return Ok(None) };

        let volume = &self.volume.name;
        let name = kept_name(volume, next.kept.at);
        let earlier = last.map(|last| kept_name(volume, last.kept.at));
        if earlier.as_ref() != Some(&name) {
            tracing::warn!(volume, name, "keeping the last files of an emptied volume");
            keeper.keep(&self.replica.data(), &name)?;
            if let Some(earlier) = earlier {
                keeper.release(&earlier);
            }
        }

        if last != Some(next) {
            self.replica.set_emptying(&next)?;
        }
        Ok(next.is_suspicious(new.at).then_some(next.kept.at))
    }
}

/// Fails if all volumes are empty, and that may be an accident. There is nothing new to protect then,
/// so the replica stays ready for a promotion.
fn require_files(volumes: &[Receiving<'_>], points: &[StoredPoint]) -> io::Result<()> {
    if points.iter().any(|new| new.point.has_files) {
        return Ok(());
    }

    for (receiving, new) in volumes.iter().zip(points) {
        let loses_files = match &receiving.stored {
            Some(old) => old.point.has_files && new.point.kept_at.is_some(),
            None => receiving.volume.has_files,
        };
        if loses_files {
            let name = &receiving.volume.name;
            return Err(conflict(format!(
                "volume {name} has lost all its files, so its last copy is kept: run `shoal volume failover {name} \
                 --force` to go back to it, or add a file to the volume"
            )));
        }
    }
    Ok(())
}

/// Returns the new point of each volume. After a failure, all of them have their previous one.
pub(super) fn receive_round(
    volumes: &mut [Receiving<'_>],
    keeper: &dyn Keeper,
    ids: &IdMap,
    pipe: &mut Pipe,
) -> io::Result<Vec<RecoveryPoint>> {
    let committed = commit_round(volumes, keeper, ids, pipe);
    if committed.is_err() {
        // Free the space of the journals at once, because the cause may be a full disk.
        for volume in volumes.iter() {
            let _ = volume.replica.recover();
        }
    }

    let points = committed?;
    for (volume, stored) in volumes.iter().zip(&points) {
        // The journals wait while a backup reads the files.
        if let Ok(_files) = volume.files.try_lock() {
            volume.update(stored, ids)?;
        }
    }
    Ok(points.into_iter().map(|stored| stored.point).collect())
}

fn commit_round(
    volumes: &mut [Receiving<'_>],
    keeper: &dyn Keeper,
    ids: &IdMap,
    pipe: &mut Pipe,
) -> io::Result<Vec<StoredPoint>> {
    for volume in volumes.iter_mut() {
        volume.agree_on_base(ids, pipe)?;
    }

    let capture = loop {
        match next(pipe)? {
            Record::Volume(position) => {
                let volume = usize::try_from(position).ok().and_then(|it| volumes.get_mut(it));
                volume.ok_or_else(unexpected)?.receive_pass(ids, pipe)?;
            }
            Record::Captured(capture) => break capture,
            _ => return Err(unexpected()),
        }
    };
    if next(pipe)? != Record::Result(Ok(())) {
        return Err(unexpected());
    }

    let commit = format!("{:032x}", random_number()?);
    let mut points = Vec::new();
    for volume in volumes.iter_mut() {
        let mut new = volume.conclude(capture, &commit, ids)?;
        new.point.kept_at = volume.keep_last_files(&new.point, keeper)?;
        points.push(new);
    }
    require_files(volumes, &points)?;

    let replicas = volumes.iter().map(|volume| &volume.replica);
    Replica::commit(&Vec::from_iter(replicas.zip(points.iter().cloned())))?;
    Ok(points)
}
