//! Finds the changes of a file without reading it, by comparing where its data is stored.
//!
//! An equal address proves equal data only if the disk block can have been neither overwritten nor
//! reused:
//!
//! - btrfs writes each change to a new extent, and marks it with the number of its transaction. It
//!   reuses space only in a later transaction. Files with `nodatacow` are excluded.
//! - XFS overwrites a block unless it is shared, so a map keeps a [`Pin`].
//!
//! Everything else counts as changed, and is read.

use std::fs::{File, Metadata};
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;
use std::time::SystemTime;

use rustix::fs::IFlags;

use super::ioctl::{FileSystem, Item, ItemKind, map_extents, search_items};
use super::record::BLOCK_BYTES;
use super::reflink::Pin;

const BLOCK: u64 = BLOCK_BYTES as u64;
/// Number of extents after which the rest of a file counts as changed.
const EXTENTS_MAX: usize = 4 << 20;

/// Identifies the data of an extent. All parts of a split extent keep its origin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// A hole, or space that is allocated but not written.
    Zeros,
    /// `shift` is the position on the device minus that in the file.
    Xfs { device: u64, shift: u64 },
    /// `shift` is the position in the uncompressed extent at `address` minus that in the file.
    Btrfs { address: u64, generation: u64, shift: u64 },
}

#[derive(Debug, Clone)]
struct Extent {
    range: Range<u64>,
    origin: Origin,
}

/// The sorted extents of a file. Nothing is known about the gaps between them.
struct Extents {
    list: Vec<Extent>,
    /// The end of the last extent that was added.
    position: u64,
    /// The end of the last whole block. The fingerprint of a partial one depends on the file's size.
    end: u64,
}

impl Extents {
    fn new(size: u64) -> Self {
        Self { list: Vec::new(), position: 0, end: size - size % BLOCK }
    }

    /// Adds an extent, and the hole before it.
    fn add(&mut self, range: Range<u64>, origin: Option<Origin>) {
        self.advance(range.start, Some(Origin::Zeros));
        self.advance(range.end, origin);
    }

    fn advance(&mut self, end: u64, origin: Option<Origin>) {
        let range = self.position..end.min(self.end);
        if !range.is_empty() {
            self.position = range.end;
            self.list.extend(origin.map(|origin| Extent { range, origin }));
        }
    }

    fn wants_more(&self) -> bool {
        self.position < self.end && self.list.len() < EXTENTS_MAX
    }

    fn of_xfs(file: &File, size: u64) -> Option<Self> {
        const LAST_OR_SHARED: u32 = 0x1 | 0x2000;
        const UNWRITTEN: u32 = 0x800;

        let device = file.metadata().ok()?.dev();
        let mut extents = Self::new(size);
        while extents.wants_more() {
            let mapped = map_extents(file, extents.position).ok()?;
            if mapped.is_empty() {
                extents.advance(size, Some(Origin::Zeros));
            }

            for extent in mapped {
                let origin = match extent.flags & !LAST_OR_SHARED {
                    0 => Some(Origin::Xfs { device, shift: extent.physical.wrapping_sub(extent.logical) }),
                    UNWRITTEN => Some(Origin::Zeros),
                    _ => None,
                };
                extents.add(extent.logical..extent.logical.checked_add(extent.length)?, origin);
            }
        }
        Some(extents)
    }

    /// Unlike `FIEMAP`, the file system's own items have the generations. They lack pending writes.
    fn of_btrfs(file: &File, size: u64) -> Option<Self> {
        let inode = file.metadata().ok()?.ino();
        // A search that does not find the file must not make it look like one hole.
        search_items(file, inode, ItemKind::Inode, 0).ok()?.first()?;

        let mut extents = Self::new(size);
        while extents.wants_more() {
            let items = search_items(file, inode, ItemKind::Extent, extents.position).ok()?;
            if items.is_empty() {
                extents.advance(size, Some(Origin::Zeros));
            }

            for item in &items {
                let Extent { range, origin } = parse_btrfs_extent(item)?;
                extents.add(range, Some(origin));
            }
        }
        Some(extents)
    }
}

/// Parses a `btrfs_file_extent_item`. Returns `None` for data that is stored inline.
fn parse_btrfs_extent(item: &Item) -> Option<Extent> {
    const REGULAR: u8 = 1;
    const PREALLOCATED: u8 = 2;

    let number = |at: usize| item.data.get(at..)?.first_chunk().copied().map(u64::from_le_bytes);
    let generation = number(0)?;
    let kind = *item.data.get(20)?;
    let address = number(21)?;
    let shift = number(37)?.wrapping_sub(item.offset);
    let length = number(45).filter(|length| *length > 0)?;

    let origin = match kind {
        REGULAR if address != 0 => Origin::Btrfs { address, generation, shift },
        REGULAR | PREALLOCATED => Origin::Zeros,
        _ => return None,
    };
    Some(Extent { range: item.offset..item.offset.checked_add(length)?, origin })
}

/// Identifies a file, also in a snapshot. Another file system can have the same addresses.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct FileId {
    inode: u64,
    created: Option<SystemTime>,
}

impl FileId {
    /// Returns `None` if the file's extents do not show its changes.
    pub(super) fn of(file: &File, status: &Metadata) -> Option<Self> {
        let is_overwritten = rustix::fs::ioctl_getflags(file).ok()?.contains(IFlags::NOCOW);
        (!is_overwritten).then(|| Self { inode: status.ino(), created: status.created().ok() })
    }
}

