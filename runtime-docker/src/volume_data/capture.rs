//! Takes a recovery point on the source.
//!
//! The volumes in a [`Subvolume`] need the pause only for one snapshot, from which they are sent
//! afterwards. The others first get live passes, like a move. During the pause, one more pass of each
//! goes to a spool, which is sent after the containers have resumed.
//!
//! If no volume has changed, there is no pause.

use std::io;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use shoal_model::Timestamp;
use shoal_model::version::ShoalVersion;
use shoal_state::protection::Consistency;

use super::output::Output as _;
use super::pass::TIME_GRANULARITY;
use super::pipe::Pipe;
use super::record::{Capture, Record};
pub(super) use super::sender::Captured;
use super::sender::{InSnapshot, InSpool, Sender};
use super::snapshot::Subvolume;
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
    let subvolume = volumes.iter().find_map(|volume| Subvolume::of(&volume.root));
    let mut senders = Vec::new();
    for (position, volume) in volumes.iter_mut().enumerate() {
        senders.push(Sender::start(position, volume, ids, receiver, pipe)?);
    }

    let round = Sending { subvolume, snapshotted: Vec::new(), spooled: senders, live_passes: 0 };
    let capture = round.send(writers, pipe)?;

    // The first index is only needed again if the target fails to commit.
    for base in volumes.iter().filter_map(|volume| volume.indexes.first()) {
        base.release_space();
    }
    pipe.put(&Record::Captured(capture))
}

/// A round in progress.
struct Sending<'a> {
    subvolume: Option<Subvolume>,
    /// The volumes that are read from a snapshot of `subvolume`.
    snapshotted: Vec<Sender<'a>>,
    spooled: Vec<Sender<'a>>,
    live_passes: usize,
}

/// The volumes as they were during the pause, in the order of [`Sending`].
struct Saved {
    snapshotted: Vec<InSnapshot>,
    spooled: Vec<InSpool>,
    capture: Capture,
}

impl Sending<'_> {
    fn send(mut self, writers: &mut dyn Writers, pipe: &mut Pipe) -> io::Result<Capture> {
        // A command can write out data that a program has only in its memory.
        let mut may_be_idle = self.select_snapshotted(pipe)? && !writers.has_commands();

        let saved = loop {
            if let Some(capture) = self.send_live(may_be_idle, pipe)? {
                return Ok(capture);
            }
            pipe.flush()?;

            let saved = writers.run_before(pipe).and_then(|()| self.save(writers));
            let ended = writers.run_after(pipe);
            if let Some(saved) = saved.and_then(|saved| ended.map(|()| saved))? {
                break saved;
            }

            // The second attempt takes no snapshot, and is therefore the last.
            self.spooled.append(&mut self.snapshotted);
            may_be_idle = false;
        };

        for (sender, volume) in self.snapshotted.iter_mut().zip(saved.snapshotted) {
            sender.send_snapshot(volume, saved.capture.at, pipe)?;
        }
        for (sender, volume) in self.spooled.iter_mut().zip(saved.spooled) {
            sender.send_spool(volume, pipe)?;
        }
        Ok(saved.capture)
    }

    /// Selects the volumes that a snapshot would have completely. Returns whether they seem unchanged.
    fn select_snapshotted(&mut self, pipe: &mut Pipe) -> io::Result<bool> {
        let mut is_unchanged = true;
        for sender in std::mem::take(&mut self.spooled) {
            let is_inside = self.subvolume.as_ref().is_some_and(|it| it.contains(sender.root()));
            match is_inside.then(|| sender.survey(pipe)).transpose()? {
                Some(survey) if survey.fits_snapshot => {
                    is_unchanged &= survey.is_unchanged;
                    self.snapshotted.push(sender);
                }
                _ => self.spooled.push(sender),
            }
        }
        Ok(is_unchanged)
    }

    /// Sends live passes until few changes are left for the spools. With `may_be_idle`, passes that
    /// find no change in any volume are a recovery point.
    fn send_live(&mut self, may_be_idle: bool, pipe: &mut Pipe) -> io::Result<Option<Capture>> {
        // One pass remains in case the snapshot fails.
        while self.live_passes + usize::from(!self.snapshotted.is_empty()) < LIVE_PASSES_MAX {
            let started = Instant::now();
            let capture = Capture {
                at: now(),
                pause: Duration::ZERO,
                is_unchanged: self.live_passes == 0,
                consistency: Consistency::Consistent,
            };
            self.live_passes += 1;

            let mut is_idle = may_be_idle;
            for sender in &mut self.spooled {
                is_idle &= sender.send_live(pipe)?;
            }
            for sender in &mut self.snapshotted {
                is_idle = is_idle && sender.send_live(pipe)?;
            }

            if is_idle {
                return Ok(Some(capture));
            }
            if self.spooled.is_empty() || started.elapsed() < SHORT_PASS {
                break;
            }
        }
        Ok(None)
    }

    /// Pauses the containers. Returns `None` if the snapshot fails or takes too long. Another volume
    /// can cause both, with a swap file or with its writes.
    fn save(&mut self, writers: &mut dyn Writers) -> io::Result<Option<Saved>> {
        // A dump must not lengthen the pause, so it gets a live pass once its stamp is reliable.
        let has_dumps = writers.has_commands() && !self.spooled.is_empty();
        if has_dumps {
            std::thread::sleep(TIME_GRANULARITY);
        }
        let spools = self.spooled.iter_mut().map(|sender| sender.prepare_spool(has_dumps));
        let mut spools = spools.collect::<io::Result<Vec<_>>>()?;

        let subvolume = self.subvolume.as_ref().filter(|_| !self.snapshotted.is_empty());
        subvolume.map(Subvolume::flush).transpose()?;

        let mut snapshot = None;
        let mut headers = Vec::new();
        let mut spooled = Vec::new();
        let paused = pause(writers, &mut |deadline| {
            headers = self.snapshotted.iter().map(Sender::header).collect::<io::Result<_>>()?;
            snapshot = subvolume.map(|it| it.snapshot(deadline));
            if !matches!(snapshot, Some(Err(_))) {
                for (sender, spool) in self.spooled.iter().zip(spools.drain(..)) {
                    spooled.push(sender.fill_spool(spool, deadline)?);
                }
            }
            Ok(())
        });

        let mut snapshotted = Vec::new();
        match snapshot {
            Some(Ok(snapshot)) => {
                for (sender, header) in self.snapshotted.iter().zip(headers) {
                    snapshotted.push(InSnapshot { header, root: snapshot.open(sender.root())? });
                }
            }
            Some(Err(error)) => {
                tracing::warn!(%error, "failed to take a snapshot; trying reflinks");
                return Ok(None);
            }
            None => {}
        }
        Ok(Some(Saved { snapshotted, spooled, capture: paused? }))
    }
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
