//! Compares the data of one file with the target's, and sends the differences.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use rustix::fs::Advice;

use super::digest::{BLOCK_BYTES, ContentHasher, ZEROS, block_fingerprint};
use super::extents::{ExtentMap, FileId};
use super::index::{Block, Known, segment_fingerprint};
use super::output::Output;
use super::record::{Record, SEGMENT_BYTES};
use super::walk::{next_extent, read_at};

/// Number of segments that are read for each [`Record::KeepAlive`].
pub(super) const KEEP_ALIVE_SEGMENTS: usize = 128;
/// Length of a changed range from which the kernel may read ahead.
const READ_AHEAD_BYTES: u64 = 4 << 20;
/// The data that can be read in the time that a reflink takes for one extent.
const BYTES_PER_EXTENT: u64 = 32 << 10;

/// A file that has yet to be compared with the target's.
pub(super) struct Comparison {
    /// `None` if its extents are not compared.
    pub(super) id: Option<FileId>,
    pub(super) size: u64,
    pub(super) known: Known,
    /// Where the file had the data of `known`.
    pub(super) map: Option<Arc<ExtentMap>>,
}

/// A file as the target has it after a comparison.
pub(super) struct Compared {
    pub(super) blocks: Vec<Block>,
    /// The result of a [`ContentHasher`].
    pub(super) fingerprint: u128,
    pub(super) map: Option<ExtentMap>,
}

impl Comparison {
    /// Maps a copy of the file that never changes.
    pub(super) fn map_copy(&self, copy: &File) -> Option<ExtentMap> {
        ExtentMap::of_copy(self.id?, copy, self.size)
    }

    /// Maps the file itself, if reading its changes is faster than creating a reflink.
    pub(super) fn map_few_changes(&self, file: &File) -> Option<ExtentMap> {
        let earlier = self.map.as_ref()?;
        let map = earlier.remainder(self.id?, file, self.size)?;
        let bytes: u64 = map.changes_since(earlier, self.size).iter().map(|it| it.end - it.start).sum();
        (bytes <= map.extent_count() as u64 * BYTES_PER_EXTENT).then_some(map)
    }

    /// Sends the data that the target lacks. With the `map` of `file`, it reads only the changed
    /// extents. The result takes at most `room` bytes, and omits the rest.
    pub(super) fn send(
        &self,
        file: &File,
        map: Option<ExtentMap>,
        room: usize,
        output: &mut dyn Output,
    ) -> io::Result<Compared> {
        let changes = match (&map, &self.map) {
            (Some(map), Some(earlier)) => map.changes_since(earlier, self.size),
            _ => Vec::from_iter(Some(0..self.size)),
        };

        let mut reader = Reader { file, size: self.size, extent: 0..0 };
        let mut patch = Patch {
            known: &self.known,
            output,
            position: 0,
            segments: 0,
            blocks: Vec::new(),
            blocks_max: room / size_of::<Block>(),
            hasher: ContentHasher::default(),
        };
        for range in changes {
            patch.keep_until(range.start);
            reader.advise(&range);
            reader.read(range.clone(), |segment| patch.compare(segment))?;
            patch.punch_until(range.end)?;
        }
        patch.keep_until(self.size);

        // Skipping an extent later needs the fingerprints of all its blocks.
        let map = map.filter(|map| size_of_val(&patch.blocks[..]) + map.bytes() <= room);
        Ok(Compared { blocks: patch.blocks, fingerprint: patch.hasher.finish(), map })
    }
}

/// Consecutive blocks of a file that do not cross a multiple of [`SEGMENT_BYTES`].
#[derive(Default)]
struct Segment {
    offset: u64,
    data: Vec<u8>,
    /// The ranges of the file that are not holes.
    parts: Vec<Range<u64>>,
}

impl Segment {
    fn indices(&self, range: &Range<u64>) -> Range<usize> {
        (range.start - self.offset) as usize..(range.end - self.offset) as usize
    }

    fn slice(&self, range: &Range<u64>) -> &[u8] {
        &self.data[self.indices(range)]
    }
}

/// Reads ascending ranges of a file, without its holes.
struct Reader<'a> {
    file: &'a File,
    size: u64,
    /// The latest range of data. Finding its end takes long in a fragmented file.
    extent: Range<u64>,
}