/// Where a file had the data that a target has.
pub(super) struct ExtentMap {
    file: FileId,
    extents: Vec<Extent>,
    pin: Option<Arc<Pin>>,
}

impl ExtentMap {
    /// Maps a copy of `file` that never changes: a reflink, or the file in a snapshot.
    pub(super) fn of_copy(file: FileId, copy: &File, size: u64) -> Option<Self> {
        let (extents, pin) = match FileSystem::of(copy) {
            FileSystem::Btrfs => (Extents::of_btrfs(copy, size)?, None),
            FileSystem::Xfs => (Extents::of_xfs(copy, size)?, Some(Arc::new(Pin::new(copy)?))),
            FileSystem::Other => return None,
        };
        Some(Self { file, extents: extents.list, pin })
    }

    /// Returns the part of a pinned map that still applies to the file itself, without a new copy.
    pub(super) fn remainder(&self, id: FileId, file: &File, size: u64) -> Option<Self> {
        let pin = self.pin.clone().filter(|_| id == self.file)?;
        let mut extents = common(&self.extents, &Extents::of_xfs(file, size)?.list);

        // The other blocks are about to be read, and can change until then.
        let changes = uncovered_blocks(&extents, size);
        extents.retain_mut(|Extent { range, .. }| {
            let first = changes.partition_point(|it| it.end <= range.start);
            let end = range.end;
            for change in changes[first..].iter().take_while(|it| it.start < end) {
                *range =
                    if change.start <= range.start { change.end..end } else { range.start..change.start };
            }
            range.start < range.end
        });
        Some(Self { file: id, extents, pin: Some(pin) })
    }

    /// Returns the sorted ranges of blocks that may have changed since `earlier`.
    pub(super) fn changes_since(&self, earlier: &Self, size: u64) -> Vec<Range<u64>> {
        let known = if earlier.file == self.file { &earlier.extents[..] } else { &[] };
        uncovered_blocks(&common(known, &self.extents), size)
    }

    pub(super) fn extent_count(&self) -> usize {
        self.extents.len()
    }

    /// Returns whether the map keeps overwritten data from being freed.
    pub(super) fn holds_space(&self) -> bool {
        self.pin.is_some()
    }

    /// Returns the size in memory.
    pub(super) fn bytes(&self) -> usize {
        size_of::<Self>() + self.extents.capacity() * size_of::<Extent>()
    }
}

/// Returns the ranges that have the same origin in both lists.
fn common(mut first: &[Extent], mut second: &[Extent]) -> Vec<Extent> {
    let mut common = Vec::new();
    while let ([a, after_a @ ..], [b, after_b @ ..]) = (first, second) {
        let range = a.range.start.max(b.range.start)..a.range.end.min(b.range.end);
        if a.origin == b.origin && !range.is_empty() {
            common.push(Extent { range, origin: a.origin });
        }

        if a.range.end <= b.range.end {
            first = after_a;
        } else {
            second = after_b;
        }
    }
    common
}

/// Returns the ranges of the blocks in `..size` that `extents` do not cover completely.
fn uncovered_blocks(extents: &[Extent], size: u64) -> Vec<Range<u64>> {
    let starts = [0].into_iter().chain(extents.iter().map(|it| it.range.end));
    let ends = extents.iter().map(|it| it.range.start).chain([size]);

    let mut ranges: Vec<Range<u64>> = Vec::new();
    for (start, end) in starts.zip(ends).filter(|(start, end)| start < end) {
        let range = start - start % BLOCK..end.next_multiple_of(BLOCK).min(size);
        match ranges.last_mut() {
            Some(last) if last.end >= range.start => last.end = range.end,
            _ => ranges.push(range),
        }
    }
    ranges
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const PAGE: u64 = BLOCK / 4;

    /// The origin of each page of a file.
    fn pages() -> impl Strategy<Value = Vec<Option<Origin>>> {
        let origin =
            prop::option::weighted(0.9, (0..2u64).prop_map(|shift| Origin::Xfs { device: 0, shift }));
        let run = (origin, 1..12usize).prop_map(|(origin, count)| vec![origin; count]);
        prop::collection::vec(run, 0..10).prop_map(|runs| runs.concat())
    }

    fn extents(pages: &[Option<Origin>]) -> Vec<Extent> {
        let mut extents = Extents::new(pages.len() as u64 * PAGE);
        for run in pages.chunk_by(PartialEq::eq) {
            extents.advance(extents.position + run.len() as u64 * PAGE, run[0]);
        }
        extents.list
    }

    proptest! {
        #[test]
        fn block_is_skipped_only_if_all_its_pages_have_kept_a_known_origin(old in pages(), new in pages()) {
            let changes = uncovered_blocks(&common(&extents(&old), &extents(&new)), new.len() as u64 * PAGE);

            for (number, block) in new.chunks(4).enumerate() {
                let is_kept = old.get(4 * number..4 * number + 4) == Some(block) && !block.contains(&None);
                let reads = changes.iter().filter(|it| it.contains(&(number as u64 * BLOCK))).count();
                prop_assert_eq!(reads, usize::from(!is_kept));
            }
        }
    }
}
