//! Takes a recovery point on the source.
//!
//! If the volumes are in a [`Subvolume`], a round pauses the containers only for a snapshot, and then
//! sends one pass from that.
//!
//! Otherwise, it first sends live passes, like a move. It then pauses the containers, writes one more
//! pass of each volume to a [`Spool`], and sends that after they have resumed.
//!
//! Volumes that have not changed need no pause.

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use shoal_model::version::ShoalVersion;
use shoal_model::{FoundCopy, Timestamp};
use shoal_state::protection::Consistency;
use shoal_state::storage::RoundVolume;

use super::entry::Handle;
use super::index::Index;
use super::output::{Output, SpaceGuard};
use super::pass::{Access, Options, Pass, TIME_GRANULARITY};
use super::pipe::Pipe;
use super::record::{Capture, Header, RUNS_SINCE, Record};
use super::reserve::Reserve;
use super::send::Source;
use super::snapshot::Subvolume;
use super::spool::Spool;
use super::walk::Devices;
use super::{Labels, reflink, stamp};
use crate::id_map::IdMap;

/// Maximum number of passes before the pause. Each sends the changes made during the last one.
pub(super) const LIVE_PASSES_MAX: usize = 3;
/// A pass that is this short leaves so few changes that the containers can be paused.
const SHORT_PASS: Duration = Duration::from_secs(2);

/// The work to do while nothing writes to the volumes. It has to end before the deadline, if any.
pub(super) type Paused<'a> = dyn FnMut(Option<Instant>) -> io::Result<()> + 'a;

/// The containers that write to the volumes. The pipe is only used to keep the target waiting.
pub(super) trait Writers {
    fn has_commands(&self) -> bool;
    fn run_before(&mut self, pipe: &mut Pipe) -> io::Result<()>;
    fn run_after(&mut self, pipe: &mut Pipe) -> io::Result<()>;
    /// Runs `work` while the containers are paused, and returns the length of the pause. Returns
    /// `None` if they kept running.
    fn pause(&mut self, work: &mut Paused<'_>) -> io::Result<Option<Duration>>;
}

/// One volume of a round.
pub(super) struct Captured {
    pub(super) volume: RoundVolume,
    pub(super) root: PathBuf,
    pub(super) labels: Labels,
    /// The indexes that the target may have: the one from the start of a round, and the newest.
    pub(super) indexes: Vec<Arc<Index>>,
}

impl Captured {
    /// Fails unless the volume has the data that the round is meant to copy.
    fn header(&self) -> io::Result<Header> {
        let found = FoundCopy::existing(stamp::read(&self.root));
        let stamp = self.volume.check_source(found, None).map_err(io::Error::other)?;
        Ok(Header { labels: self.labels.clone(), stamp: Some(stamp) })
    }

    fn newest(&self) -> Arc<Index> {
        self.indexes.last().cloned().unwrap_or_default()
    }

    fn advance(&mut self, index: Index) {
        self.indexes.truncate(1);
        self.indexes.push(Arc::new(index));
    }
}

fn now() -> Timestamp {
    Timestamp(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64)
}

/// Sends a round to a node of the version `receiver`, except for the closing [`Record::Result`].
pub(super) fn send_round(
    volumes: &mut [Captured],
    ids: &IdMap,
    receiver: ShoalVersion,
    writers: &mut dyn Writers,
    pipe: &mut Pipe,
) -> io::Result<()> {
    let sends_runs = receiver >= RUNS_SINCE;
    let options =
        volumes.iter().map(|it| Options { reflinks: reflink::directory(&it.root), sends_runs }).collect();
    let mut round = Sending { volumes, ids, options, live_passes: 0, busy_files: Vec::new() };
    for position in 0..round.volumes.len() {
        let base = round.source(position).agree_on_base(&round.volumes[position].indexes, true, pipe)?;
        round.volumes[position].indexes = vec![base];
    }

    let capture = match round.send_with_snapshot(writers, pipe)? {
        Some(capture) => capture,
        None => round.send_with_spools(writers, pipe)?,
    };

    // The first index is only needed again if the target fails to commit.
    for base in volumes.iter().filter_map(|volume| volume.indexes.first()) {
        base.release_space();
    }
    pipe.put(&Record::Captured(capture))
}

/// A round in progress.
struct Sending<'a> {
    volumes: &'a mut [Captured],
    ids: &'a IdMap,
    /// One for each volume.
    options: Vec<Options>,
    live_passes: usize,
    /// The large files that were being written to during the last live passes.
    busy_files: Vec<File>,
}

