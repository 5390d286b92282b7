//! The source's knowledge of the files on a target, and how the two nodes agree on it.
//!
//! The target sends the number of the last pass that it has. If the source no longer has the
//! [`Index`] of that pass, the target sends a listing of its segments instead.

use std::collections::BTreeMap;
use std::fs::{File, Metadata};
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;

use parking_lot::Mutex;

use super::entry::{Entry, Kind, nanos};
use super::extents::ExtentMap;
use super::pipe::Pipe;
use super::record::{SEGMENT_BYTES, Summary, put_entry, take};
use super::root::Root;
use super::walk::{Found, next_extent, read_at, walk};
use crate::id_map::IdMap;

/// Maximum size of an [`Index`], which is enough for 1 TiB. Files that do not fit are sent again in
/// the next pass.
pub(super) const INDEX_BYTES_MAX: usize = 1536 << 20;
const INDEX_ENTRIES_MAX: usize = 2 << 20;
/// Maximum size of an index that is built from a target's listing.
const LISTING_BYTES_MAX: usize = 256 << 20;
const INDEX_ENTRY_BYTES: usize = 128;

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

    pub(super) fn add_number(&mut self, number: u128) {
        self.0.update(&number.to_le_bytes());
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
fn read_segment(file: &File, offset: u64, end: u64, data: &mut Vec<u8>) -> io::Result<u128> {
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

/// A block of a file that is not a hole.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Block {
    offset: u64,
    /// A `u128` would need padding.
    fingerprint: [u8; 16],
}

impl Block {
    pub(super) fn new(offset: u64, fingerprint: u128) -> Self {
        Self { offset, fingerprint: fingerprint.to_le_bytes() }
    }

    pub(super) fn fingerprint(self) -> u128 {
        u128::from_le_bytes(self.fingerprint)
    }
}

/// The data that the target has of a file.
#[derive(Clone, Default)]
pub(super) enum Known {
    #[default]
    Nothing,
    /// The sorted fingerprints of the segments in the target's listing.
    Segments(Arc<[u128]>),
    /// The blocks of an earlier pass, in order.
    Blocks(Arc<[Block]>),
}

impl Known {
    /// Returns the blocks that start in `range`.
    pub(super) fn blocks(&self, range: Range<u64>) -> &[Block] {
        let Self::Blocks(blocks) = self else { return &[] };
        let rest = &blocks[blocks.partition_point(|it| it.offset < range.start)..];
        &rest[..rest.partition_point(|it| it.offset < range.end)]
    }

    /// Returns whether the target's listing has a segment.
    pub(super) fn lists(&self, offset: u64, data: &[u8]) -> bool {
        matches!(self, Self::Segments(all) if all.binary_search(&segment_fingerprint(offset, data)).is_ok())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.bytes() == 0
    }

    fn bytes(&self) -> usize {
        match self {
            Self::Nothing => 0,
            Self::Segments(segments) => size_of_val(&**segments),
            Self::Blocks(blocks) => size_of_val(&**blocks),
        }
    }
}

#[derive(Clone, Default)]
pub(super) struct Indexed {
    /// `None` if an equal stamp would not prove that the entry is unchanged.
    pub(super) stamp: Option<Stamp>,
    /// The position among all entries of the pass.
    pub(super) position: u64,
    pub(super) known: Known,
    /// The fingerprint of a regular file's content.
    pub(super) content: u128,
}

/// The target's files after a pass, by the fingerprint of each path.
#[derive(Default)]
pub(super) struct Index {
    pub(super) summary: Summary,
    entries: BTreeMap<u128, Indexed>,
    /// These only save reading, and can be dropped at any time.
    maps: Mutex<BTreeMap<u128, Arc<ExtentMap>>>,
    bytes: usize,
}

impl Index {
    pub(super) fn get(&self, key: u128) -> Option<&Indexed> {
        self.entries.get(&key)
    }

    pub(super) fn map(&self, key: u128) -> Option<Arc<ExtentMap>> {
        self.maps.lock().get(&key).cloned()
    }

    /// Adds an entry, if it fits.
    pub(super) fn insert(&mut self, key: u128, entry: Indexed, map: Option<Arc<ExtentMap>>) {
        let bytes =
            self.bytes + INDEX_ENTRY_BYTES + entry.known.bytes() + map.as_ref().map_or(0, |it| it.bytes());
        if bytes <= INDEX_BYTES_MAX && self.entries.len() < INDEX_ENTRIES_MAX {
            self.bytes = bytes;
            self.entries.insert(key, entry);
            self.maps.get_mut().extend(map.map(|map| (key, map)));
        }
    }

    /// Returns the approximate size in memory.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the bytes that are left for the blocks and the map of one more file.
    pub(super) fn room(&self) -> usize {
        INDEX_BYTES_MAX.saturating_sub(self.bytes + INDEX_ENTRY_BYTES)
    }

    /// Returns whether the maps keep overwritten data from being freed. They are all of one kind.
    pub(super) fn holds_space(&self) -> bool {
        self.maps.lock().values().next().is_some_and(|map| map.holds_space())
    }

    /// Drops the maps that hold disk space. The next pass reads their files, if they have changed.
    pub(super) fn release_space(&self) {
        self.maps.lock().retain(|_, map| !map.holds_space());
    }
}

/// Returns the size and the fingerprint of all entries, without reading any file.
pub(super) fn summarize(root: &Root, ids: &IdMap) -> io::Result<Summary> {
    let mut listing = Fingerprint::default();
    let mut bytes = 0u64;
    walk(root, ids, |found| {
        listing.add_entry(&found.entry);
        bytes = bytes.saturating_add(found.bytes());
        Ok(())
    })?;
    Ok(Summary { pass: 0, listing: listing.finish(), bytes, digest: None })
}

/// An entry of the target's listing: the fingerprints of a path and of one segment. Zeros end the
/// listing.
type Listed = [[u8; 16]; 2];

/// Sends the listing of the segments in `root`.
pub(super) fn send_listing(root: &Root, ids: &IdMap, pipe: &mut Pipe) -> io::Result<()> {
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
        if bytes < LISTING_BYTES_MAX {
            let segments = files.entry(key).or_default();
            bytes += size_of::<u128>() + if segments.is_empty() { INDEX_ENTRY_BYTES } else { 0 };
            segments.push(segment);
        }
    }

    let mut index = Index::default();
    for (key, mut segments) in files {
        segments.sort_unstable();
        index.insert(key, Indexed { known: Known::Segments(segments.into()), ..Indexed::default() }, None);
    }
    Ok(index)
}
