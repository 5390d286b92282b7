//! Decides what to send for each entry of a pass, and builds the pass's index and digest.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use shoal_model::Timestamp;

use super::content::{Compared, Comparison};
use super::digest::{BLOCK_BYTES, VolumeHasher};
use super::entry::{Kind, invalid};
use super::extents::FileId;
use super::index::{Fingerprint, Index, Indexed, Known, fingerprint, stamp};
use super::output::Output;
use super::record::{Change, Record, Summary};
use super::reflink;
use super::root::Root;
use super::snapshot::PLACEHOLDER_INODE;
use super::tree::split_last;
use super::walk::Found;

/// Size from which a reflink is faster than reading a file.
const LARGE_FILE_BYTES: u64 = 1 << 20;
/// Size from which the extents of a file in a snapshot are compared.
const MAPPED_FILE_BYTES: u64 = 2 * BLOCK_BYTES as u64;
/// Number of entries that are visited for each [`Record::KeepAlive`].
pub(super) const KEEP_ALIVE_ENTRIES: u64 = 10_000;
/// File systems round change times, some to whole seconds. A file that was changed this shortly
/// before a pass can change again and keep its time.
pub(super) const TIME_GRANULARITY: Duration = Duration::from_millis(1100);
/// Maximum number of files that a pass keeps open.
const OPEN_FILES_MAX: usize = 256;

/// The state of the files that a pass reads.
///
/// A write through a memory mapping updates the change time only if its page was clean. Later passes
/// therefore rely on a file's stamp only if it was flushed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    /// They are in use. The pass flushes those that have changed.
    Live,
    /// Their writers are waiting.
    Paused,
    /// They are in a snapshot, which has flushed them after the time `at`.
    Snapshot { at: Timestamp },
}

#[derive(Clone, Default)]
pub(super) struct Options {
    /// The directory for reflinks of large files, if the pass uses them.
    pub(super) reflinks: Option<Root>,
    /// Whether the target gets a [`Record::Run`] in place of unchanged entries.
    pub(super) sends_runs: bool,
}

/// The result of a pass on the source.
#[derive(Default)]
pub(super) struct Sent {
    pub(super) index: Index,
    /// Whether nothing has changed between the previous pass and the start of this one. The target
    /// then has the state of that moment, although the volume was in use.
    pub(super) is_unchanged: bool,
    /// Large files that were being written to, if the pass uses reflinks.
    pub(super) busy_files: Vec<File>,
    /// The fingerprint of the stamps of all entries.
    pub(super) stamps: Fingerprint,
}

/// A file whose data is sent after the walk, from a reflink.
pub(super) struct Deferred {
    copy: File,
    comparison: Comparison,
    key: u128,
    indexed: Indexed,
    /// The position in the output at which the data belongs.
    pub(super) position: u64,
    /// The fingerprints of the files between this one and the next that is deferred.
    following: Vec<u128>,
}

/// Unchanged entries of one directory, between which the target has no others.
struct Run {
    first: Vec<u8>,
    last: Vec<u8>,
    /// The position of `last` in the previous pass.
    position: u64,
}

/// A pass in progress.
pub(super) struct Pass {
    options: Options,
    previous: Arc<Index>,
    access: Access,
    /// The time since the Unix epoch at which the files are read, at the earliest.
    started: Duration,
    is_flushed: bool,
    sent: Sent,
    entries: u64,
    bytes: u64,
    listing: Fingerprint,
    digest: VolumeHasher,
    run: Option<Run>,
    pub(super) deferred: Vec<Deferred>,
}

impl Pass {
    pub(super) fn new(
        root: &Root,
        options: Options,
        previous: Arc<Index>,
        access: Access,
    ) -> io::Result<Self> {
        let started = match access {
            Access::Snapshot { at } => Duration::from_millis(at.0),
            Access::Live | Access::Paused => UNIX_EPOCH.elapsed().unwrap_or_default(),
        };

        // The first pass reads every file, and flushing each of them would take much longer.
        let is_flushed = access == Access::Live && previous.summary.pass == 0;
        if is_flushed {
            root.open()?.sync_file_system()?;
        }

        Ok(Self {
            options,
            previous,
            access,
            started,
            is_flushed,
            sent: Sent { is_unchanged: true, ..Sent::default() },
            entries: 0,
            bytes: 0,
            listing: Fingerprint::default(),
            digest: VolumeHasher::default(),
            run: None,
            deferred: Vec::new(),
        })
    }

    /// Takes the next entry of the walk.
    pub(super) fn visit(&mut self, found: &Found<'_>, output: &mut dyn Output) -> io::Result<()> {
        if matches!(self.access, Access::Snapshot { .. }) && found.status.ino() == PLACEHOLDER_INODE {
            return Err(invalid("a subvolume was created during the round"));
        }

        self.entries += 1;
        self.bytes = self.bytes.saturating_add(found.bytes());
        self.listing.add_entry(&found.entry);
        self.sent.stamps.add_stamp(found);
        if !found.status.file_type().is_socket() {
            self.digest.add_entry(&found.entry);
        }

        self.send_entry(found, output)?;
        if self.entries.is_multiple_of(KEEP_ALIVE_ENTRIES) { output.keep_alive() } else { output.check() }
    }

