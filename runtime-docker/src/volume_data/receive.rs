//! Applies a pass to a directory. Each segment is read back after it has been written.

use std::ffi::OsStr;
use std::io::{self, ErrorKind, Read};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::FallocateFlags;

use super::entry::{Entry, Handle, Kind, at, invalid};
use super::index::{segment_fingerprint, send_listing, summarize};
use super::owners;
use super::pipe::Pipe;
use super::record::{Change, Header, Record, SEGMENT_BYTES, Summary};
use super::root::Root;
use super::tree::{Tree, split, split_last};
use super::walk::{next_extent, read_at, walk};
use crate::id_map::IdMap;

/// The result of a pass on the target.
pub(super) struct Received {
    pub(super) header: Header,
    pub(super) summary: Summary,
    /// Whether it had any entry other than a directory.
    pub(super) has_files: bool,
}

pub(super) fn unexpected() -> io::Error {
    invalid("unexpected record from the source")
}

/// Reads the next record, and turns the source's error into an I/O error that contains it.
pub(super) fn next(input: &mut impl Read) -> io::Result<Record> {
    let mut record = Record::decode(input);
    while matches!(record, Ok(Record::KeepAlive)) {
        record = Record::decode(input);
    }
    match record {
        Ok(Record::Result(Err(mut error))) => {
            error.add_context("the source failed");
            Err(io::Error::other(error))
        }
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => {
            Err(io::Error::new(ErrorKind::BrokenPipe, "the source closed the stream"))
        }
        record => record,
    }
}

/// Sends the number of the pass that the target has, or 0. Returns the size of the volume if the
/// source needs a listing.
pub(super) fn offer_base(base: u64, pipe: &mut Pipe) -> io::Result<Option<u64>> {
    pipe.send(&base.to_le_bytes())?;
    pipe.flush()?;
    if let Record::Base(size) = next(pipe)? { Ok(size) } else { Err(unexpected()) }
}

/// The steps of a pass, after their order and their bounds have been checked.
pub(super) trait Sink {
    /// Takes a [`Record::Entry`] or [`Record::Run`], or a [`Record::Data`] or [`Record::Hole`]
    /// within the last file.
    fn put(&mut self, record: Record) -> io::Result<()>;
}

/// Reads one pass into `sink`.
pub(super) fn read_pass(input: &mut impl Read, sink: &mut impl Sink) -> io::Result<Received> {
    let Record::Begin(header) = next(input)? else { return Err(unexpected()) };
    let (mut size, mut has_files) = (None, false);
    loop {
        let record = next(input)?;
        let fits =
            |offset: u64, length| offset.checked_add(length).zip(size).is_some_and(|(end, size)| end <= size);
        match &record {
            Record::End(summary) => return Ok(Received { header, summary: *summary, has_files }),
            Record::Entry(change, Entry { kind, .. }) => {
                has_files |= *kind != Kind::Directory;
                size = match (change, kind) {
                    (Change::Replaced | Change::Patched, Kind::File { size }) => Some(*size),
                    (Change::Patched, _) => return Err(unexpected()),
                    _ => None,
                };
            }
            Record::Run { first, .. } if !split(first)?.is_empty() => {
                has_files = true;
                size = None;
            }
            Record::Data { offset, data, .. } if fits(*offset, data.len() as u64) => {}
            Record::Hole { offset, length } if fits(*offset, *length) => {}
            Record::Data { .. } | Record::Hole { .. } => {
                return Err(invalid("the source sent data beyond the end of the file"));
            }
            _ => return Err(unexpected()),
        }
        sink.put(record)?;
    }
}

/// Writes entries into a tree.
struct Writer<'a> {
    tree: Tree,
    ids: &'a IdMap,
    file: Option<(Handle, Entry)>,
}

impl Writer<'_> {
    fn close_file(&mut self) -> io::Result<()> {
        let Some((handle, entry)) = self.file.take() else { return Ok(()) };
        handle.set_attributes(&entry.attributes).map_err(|error| at(&entry.path, &error))
    }

    fn open(&mut self, change: Change, entry: &mut Entry) -> io::Result<Option<Handle>> {
        entry.attributes = owners::to_host(std::mem::take(&mut entry.attributes), self.ids)?;
        match (change, &entry.kind) {
            (Change::Unchanged, _) => self.tree.keep(&entry.path).map(|()| None),
            (Change::Patched, Kind::File { size }) => self.tree.reopen(&entry.path, *size).map(Some),
            _ => self.tree.create(entry),
        }
    }

    fn finish(mut self) -> io::Result<()> {
        self.close_file()?;
        self.tree.finish()
    }
}

