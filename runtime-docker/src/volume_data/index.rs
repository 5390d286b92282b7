//! The source's knowledge of the files on a target, and how the two nodes agree on it.
//!
//! The target sends the number of the last pass that it has. If the source no longer has the
//! [`Index`] of that pass, the target sends a listing of its segments instead.

use std::collections::BTreeMap;
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;

use super::entry::{Entry, Kind, nanos};
use super::pipe::Pipe;
use super::record::{SEGMENT_BYTES, Summary, put_entry, take};
use super::walk::{Found, next_extent, read_at, walk};
use crate::id_map::IdMap;

/// Maximum size of an [`Index`]. Files that do not fit are sent again in the next pass.
pub(super) const INDEX_BYTES_MAX: usize = 256 << 20;
pub(super) const INDEX_ENTRY_BYTES: usize = 128;

/// The first 128 bits of a BLAKE3 digest.
#[derive(Default)]
pub(super) struct Fingerprint(blake3::Hasher);

impl Fingerprint {
    pub(super) fn add_entry(&mut self, entry: &Entry) {
        let mut bytes = Vec::new();
        put_entry(&mut bytes, entry);
        self.0.update(&bytes);
    }

    pub(super) fn add_stamp(&mut self, found: &Found<'_>) {
        let Stamp { inode, size, changed } = stamp(&found.status);
        self.0.update([inode.into(), size.into(), changed].map(i128::to_le_bytes).as_flattened());
    }

    pub(super) fn finish(&self) -> u128 {
        self.0.finalize().as_bytes().first_chunk().copied().map_or(0, u128::from_le_bytes)
    }
}

pub(super) fn fingerprint(parts: &[&[u8]]) -> u128 {
    let mut fingerprint = Fingerprint::default();
    for part in parts {
        fingerprint.0.update(part);
    }
    fingerprint.finish()
}

/// The data comes first, because BLAKE3 is fastest on aligned blocks.
pub(super) fn segment_fingerprint(offset: u64, data: &[u8]) -> u128 {
    fingerprint(&[data, &offset.to_le_bytes()])
}

/// Reads the segment at `offset` of an extent that ends at `end`, and returns its fingerprint.
pub(super) fn read_segment(file: &File, offset: u64, end: u64, data: &mut Vec<u8>) -> io::Result<u128> {
    let to_boundary = SEGMENT_BYTES as u64 - offset % SEGMENT_BYTES as u64;
    data.resize(to_boundary.min(end - offset) as usize, 0);
    read_at(file, data, offset)?;
    Ok(segment_fingerprint(offset, data))
}

/// Identifies the state of an inode. Unlike the modification time, the change time cannot be set.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Stamp {
    inode: u64,
    size: u64,
    /// The change time, in nanoseconds since the Unix epoch.
    pub(super) changed: i128,
}

pub(super) fn stamp(status: &Metadata) -> Stamp {
    Stamp { inode: status.ino(), size: status.len(), changed: nanos(status.ctime(), status.ctime_nsec()) }
}

#[derive(Clone, Default)]
pub(super) struct Indexed {
    /// `None` if an equal stamp would not prove that the entry is unchanged.
    pub(super) stamp: Option<Stamp>,
    /// Sorted fingerprints of the segments that the target has.
    pub(super) segments: Arc<[u128]>,
}

/// The target's files after a pass, by the fingerprint of each path.
#[derive(Default)]
pub(super) struct Index {
    pub(super) summary: Summary,
    pub(super) entries: BTreeMap<u128, Indexed>,
}

impl Index {
    /// Returns the approximate size in memory.
    pub(super) fn bytes(&self) -> usize {
        self.entries.values().map(|it| INDEX_ENTRY_BYTES + size_of_val(&*it.segments)).sum()
    }
}

/// Returns the size and the fingerprint of all entries, without reading any file.
pub(super) fn summarize(root: &Path, ids: &IdMap) -> io::Result<Summary> {
    let mut listing = Fingerprint::default();
    let mut bytes = 0u64;
    walk(root, ids, |found| {
        listing.add_entry(&found.entry);
        bytes = bytes.saturating_add(found.bytes());
        Ok(())
    })?;
    Ok(Summary { pass: 0, listing: listing.finish(), bytes })
}

/// An entry of the target's listing: the fingerprints of a path and of one segment. Zeros end the
/// listing.
type Listed = [[u8; 16]; 2];

/// Sends the listing of the segments in `root`.
pub(super) fn send_listing(root: &Path, ids: &IdMap, pipe: &mut Pipe) -> io::Result<()> {
    let mut data = Vec::new();
    walk(root, ids, |found| {
        let Kind::File { size } = found.entry.kind else { return pipe.check() };
        let key = fingerprint(&[&found.entry.path]);
        let file = found.open()?;

        let mut offset = 0;
        while let Some(extent) = next_extent(&file, offset, size)? {
            offset = extent.start;
            while offset < extent.end {
                let listed: Listed =
                    [key, read_segment(&file, offset, extent.end, &mut data)?].map(u128::to_le_bytes);
                pipe.send(listed.as_flattened())?;
                offset += data.len() as u64;
            }
        }
        Ok(())
    })?;

    pipe.send(Listed::default().as_flattened())?;
    pipe.flush()
}

/// Reads the target's listing. Segments that do not fit into an index are sent again.
pub(super) fn receive_listing(pipe: &mut Pipe) -> io::Result<Index> {
    let mut files = BTreeMap::<u128, Vec<u128>>::new();
    let mut bytes = 0;
    loop {
        let [key, segment] = [take(pipe)?, take(pipe)?].map(u128::from_le_bytes);
        if key == 0 {
            break;
        }
        if bytes < INDEX_BYTES_MAX {
            let segments = files.entry(key).or_default();
            bytes += size_of::<u128>() + if segments.is_empty() { INDEX_ENTRY_BYTES } else { 0 };
            segments.push(segment);
        }
    }

    let entry = |(key, mut segments): (u128, Vec<u128>)| {
        segments.sort_unstable();
        (key, Indexed { stamp: None, segments: segments.into() })
    };
    Ok(Index { summary: Summary::default(), entries: files.into_iter().map(entry).collect() })
}
