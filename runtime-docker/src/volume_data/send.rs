//! Sends a pass: every entry of a volume, and the data that the target lacks according to the
//! [`Index`] of the previous pass. Moves, replicas and backups all copy with passes.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::entry::{Handle, Kind, invalid};
use super::index::{
    Fingerprint, INDEX_BYTES_MAX, INDEX_ENTRY_BYTES, Index, Indexed, fingerprint, read_segment,
    receive_listing, stamp, summarize,
};
use super::pipe::Pipe;
use super::record::{Change, Header, Record, Summary, take};
use super::walk::{Devices, Found, next_extent, walk, walk_with};
use crate::id_map::IdMap;

/// Number of unchanged segments that are read for each [`Record::KeepAlive`].
pub(super) const KEEP_ALIVE_SEGMENTS: usize = 128;
/// File systems round change times, some to whole seconds. A file that was changed this shortly
/// before a pass can change again and keep its time.
pub(super) const TIME_GRANULARITY: Duration = Duration::from_millis(1100);
/// Size from which a reflink is faster than reading a file.
const LARGE_FILE_BYTES: u64 = 1 << 20;
/// Maximum number of files that a pass keeps open.
pub(super) const OPEN_FILES_MAX: usize = 256;

/// Where the records of a pass go.
pub(super) trait Output {
    fn put(&mut self, record: &Record) -> io::Result<()>;

    /// Fails if the pass has to end.
    fn check(&self) -> io::Result<()>;

    /// Shows the target that the source is still working.
    fn keep_alive(&mut self) -> io::Result<()> {
        self.check()
    }

    /// Offers to keep a copy of a large file, and to put its data at this position later. Returns
    /// whether it has done so.
    fn defer(&mut self, _file: &File, _deferred: Deferred) -> bool {
        false
    }
}

impl Output for Pipe {
    fn put(&mut self, record: &Record) -> io::Result<()> {
        self.send(&record.encode()?)
    }

    fn check(&self) -> io::Result<()> {
        Self::check(self)
    }

    fn keep_alive(&mut self) -> io::Result<()> {
        self.put(&Record::KeepAlive)?;
        self.flush()
    }
}

/// The data of a file that has yet to be compared with the target's.
pub(super) struct Deferred {
    key: u128,
    size: u64,
    known: Arc<[u128]>,
}

impl Deferred {
    /// Sends the changed segments from a copy of the file, and completes the index of its pass.
    pub(super) fn send(&self, copy: &File, index: &mut Index, output: &mut dyn Output) -> io::Result<()> {
        let segments = send_data(copy, self.size, &self.known, INDEX_BYTES_MAX, output)?;
        if let Some(entry) = index.entries.get_mut(&self.key) {
            entry.segments = segments;
        }
        Ok(())
    }
}

/// A volume on the source.
pub(super) struct Source<'a> {
    pub(super) root: &'a Path,
    pub(super) ids: &'a IdMap,
    pub(super) devices: Devices,
}

/// The result of a pass on the source.
pub(super) struct Sent {
    pub(super) index: Index,
    /// Whether nothing has changed between the previous pass and the start of this one. The target
    /// then has the state of that moment, although the volume was in use.
    pub(super) is_unchanged: bool,
    /// Large files that were being written to.
    pub(super) busy_files: Vec<File>,
    /// The fingerprint of the stamps of all entries.
    stamps: u128,
}

impl Source<'_> {
    /// Returns the index of the target's files: the one of `known` that it names, or else its
    /// listing.
    pub(super) fn agree_on_base(
        &self,
        known: &[Arc<Index>],
        allows_listing: bool,
        pipe: &mut Pipe,
    ) -> io::Result<Arc<Index>> {
        let base = u64::from_le_bytes(take(pipe)?);
        if let Some(index) = known.iter().find(|index| base != 0 && index.summary.pass == base) {
            pipe.put(&Record::Base(None))?;
            pipe.flush()?;
            return Ok(Arc::clone(index));
        }
        if !allows_listing {
            // This error makes the leader continue a move with live passes.
            return Err(io::Error::new(ErrorKind::BrokenPipe, "an earlier pass was interrupted"));
        }
        pipe.put(&Record::Base(Some(summarize(self.root, self.ids)?.bytes)))?;
        pipe.flush()?;
        receive_listing(pipe).map(Arc::new)
    }

    /// Sends one pass. A live one flushes the changed files, so that later passes can rely on their
    /// stamps: a write through a memory mapping updates the change time only if its page was clean.
    pub(super) fn send_pass(
        &self,
        header: Header,
        previous: &Index,
        is_live: bool,
        output: &mut dyn Output,
    ) -> io::Result<Sent> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        // The first pass reads every file, and flushing each of them would take much longer.
        let is_flushed = is_live && previous.summary.pass == 0;
        if is_flushed {
            Handle::root(self.root)?.sync_file_system()?;
        }
        let settled_at = now.saturating_sub(TIME_GRANULARITY).as_nanos() as i128;
        let sent = Sent { index: Index::default(), is_unchanged: true, busy_files: Vec::new(), stamps: 0 };
        let mut sender = Sender { output, previous, sent, index_bytes: 0, settled_at, is_live, is_flushed };
        sender.output.put(&Record::Begin(header))?;
        let (mut listing, mut stamps, mut bytes) = (Fingerprint::default(), Fingerprint::default(), 0u64);
        walk_with(self.root, self.ids, self.devices, |found| {
            listing.add_entry(&found.entry);
            stamps.add_stamp(found);
            bytes = bytes.saturating_add(found.bytes());
            sender.send_entry(found)
        })?;
        let pass = (now.as_nanos() as u64).max(previous.summary.pass.saturating_add(1));
        let (summary, mut sent) = (Summary { pass, listing: listing.finish(), bytes }, sender.sent);
        sender.output.put(&Record::End(summary))?;
        sent.is_unchanged &= summary.listing == previous.summary.listing;
        (sent.index.summary, sent.stamps) = (summary, stamps.finish());
        Ok(sent)
    }

    /// Sends one pass of a move, except for the closing [`Record::Result`], and returns its index.
    /// A final pass also checks that nothing has changed while it ran.
    pub(super) fn send_for_move(
        &self,
        header: Header,
        previous: Option<Arc<Index>>,
        is_final: bool,
        pipe: &mut Pipe,
    ) -> io::Result<Index> {
        // Reading everything again would keep the tasks stopped for too long.
        let previous = self.agree_on_base(previous.as_slice(), !is_final, pipe)?;
        let sent = self.send_pass(header, &previous, !is_final, pipe)?;
        pipe.flush()?;
        if is_final {
            let mut later = Fingerprint::default();
            walk(self.root, self.ids, |found| {
                later.add_stamp(found);
                pipe.check()
            })?;
            if later.finish() != sent.stamps {
                return Err(invalid(
                    "the volume changed although its tasks were stopped: stop its other writers",
                ));
            }
        }
        Ok(sent.index)
    }
}

