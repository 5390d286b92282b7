//! The format of a segment file, which is a sequence of blocks with the lines of one task each.
//!
//! A block is the length of its header as a little-endian `u32`, the header, and a zstd frame with a
//! checksum. In that frame, a line is its time (`u64`), its stream (`u8`), the length of its text
//! (`u32`) and the text.

use std::fs::File;
use std::io::{self, BufReader, Read as _, Seek as _, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use serde::{Deserialize, Serialize};
use shoal_agent::logs::{LINE_BYTES_MAX, LogLine, LogPosition, LogSource, LogStream};
use shoal_wire::tagged;

/// Uncompressed size at which a block is written.
pub(super) const BLOCK_BYTES: usize = 128 << 10;
/// Leaves room for the lines that are appended at once.
const BODY_BYTES_MAX: usize = BLOCK_BYTES + 4 * LINE_BYTES_MAX;
const HEADER_BYTES_MAX: usize = 4 << 10;
const LINE_HEAD_BYTES: usize = 13;
const COMPRESSION_LEVEL: i32 = 1;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Header {
    pub(super) source: LogSource,
    /// The earliest and the latest time of a line.
    pub(super) first: u64,
    pub(super) last: u64,
    /// `None` if no line is from the container's log.
    pub(super) position: Option<LogPosition>,
}

/// New variants must be appended. An older version skips the rest of the segment.
#[derive(Serialize, Deserialize)]
enum StoredHeader {
    /// Has the length of the compressed lines.
    V1(Header, u32),
}

/// A block that has not been written yet.
#[derive(Debug, Clone)]
pub(super) struct Block {
    pub(super) header: Header,
    pub(super) body: Vec<u8>,
    pub(super) lines: u64,
}

impl Block {
    pub(super) const fn new(source: LogSource) -> Self {
        Self {
            header: Header { source, first: u64::MAX, last: 0, position: None },
            body: Vec::new(),
            lines: 0,
        }
    }

    pub(super) fn push(&mut self, LogLine { at, stream, text }: &LogLine) {
        (self.header.first, self.header.last) = (self.header.first.min(*at), self.header.last.max(*at));
        self.body.extend(at.to_le_bytes());
        self.body.push(*stream as u8);
        self.body.extend((text.len() as u32).to_le_bytes());
        self.body.extend(text.as_bytes());
        self.lines += 1;
    }

    pub(super) fn encode(&self) -> io::Result<Vec<u8>> {
        let mut compressor = zstd::bulk::Compressor::new(COMPRESSION_LEVEL)?;
        compressor.include_checksum(true)?;
        let body = compressor.compress(&self.body)?;
        let header = StoredHeader::V1(self.header.clone(), body.len() as u32);
        let header = tagged::encode_oldest(&header).map_err(io::Error::other)?;
        Ok([&(header.len() as u32).to_le_bytes()[..], &header, &body].concat())
    }
}

/// Returns the blocks within `range` of a file, each with the range of its compressed lines. The
/// list ends at the first block that is incomplete, as after a crash.
pub(super) fn headers(path: &Path, range: Range<u64>) -> impl Iterator<Item = (Header, Range<u64>)> + use<> {
    let mut offset = range.start;
    let file = File::open(path).and_then(|mut file| file.seek(SeekFrom::Start(offset)).map(|_| file));
    let mut reader = file.ok().map(|file| BufReader::with_capacity(HEADER_BYTES_MAX, file));
    let next = move || {
        let (reader, mut length) = (reader.as_mut()?, [0; 4]);
        reader.read_exact(&mut length).ok()?;
        let length = Some(u32::from_le_bytes(length) as usize).filter(|it| *it <= HEADER_BYTES_MAX)?;
        let mut bytes = vec![0; length];
        reader.read_exact(&mut bytes).ok()?;
        let StoredHeader::V1(header, body_bytes) = tagged::decode(&bytes).ok()?;
        reader.seek_relative(body_bytes.into()).ok()?;
        let start = offset + 4 + length as u64;
        offset = start + u64::from(body_bytes);
        (offset <= range.end).then_some((header, start..offset))
    };
    std::iter::from_fn(next).fuse()
}

/// Returns the uncompressed lines of a block, or none if it is corrupt or has been deleted.
pub(super) fn read_body(path: &Path, range: &Range<u64>) -> Vec<u8> {
    let read = || {
        let mut bytes = vec![0; ((range.end - range.start) as usize).min(2 * BODY_BYTES_MAX)];
        File::open(path)?.read_exact_at(&mut bytes, range.start)?;
        zstd::bulk::decompress(&bytes, BODY_BYTES_MAX)
    };
    read().unwrap_or_default()
}

/// Returns the time, the stream and the range of the text of each line in `body`.
pub(super) fn lines(body: &[u8]) -> impl Iterator<Item = (u64, LogStream, Range<usize>)> {
    let mut offset = 0;
    std::iter::from_fn(move || {
        let (at, rest) = body.get(offset..)?.split_first_chunk()?;
        let (stream, rest) = rest.split_first()?;
        let start = offset + LINE_HEAD_BYTES;
        offset = start + u32::from_le_bytes(*rest.first_chunk()?) as usize;
        let stream = *LogStream::ALL.get(usize::from(*stream))?;
        (offset <= body.len()).then(|| (u64::from_le_bytes(*at), stream, start..offset))
    })
}

#[cfg(test)]
mod tests {
    use shoal_model::TaskId;

    use super::*;
    use crate::released::released;

    #[test]
    fn released_segment_is_read() {
        let source = LogSource { task: TaskId::from_u128(1), name: "web.1".into(), ..LogSource::default() };
        let line = |at, stream| LogLine { at, stream, text: format!("line {at}") };
        let written = [
            line(2, LogStream::Stdout),
            line(3, LogStream::Stderr),
            line(4, LogStream::Health),
            line(5, LogStream::Notice),
        ];
        let position = Some(LogPosition([(2, 1), (3, 1)]));
        let mut block = Block::new(source.clone());
        block.header.position = position;
        for line in &written {
            block.push(line);
        }
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("segment");
        for recorded in released("records/log-segment", &block.encode().unwrap().repeat(2)) {
            std::fs::write(&path, &recorded).unwrap();
            let blocks: Vec<_> = headers(&path, 0..recorded.len() as u64).collect();
            assert_eq!(blocks.len(), 2);
            for (header, range) in blocks {
                assert_eq!(
                    (&header.source, header.first, header.last, header.position),
                    (&source, 2, 5, position)
                );
                let body = read_body(&path, &range);
                let read: Vec<_> = lines(&body)
                    .map(|(at, stream, text)| LogLine {
                        at,
                        stream,
                        text: String::from_utf8_lossy(&body[text]).into_owned(),
                    })
                    .collect();
                assert_eq!(read, written);
            }
        }
    }
}