/// What was saved of each volume during the pause.
struct Saved<T> {
    volumes: Vec<T>,
    capture: Capture,
}

/// A volume in a snapshot.
struct SnapshotVolume {
    header: Header,
    root: Handle,
}

impl Sending<'_> {
    fn source(&self, position: usize) -> Source<'_> {
        Source {
            root: &self.volumes[position].root,
            ids: self.ids,
            devices: Devices::Skip,
            options: self.options[position].clone(),
        }
    }

    fn start_pass(
        &self,
        position: usize,
        previous: Arc<Index>,
        access: Access,
        output: &mut dyn Output,
    ) -> io::Result<Pass> {
        let header = self.volumes[position].header()?;
        output.put(&Record::Volume(position as u64))?;
        self.source(position).start_pass(header, previous, access, output)
    }

    /// Sends a live pass of each volume. They are a recovery point if they find no change.
    fn send_live(&mut self, writers: &dyn Writers, pipe: &mut Pipe) -> io::Result<Option<Capture>> {
        let capture = Capture {
            at: now(),
            pause: Duration::ZERO,
            is_unchanged: self.live_passes == 0,
            consistency: Consistency::Consistent,
        };
        self.live_passes += 1;
        self.busy_files.clear();

        let mut is_unchanged = true;
        for position in 0..self.volumes.len() {
            let volume = &self.volumes[position];
            let disk = self.options[position].reflinks.as_deref().map(Handle::root).transpose()?;
            let output = &mut SpaceGuard { pipe, disk: disk.as_ref(), reserve: Reserve::COPY };
            let sent = self.start_pass(position, volume.newest(), Access::Live, output)?.finish(output)?;

            is_unchanged &= sent.is_unchanged;
            self.busy_files.extend(sent.busy_files);
            self.volumes[position].advance(sent.index);
        }

        // A command can write out data that a program has only in its memory.
        Ok((is_unchanged && !writers.has_commands()).then_some(capture))
    }

    /// Returns `None` if the volumes need [`Self::send_with_spools`].
    fn send_with_snapshot(
        &mut self,
        writers: &mut dyn Writers,
        pipe: &mut Pipe,
    ) -> io::Result<Option<Capture>> {
        let roots: Vec<_> = self.volumes.iter().map(|volume| volume.root.as_path()).collect();
        let Some(subvolume) = Subvolume::of(&roots) else { return Ok(None) };

        let mut seems_idle = !writers.has_commands();
        for (position, volume) in self.volumes.iter().enumerate() {
            volume.header()?;
            let survey = self.source(position).survey(&volume.newest(), pipe)?;
            if !survey.fits_snapshot {
                return Ok(None);
            }
            seems_idle &= survey.is_unchanged;
        }
        if seems_idle && let Some(capture) = self.send_live(writers, pipe)? {
            return Ok(Some(capture));
        }

        let saved = between_commands(writers, pipe, |writers| self.take_snapshot(&subvolume, writers))?;
        let Some(Saved { volumes, capture }) = saved else { return Ok(None) };

        let access = Access::Snapshot { at: capture.at };
        for (position, SnapshotVolume { header, root }) in volumes.into_iter().enumerate() {
            let source = Source { root: &root.path(), ..self.source(position) };
            let output = &mut SpaceGuard { pipe, disk: Some(&root), reserve: Reserve::COPY };
            output.put(&Record::Volume(position as u64))?;
            let pass = source.start_pass(header, self.volumes[position].newest(), access, output)?;
            self.volumes[position].advance(pass.finish(output)?.index);
        }
        Ok(Some(capture))
    }

    /// Returns `None` if the snapshot fails or takes too long. Another volume can cause both, with a
    /// swap file or with its writes.
    fn take_snapshot(
        &self,
        subvolume: &Subvolume,
        writers: &mut dyn Writers,
    ) -> io::Result<Option<Saved<SnapshotVolume>>> {
        subvolume.flush()?;

        let mut headers = Vec::new();
        let mut snapshot = None;
        let mut is_late = false;
        let paused = pause(writers, &mut |deadline| {
            headers = self.volumes.iter().map(Captured::header).collect::<io::Result<_>>()?;
            let taken = subvolume.snapshot();
            snapshot = taken.inspect_err(|error| tracing::warn!(%error, "failed to take a snapshot")).ok();
            is_late = deadline.is_some_and(|it| Instant::now() >= it);
            Ok(())
        });
        if is_late {
            tracing::warn!("a snapshot took longer than the limit of the pause; trying reflinks");
            return Ok(None);
        }
        let capture = paused?;
        let Some(snapshot) = snapshot else { return Ok(None) };

        let mut volumes = Vec::new();
        for (volume, header) in self.volumes.iter().zip(headers) {
            volumes.push(SnapshotVolume { header, root: snapshot.open(&volume.root)? });
        }
        Ok(Some(Saved { volumes, capture }))
    }

    fn send_with_spools(&mut self, writers: &mut dyn Writers, pipe: &mut Pipe) -> io::Result<Capture> {
        while self.live_passes < LIVE_PASSES_MAX {
            let started = Instant::now();
            if let Some(capture) = self.send_live(writers, pipe)? {
                return Ok(capture);
            }
            if started.elapsed() < SHORT_PASS {
                break;
            }
        }

        let spool = |it: &Captured| Spool::new(it.root.parent().unwrap_or(&it.root));
        let mut spools = self.volumes.iter().map(spool).collect::<io::Result<Vec<_>>>()?;
        let saved = between_commands(writers, pipe, |writers| self.fill_spools(&mut spools, writers))?;

        for ((volume, spool), pass) in self.volumes.iter_mut().zip(spools).zip(saved.volumes) {
            volume.advance(spool.replay(pass, pipe)?);
        }
        Ok(saved.capture)
    }

    /// Writes the last passes to the spools.
    fn fill_spools(&mut self, spools: &mut [Spool], writers: &mut dyn Writers) -> io::Result<Saved<Pass>> {
        let mut previous: Vec<_> = self.volumes.iter().map(Captured::newest).collect();

        // A dump must not lengthen the pause, so it gets a live pass once its stamp is reliable.
        if writers.has_commands() {
            std::thread::sleep(TIME_GRANULARITY);
            self.busy_files.clear();
            for (position, (spool, index)) in spools.iter_mut().zip(&mut previous).enumerate() {
                let sent =
                    self.start_pass(position, Arc::clone(index), Access::Live, spool)?.finish(spool)?;
                *index = Arc::new(sent.index);
                self.busy_files.extend(sent.busy_files);
            }
        }

        // Creating a reflink or mapping a file writes out its dirty pages.
        for file in self.busy_files.drain(..) {
            file.sync_data()?;
        }

        let mut volumes = Vec::new();
        let capture = pause(writers, &mut |deadline| {
            for (position, (spool, index)) in spools.iter_mut().zip(&previous).enumerate() {
                spool.deadline = deadline;
                volumes.push(self.start_pass(position, Arc::clone(index), Access::Paused, spool)?);
            }
            Ok(())
        })?;
        Ok(Saved { volumes, capture })
    }
}

/// Runs `work` after the first command. The second one runs in any case.
fn between_commands<T>(
    writers: &mut dyn Writers,
    pipe: &mut Pipe,
    work: impl FnOnce(&mut dyn Writers) -> io::Result<T>,
) -> io::Result<T> {
    pipe.flush()?;
    let result = writers.run_before(pipe).and_then(|()| work(writers));
    let ended = writers.run_after(pipe);
    result.and_then(|value| ended.map(|()| value))
}

fn pause(writers: &mut dyn Writers, work: &mut Paused<'_>) -> io::Result<Capture> {
    let mut at = now();
    let pause = writers.pause(&mut |deadline| {
        at = now();
        work(deadline)
    })?;

    let consistency = Consistency::from(pause.is_some());
    Ok(Capture { at, pause: pause.unwrap_or_default(), is_unchanged: false, consistency })
}