struct Sender<'a> {
    output: &'a mut dyn Output,
    previous: &'a Index,
    sent: Sent,
    index_bytes: usize,
    /// Entries that were changed before this time have reliable stamps, once they are flushed.
    settled_at: i128,
    is_live: bool,
    is_flushed: bool,
}

impl Sender<'_> {
    fn send_entry(&mut self, found: &Found<'_>) -> io::Result<()> {
        let entry = &found.entry;
        if matches!(entry.kind, Kind::Directory | Kind::HardLink(_)) {
            return self.output.put(&Record::Entry(Change::Replaced, entry.clone()));
        }
        let (key, stamp) = (fingerprint(&[&entry.path]), stamp(&found.status));
        let known = self.previous.entries.get(&key).cloned().unwrap_or_default();
        let change = match entry.kind {
            _ if known.stamp == Some(stamp) => Change::Unchanged,
            Kind::File { .. } if !known.segments.is_empty() => Change::Patched,
            _ => Change::Replaced,
        };
        self.output.put(&Record::Entry(change, entry.clone()))?;
        self.sent.is_unchanged &= change == Change::Unchanged;
        let stamp = (self.is_live && stamp.changed < self.settled_at).then_some(stamp);
        let indexed = match entry.kind {
            _ if change == Change::Unchanged => known,
            Kind::File { size } => {
                let deferred = Deferred { key, size, known: known.segments };
                Indexed { stamp, segments: self.send_file(found.open()?, deferred, stamp.is_some())? }
            }
            _ => Indexed { stamp, segments: Arc::default() },
        };
        self.index_bytes =
            self.index_bytes.saturating_add(INDEX_ENTRY_BYTES + size_of_val(&*indexed.segments));
        if self.index_bytes <= INDEX_BYTES_MAX {
            self.sent.index.entries.insert(key, indexed);
        }
        Ok(())
    }

    /// Returns the fingerprints of the file's segments, or the earlier ones if its data is
    /// deferred.
    fn send_file(&mut self, file: File, deferred: Deferred, is_settled: bool) -> io::Result<Arc<[u128]>> {
        if is_settled && !self.is_flushed {
            file.sync_data()?;
        }
        let (size, known) = (deferred.size, Arc::clone(&deferred.known));
        let is_large = size >= LARGE_FILE_BYTES;
        if is_large && !self.is_live && self.output.defer(&file, deferred) {
            return Ok(known);
        }
        let room = INDEX_BYTES_MAX.saturating_sub(self.index_bytes + INDEX_ENTRY_BYTES);
        let segments = send_data(&file, size, &known, room, self.output)?;
        if is_large && self.is_live && !is_settled && self.sent.busy_files.len() < OPEN_FILES_MAX {
            self.sent.busy_files.push(file);
        }
        Ok(segments)
    }
}

/// Sends the segments that are not in `known`. Returns the fingerprints of as many segments as fit
/// into `room` bytes.
fn send_data(
    file: &File,
    size: u64,
    known: &[u128],
    room: usize,
    output: &mut dyn Output,
) -> io::Result<Arc<[u128]>> {
    let (mut segments, mut data, mut offset, mut skipped) = (Vec::new(), Vec::new(), 0, 0usize);
    while offset < size {
        let extent = next_extent(file, offset, size)?.unwrap_or(size..size);
        if extent.start > offset && !known.is_empty() {
            output.put(&Record::Hole { offset, length: extent.start - offset })?;
        }
        offset = extent.start;
        while offset < extent.end {
            let fingerprint = read_segment(file, offset, extent.end, &mut data)?;
            if known.binary_search(&fingerprint).is_err() {
                output.put(&Record::Data { offset, fingerprint, data: data.clone() })?;
            } else {
                // Without any output, the target would time out.
                skipped += 1;
                if skipped.is_multiple_of(KEEP_ALIVE_SEGMENTS) {
                    output.keep_alive()
                } else {
                    output.check()
                }?;
            }
            if size_of_val(&segments[..]) < room {
                segments.push(fingerprint);
            }
            offset += data.len() as u64;
        }
    }
    segments.sort_unstable();
    Ok(segments.into())
}