impl Sink for Writer<'_> {
    fn put(&mut self, record: Record) -> io::Result<()> {
        if let Record::Entry(change, mut entry) = record {
            self.close_file()?;
            let opened = self.open(change, &mut entry).map_err(|error| at(&entry.path, &error))?;
            self.file = opened.map(|handle| (handle, entry));
            return Ok(());
        }
        if let Record::Run { first, last_name } = &record {
            self.close_file()?;
            return self.tree.keep_run(first, last_name).map_err(|error| at(first, &error));
        }
        let (file, entry) = self.file.as_ref().ok_or_else(unexpected)?;
        write(&mut self.tree, file, record).map_err(|error| at(&entry.path, &error))
    }
}

fn write(tree: &mut Tree, file: &Handle, record: Record) -> io::Result<()> {
    match record {
        Record::Data { offset, fingerprint, mut data } => {
            tree.write(file, &data, offset)?;
            file.0.read_exact_at(&mut data, offset)?;
            let is_intact = segment_fingerprint(offset, &data) == fingerprint;
            if is_intact { Ok(()) } else { Err(invalid("the copied data differs from the original")) }
        }
        Record::Hole { offset, length } => {
            let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            Ok(rustix::fs::fallocate(&file.0, flags, offset, length)?)
        }
        _ => Err(unexpected()),
    }
}

/// Applies one pass to a tree that prunes, and makes it durable. Repeating this after an
/// interruption has the same result.
pub(super) fn apply_pass(tree: Tree, ids: &IdMap, input: &mut impl Read) -> io::Result<Received> {
    let mut writer = Writer { tree, ids, file: None };
    let received = read_pass(input, &mut writer)?;
    writer.finish().map(|()| received)
}

/// Requires that the metadata of all entries in `root` is as the source has found it.
pub(super) fn verify(root: &Root, ids: &IdMap, expected: &Summary) -> io::Result<()> {
    if summarize(root, ids)?.listing == expected.listing {
        return Ok(());
    }
    Err(invalid(
        "the copy differs from the original: check that the target's file system supports the same \
         timestamps and attributes, and that no program changes the copy",
    ))
}

/// Receives one pass of a move into `root`, which has the result of the pass `base`, or anything if
/// it is 0.
pub(super) fn receive_for_move(
    root: &Root,
    ids: &IdMap,
    base: u64,
    is_final: bool,
    pipe: &mut Pipe,
) -> io::Result<Received> {
    if offer_base(base, pipe)?.is_some() {
        send_listing(root, ids, pipe)?;
    }
    let received = apply_pass(Tree::new(root, true)?, ids, pipe)?;
    let verified = if is_final { verify(root, ids, &received.summary) } else { Ok(()) };
    // The source's error is more specific, if it has one.
    if next(pipe)? == Record::Result(Ok(())) { verified.map(|()| received) } else { Err(unexpected()) }
}

/// Makes `to` a copy of `from`, which must not change, on the same node. `check` can cancel it.
pub(super) fn copy_tree(from: &Root, to: &Root, check: impl Fn() -> io::Result<()>) -> io::Result<()> {
    copy_tree_except(from, to, &[], check)
}

/// Like [`copy_tree`], but leaves the directories at the relative paths in `kept` as they are in `to`.
pub(super) fn copy_tree_except(
    from: &Root,
    to: &Root,
    kept: &[PathBuf],
    check: impl Fn() -> io::Result<()>,
) -> io::Result<()> {
    let is_kept = |path: &[u8]| kept.iter().any(|it| Path::new(OsStr::from_bytes(path)).starts_with(it));
    let ids = IdMap::default();
    let mut writer = Writer { tree: Tree::new(to, true)?, ids: &ids, file: None };
    let mut data = Vec::new();
    walk(from, &ids, |found| {
        check()?;
        let mut entry = found.entry.clone();
        match &found.entry.kind {
            _ if is_kept(split_last(&entry.path).0) => return Ok(()),
            Kind::Directory if is_kept(&entry.path) => return writer.tree.keep(&entry.path),
            Kind::HardLink(first) if is_kept(first) && found.status.is_file() => {
                entry.kind = Kind::File { size: found.status.len() }
            }
            _ => {}
        }

        writer.put(Record::Entry(Change::Replaced, entry.clone()))?;
        let (Kind::File { size }, Some((copy, _))) = (&entry.kind, &writer.file) else { return Ok(()) };
        let (file, mut offset) = (found.open()?, 0);
        if rustix::fs::ioctl_ficlone(&copy.0, &file).is_ok() {
            return Ok(());
        }
        while let Some(extent) = next_extent(&file, offset, *size)? {
            for start in extent.clone().step_by(SEGMENT_BYTES) {
                data.resize((extent.end - start).min(SEGMENT_BYTES as u64) as usize, 0);
                check().and_then(|()| read_at(&file, &mut data, start))?;
                writer.tree.write(copy, &data, start)?;
            }
            offset = extent.end;
        }
        Ok(())
    })?;
    writer.finish()
}