impl Reader<'_> {
    /// Keeps the kernel from reading the unchanged data between scattered changes.
    fn advise(&self, range: &Range<u64>) {
        let length = range.end - range.start;
        if length < self.size {
            let advice = if length < READ_AHEAD_BYTES { Advice::Random } else { Advice::Normal };
            let _ = rustix::fs::fadvise(self.file, 0, None, advice);
        }
    }

    fn first_data(&mut self, within: Range<u64>) -> io::Result<Option<Range<u64>>> {
        if self.extent.end <= within.start {
            self.extent = next_extent(self.file, within.start, self.size)?.unwrap_or(self.size..self.size);
        }
        let range = self.extent.start.max(within.start)..self.extent.end.min(within.end);
        Ok((!range.is_empty()).then_some(range))
    }

    /// Visits the segments with data in a range of blocks.
    fn read(
        &mut self,
        range: Range<u64>,
        mut visit: impl FnMut(&Segment) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut segment = Segment::default();
        let mut position = range.start;
        while let Some(Range { start, .. }) = self.first_data(position..range.end)? {
            let end = (start + 1).next_multiple_of(SEGMENT_BYTES as u64).min(range.end);
            segment.offset = start - start % BLOCK_BYTES as u64;
            segment.data = vec![0; (end - segment.offset) as usize];
            segment.parts.clear();

            while let Some(part) = self.first_data(position..end)? {
                let indices = segment.indices(&part);
                read_at(self.file, &mut segment.data[indices], part.start)?;
                position = part.end;
                segment.parts.push(part);
            }

            visit(&segment)?;
            position = end;
        }
        Ok(())
    }
}

/// Writes the records that update the target's file, and collects the blocks that it then has.
struct Patch<'a> {
    known: &'a Known,
    output: &'a mut dyn Output,
    /// The target's file is up to date before this offset.
    position: u64,
    /// Number of segments that were read.
    segments: usize,
    blocks: Vec<Block>,
    blocks_max: usize,
    hasher: ContentHasher,
}

impl Patch<'_> {
    fn add(&mut self, block: Block) {
        self.hasher.add_block(block.fingerprint());
        if self.blocks.len() < self.blocks_max {
            self.blocks.push(block);
        }
    }

    fn keep_until(&mut self, end: u64) {
        for block in self.known.blocks(self.position..end) {
            self.add(*block);
        }
        self.position = end;
    }

    fn punch_until(&mut self, end: u64) -> io::Result<()> {
        let offset = std::mem::replace(&mut self.position, end);
        if offset < end && !self.known.is_empty() {
            self.output.put(&Record::Hole { offset, length: end - offset })?;
        }
        Ok(())
    }

    fn compare(&mut self, segment: &Segment) -> io::Result<()> {
        let is_listed = |part: &&Range<u64>| self.known.lists(part.start, segment.slice(part));
        let listed: Vec<_> = segment.parts.iter().filter(is_listed).collect();

        for (offset, data) in (segment.offset..).step_by(BLOCK_BYTES).zip(segment.data.chunks(BLOCK_BYTES)) {
            let end = offset + data.len() as u64;
            let mut parts = segment.parts.iter().filter(|it| it.start < end && it.end > offset).peekable();
            if parts.peek().is_none() {
                continue;
            }

            let block = Block::new(offset, block_fingerprint(offset, data));
            let is_known = self.known.blocks(offset..end) == [block];
            self.add(block);

            for part in parts {
                let range = part.start.max(offset)..part.end.min(end);
                self.punch_until(range.start)?;
                self.position = range.end;
                if is_known || listed.contains(&part) {
                    continue;
                }

                let data = segment.slice(&range).to_vec();
                let is_hashed = range == (offset..end) && block.fingerprint() != ZEROS;
                let fingerprint =
                    if is_hashed { block.fingerprint() } else { segment_fingerprint(range.start, &data) };
                self.output.put(&Record::Data { offset: range.start, fingerprint, data })?;
            }
        }

        // Without any output, the target would time out.
        self.segments += 1;
        if self.segments.is_multiple_of(KEEP_ALIVE_SEGMENTS) {
            self.output.keep_alive()
        } else {
            self.output.check()
        }
    }
}