    fn send_entry(&mut self, found: &Found<'_>, output: &mut dyn Output) -> io::Result<()> {
        if !found.is_indexed() {
            return self.put_entry(Change::Replaced, found, output);
        }

        let key = fingerprint(&[&found.entry.path]);
        let stamp = stamp(&found.status);
        let earlier = self.previous.get(key).cloned().unwrap_or_default();
        if earlier.stamp == Some(stamp) {
            if self.options.sends_runs {
                self.extend_run(&found.entry.path, earlier.position, output)?;
            } else {
                self.put_entry(Change::Unchanged, found, output)?;
            }
            if found.status.is_file() {
                self.add_content(earlier.content);
            }
            self.sent.index.insert(
                key,
                Indexed { position: self.entries, ..earlier },
                self.previous.map(key),
            );
            return Ok(());
        }

        self.sent.is_unchanged = false;
        let settled_at = self.started.saturating_sub(TIME_GRANULARITY).as_nanos() as i128;
        let stamp = (self.access != Access::Paused && stamp.changed < settled_at).then_some(stamp);
        let indexed = Indexed { stamp, position: self.entries, ..Indexed::default() };
        if !matches!(found.entry.kind, Kind::File { .. }) {
            self.sent.index.insert(key, indexed, None);
            return self.put_entry(Change::Replaced, found, output);
        }

        let change = if earlier.known.is_empty() { Change::Replaced } else { Change::Patched };
        self.put_entry(change, found, output)?;
        self.send_file(found, key, Indexed { known: earlier.known, ..indexed }, output)
    }

    /// Sends or defers the data that is not in `indexed`.
    fn send_file(
        &mut self,
        found: &Found<'_>,
        key: u128,
        indexed: Indexed,
        output: &mut dyn Output,
    ) -> io::Result<()> {
        let file = found.open()?;
        let size = found.status.len();
        let is_live = self.access == Access::Live;
        if is_live && indexed.stamp.is_some() && !self.is_flushed {
            file.sync_data()?;
        }

        let id = (size >= MAPPED_FILE_BYTES).then(|| FileId::of(&file, &found.status)).flatten();
        let comparison = Comparison { id, size, known: indexed.known.clone(), map: self.previous.map(key) };
        let reflinks = self.options.reflinks.as_ref().filter(|_| size >= LARGE_FILE_BYTES);
        let copy =
            reflinks.filter(|_| is_live && id.is_some()).and_then(|dir| reflink::in_steps(&file, size, dir));
        let map = match self.access {
            Access::Live => copy.as_ref().and_then(|copy| comparison.map_copy(copy)),
            Access::Paused => comparison.map_few_changes(&file),
            Access::Snapshot { .. } => comparison.map_copy(&file),
        };

        if self.access == Access::Paused
            && map.is_none()
            && self.deferred.len() < OPEN_FILES_MAX
            && let Some(position) = output.position()
            && let Some(copy) = reflinks.and_then(|dir| reflink::at_once(&file, dir))
        {
            self.deferred.push(Deferred { copy, comparison, key, indexed, position, following: Vec::new() });
            return Ok(());
        }

        let compared =
            comparison.send(copy.as_ref().unwrap_or(&file), map, self.sent.index.room(), output)?;
        if reflinks.is_some()
            && is_live
            && indexed.stamp.is_none()
            && self.sent.busy_files.len() < OPEN_FILES_MAX
        {
            self.sent.busy_files.push(file);
        }
        self.add_file(key, indexed, compared);
        Ok(())
    }

    /// Sends the data of a file. The caller first takes all of [`Self::deferred`], and passes them
    /// in order.
    pub(super) fn send_deferred(&mut self, deferred: Deferred, output: &mut dyn Output) -> io::Result<()> {
        let Deferred { copy, comparison, key, indexed, following, .. } = deferred;
        let compared = comparison.send(&copy, comparison.map_copy(&copy), self.sent.index.room(), output)?;

        self.add_file(key, indexed, compared);
        for content in following {
            self.add_content(content);
        }
        Ok(())
    }

    fn add_file(&mut self, key: u128, indexed: Indexed, compared: Compared) {
        let Compared { blocks, fingerprint: content, map } = compared;
        self.add_content(content);

        let indexed = Indexed { known: Known::Blocks(blocks.into()), content, ..indexed };
        self.sent.index.insert(key, indexed, map.map(Arc::new));
    }

    fn add_content(&mut self, content: u128) {
        match self.deferred.last_mut() {
            Some(deferred) => deferred.following.push(content),
            None => self.digest.add_content(content),
        }
    }

    fn put_entry(&mut self, change: Change, found: &Found<'_>, output: &mut dyn Output) -> io::Result<()> {
        self.end_run(output)?;
        output.put(&Record::Entry(change, found.entry.clone()))
    }

    fn extend_run(&mut self, path: &[u8], position: u64, output: &mut dyn Output) -> io::Result<()> {
        match &mut self.run {
            Some(run) if run.position + 1 == position && split_last(&run.last).0 == split_last(path).0 => {
                path.clone_into(&mut run.last);
                run.position = position;
            }
            _ => {
                self.end_run(output)?;
                self.run = Some(Run { first: path.to_vec(), last: path.to_vec(), position });
            }
        }
        Ok(())
    }

    fn end_run(&mut self, output: &mut dyn Output) -> io::Result<()> {
        let Some(Run { first, last, .. }) = self.run.take() else { return Ok(()) };
        output.put(&Record::Run { first, last_name: split_last(&last).1.to_vec() })
    }

    /// Ends the pass, after the data of all deferred files.
    pub(super) fn finish(mut self, output: &mut dyn Output) -> io::Result<Sent> {
        let summary = Summary {
            pass: (self.started.as_nanos() as u64).max(self.previous.summary.pass.saturating_add(1)),
            listing: self.listing.finish(),
            bytes: self.bytes,
            digest: Some(self.digest.finish()),
        };
        self.end_run(output)?;
        output.put(&Record::End(summary))?;

        self.sent.is_unchanged &= summary.listing == self.previous.summary.listing;
        self.sent.index.summary = summary;
        Ok(self.sent)
    }
}
