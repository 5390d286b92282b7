//! Takes a recovery point on the source.
//!
//! A round first sends live passes, like a move. If they find a change, it pauses the containers,
//! writes one more pass of each volume to a [`Spool`], and sends that after they have resumed.

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use shoal_model::{FoundCopy, Timestamp};
use shoal_state::storage::RoundVolume;

use super::index::Index;
use super::pipe::Pipe;
use super::record::{Capture, Header, Record};
use super::send::{Output, Sent, Source, TIME_GRANULARITY};
use super::spool::Spool;
use super::walk::Devices;
use super::{Labels, stamp};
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
    /// Runs `work` while the containers are paused, and returns the length of the pause.
    fn pause(&mut self, work: &mut Paused<'_>) -> io::Result<Duration>;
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
    /// Sends a pass on top of `previous`, or else of the newest index.
    fn send(
        &self,
        position: usize,
        ids: &IdMap,
        previous: Option<&Index>,
        is_live: bool,
        output: &mut dyn Output,
    ) -> io::Result<Sent> {
        let found = FoundCopy::existing(stamp::read(&self.root));
        let stamp = self.volume.check_source(found, None).map_err(io::Error::other)?;
        let header = Header { labels: self.labels.clone(), stamp: Some(stamp) };

        let empty = Index::default();
        let previous = previous.or_else(|| self.indexes.last().map(Arc::as_ref)).unwrap_or(&empty);
        output.put(&Record::Volume(position as u64))?;
        self.source(ids).send_pass(header, previous, is_live, output)
    }

    fn source<'a>(&'a self, ids: &'a IdMap) -> Source<'a> {
        Source { root: &self.root, ids, devices: Devices::Skip }
    }

    fn advance(&mut self, index: Index) {
        self.indexes.truncate(1);
        self.indexes.push(Arc::new(index));
    }
}

fn now() -> Timestamp {
    Timestamp(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64)
}

/// Sends a round, except for the closing [`Record::Result`].
pub(super) fn send_round(
    volumes: &mut [Captured],
    ids: &IdMap,
    writers: &mut dyn Writers,
    pipe: &mut Pipe,
) -> io::Result<()> {
    for volume in volumes.iter_mut() {
        let base = volume.source(ids).agree_on_base(&volume.indexes, true, pipe)?;
        volume.indexes = vec![base];
    }

    let mut busy_files = Vec::new();
    for pass in 0..LIVE_PASSES_MAX {
        let started = Instant::now();
        let at = now();
        let mut is_unchanged = true;
        busy_files.clear();
        for (position, volume) in volumes.iter_mut().enumerate() {
            let sent = volume.send(position, ids, None, true, pipe)?;
            is_unchanged &= sent.is_unchanged;
            busy_files.push(sent.busy_files);
            volume.advance(sent.index);
        }

        // A command can write out data that a program has only in its memory.
        if is_unchanged && !writers.has_commands() {
            let capture = Capture { at, pause: Duration::ZERO, is_unchanged: pass == 0 };
            return pipe.put(&Record::Captured(capture));
        }
        if started.elapsed() < SHORT_PASS {
            break;
        }
    }
    pipe.flush()?;

    let spool = |it: &Captured| Spool::new(it.root.parent().unwrap_or(&it.root));
    let mut spools = volumes.iter().map(spool).collect::<io::Result<Vec<_>>>()?;
    let captured =
        writers.run_before(pipe).and_then(|()| capture(volumes, ids, &mut spools, busy_files, writers));
    let ended = writers.run_after(pipe);
    let LastPasses { indexes, capture } = captured?;
    ended?;

    for ((volume, spool), mut index) in volumes.iter_mut().zip(spools).zip(indexes) {
        spool.replay(&mut index, pipe)?;
        volume.advance(index);
    }
    pipe.put(&Record::Captured(capture))
}

/// The passes that were made during the pause.
struct LastPasses {
    /// One for each volume.
    indexes: Vec<Index>,
    capture: Capture,
}

/// Writes the last passes to the spools.
fn capture(
    volumes: &[Captured],
    ids: &IdMap,
    spools: &mut [Spool],
    busy_files: Vec<Vec<File>>,
    writers: &mut dyn Writers,
) -> io::Result<LastPasses> {
    // A dump must not lengthen the pause, so it gets a live pass once its stamp is reliable.
    if writers.has_commands() {
        std::thread::sleep(TIME_GRANULARITY);
    }

    let mut previous = Vec::new();
    for (position, ((volume, spool), mut files)) in
        volumes.iter().zip(spools.iter_mut()).zip(busy_files).enumerate()
    {
        let mut index = None;
        if writers.has_commands() {
            let sent = volume.send(position, ids, None, true, spool)?;
            index = Some(sent.index);
            files = sent.busy_files;
        }

        // Creating a reflink writes out the file's dirty pages.
        if spool.has_reflinks {
            for file in &files {
                file.sync_data()?;
            }
        }
        previous.push(index);
    }

    let mut indexes = Vec::new();
    let mut at = now();
    let pause = writers.pause(&mut |deadline| {
        at = now();
        for (position, (volume, spool)) in volumes.iter().zip(spools.iter_mut()).enumerate() {
            spool.deadline = deadline;
            indexes.push(volume.send(position, ids, previous[position].as_ref(), false, spool)?.index);
        }
        Ok(())
    })?;
    Ok(LastPasses { indexes, capture: Capture { at, pause, is_unchanged: false } })
}
