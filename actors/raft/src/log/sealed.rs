//! Encrypted files of any size, which are written and read in small frames.
//!
//! The first frame repeats the file header, so that every byte is authenticated, and adds a head
//! that describes the content. The other frames hold the content. Their counters are consecutive,
//! and only the last one has the index 1. A reader therefore detects frames that were changed,
//! reordered, removed or appended. See [`frame`](super::frame) for the layout.

use std::io;
use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use futures_util::StreamExt as _;
use ring::aead::LessSafeKey;
use serde::Serialize;
use serde::de::DeserializeOwned;
use shoal_model::version::ShoalVersion;
use shoal_wire::codec;

use crate::disk::{BLOCK_BYTES, Disk, FileStream};
use crate::error::OpenError;
use crate::log::frame::{self, FILE_HEADER, FRAME_HEADER, Kind, Scan, Sealer};
use crate::log::key::{DataKey, KeyId};

/// Maximum size of a frame's content, for both the writer and the reader. Other tasks run between
/// two frames, so it also bounds the time for which a snapshot occupies the thread.
pub(crate) const CONTENT_BYTES_MAX: usize = 64 << 10;
/// The index of the last frame.
const LAST: u64 = 1;

/// The unencrypted properties of a new file.
pub(crate) struct Header<'a> {
    pub(crate) key: &'a DataKey,
    pub(crate) kind: Kind,
    pub(crate) number: u64,
    pub(crate) needs: ShoalVersion,
}

/// Appends encrypted content to a new file.
pub(crate) struct Writer<'a> {
    disk: &'a dyn Disk,
    name: &'a str,
    kind: Kind,
    sealer: Sealer,
    /// The content of the next frame.
    content: Vec<u8>,
    /// Encrypted bytes that are not on the disk yet.
    block: Vec<u8>,
    size: u64,
}

impl<'a> Writer<'a> {
    /// Starts the file `name`, which must not exist.
    pub(crate) fn new(
        disk: &'a dyn Disk,
        name: &'a str,
        Header { key, kind, number, needs }: &Header<'_>,
        head: &impl Serialize,
    ) -> io::Result<Self> {
        let (block, sealer) = Sealer::new(key, *number, *needs).map_err(io::Error::other)?;
        let content = [&block[..], &codec::encode(head, *needs).map_err(io::Error::other)?].concat();
        let mut writer = Self { disk, name, kind: *kind, sealer, content, block, size: 0 };
        writer.seal(0)?;
        Ok(writer)
    }

    fn seal(&mut self, index: u64) -> io::Result<()> {
        if self.content.len() > CONTENT_BYTES_MAX {
            return Err(io::Error::other(format!("a frame has more than {CONTENT_BYTES_MAX} bytes")));
        }
        self.block.extend(self.sealer.seal(self.kind, index, &self.content).map_err(io::Error::other)?);
        self.content.clear();
        Ok(())
    }

    async fn flush(&mut self) -> io::Result<()> {
        self.size += self.block.len() as u64;
        self.disk.append(self.name, std::mem::take(&mut self.block)).await
    }

    pub(crate) async fn write(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while let Some((part, rest)) = bytes.split_at_checked(CONTENT_BYTES_MAX - self.content.len()) {
            self.content.extend_from_slice(part);
            self.seal(0)?;
            if self.block.len() >= BLOCK_BYTES {
                self.flush().await?;
            }
            tokio::task::yield_now().await;
            bytes = rest;
        }
        self.content.extend_from_slice(bytes);
        Ok(())
    }

    /// Writes the last frame, and returns the size of the file in bytes.
    pub(crate) async fn finish(mut self) -> io::Result<u64> {
        self.seal(LAST)?;
        self.flush().await?;
        Ok(self.size)
    }
}

/// Cuts a stream into pieces of given sizes.
struct Input {
    name: String,
    stream: FileStream,
    block: Bytes,
    offset: u64,
}

impl Input {
    /// Appends bytes to `to` until it has `len` of them or the stream ends.
    async fn fill(&mut self, to: &mut Vec<u8>, len: usize) -> Result<(), OpenError> {
        while to.len() < len {
            if self.block.is_empty() {
                let Some(block) = self.stream.next().await else { break };
                self.block = block.map_err(|error| OpenError::io(&self.name, error))?;
            }
            let count = self.block.len().min(len - to.len());
            to.extend_from_slice(&self.block[..count]);
            self.block.advance(count);
            self.offset += count as u64;
        }
        Ok(())
    }
}

/// Reads and authenticates the content of a file.
pub(crate) struct Reader {
    input: Input,
    key: Arc<LessSafeKey>,
    kind: Kind,
    counter: u64,
    is_finished: bool,
    /// ID of the data key that encrypts the file.
    pub(crate) under: KeyId,
    /// The oldest Shoal version that can read the file, which is the format of its content.
    pub(crate) needs: ShoalVersion,
    /// A random number that distinguishes the file from others.
    pub(crate) file_id: u64,
}

impl Reader {
    /// Reads the start of a file and returns its head. A file of another kind is reported as
    /// corrupt at offset 0.
    pub(crate) async fn open<H: DeserializeOwned>(
        name: &str,
        stream: FileStream,
        keys: &[DataKey],
        kind: Kind,
    ) -> Result<(H, Self), OpenError> {
        let mut input = Input { name: name.to_owned(), stream, block: Bytes::new(), offset: 0 };
        let mut header = Vec::new();
        input.fill(&mut header, FILE_HEADER).await?;
        let scan = Scan::new(name, &header, keys)?;
        let mut reader = Self {
            input,
            key: scan.key(),
            kind,
            counter: 0,
            is_finished: false,
            under: scan.under,
            needs: scan.needs,
            file_id: frame::salt_number(&header),
        };
        let first = reader.next().await?.unwrap_or_default();
        let head = first.strip_prefix(&header[..]).ok_or_else(|| reader.corrupt("the header is damaged"))?;
        let head = codec::decode(head, reader.needs).map_err(|error| reader.corrupt(error))?;
        Ok((head, reader))
    }

    /// Returns the number of bytes read so far.
    pub(crate) const fn offset(&self) -> u64 {
        self.input.offset
    }

    /// Returns whether the whole file has been read and is intact.
    pub(crate) const fn is_finished(&self) -> bool {
        self.is_finished
    }

    /// Returns the error for damage at the current position.
    pub(crate) fn corrupt(&self, reason: impl ToString) -> OpenError {
        self.corrupt_at(self.input.offset, reason)
    }

    fn corrupt_at(&self, offset: u64, reason: impl ToString) -> OpenError {
        OpenError::Corrupt { file: self.input.name.clone(), offset, reason: reason.to_string() }
    }

    /// Returns the content of the next frame, or `None` after the last one.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<u8>>, OpenError> {
        if self.is_finished {
            return Ok(None);
        }
        let (offset, mut bytes) = (self.input.offset, Vec::new());
        self.input.fill(&mut bytes, FRAME_HEADER).await?;
        match frame::peek(&bytes) {
            Some((kind, _)) if kind != self.kind && self.counter == 0 => {
                return Err(self.corrupt_at(0, "unexpected kind of file"));
            }
            Some((_, len)) if len <= frame::len_of(CONTENT_BYTES_MAX) => {
                self.input.fill(&mut bytes, len).await?
            }
            _ => {}
        }
        let frame = frame::open(&self.key, &bytes, offset).filter(|frame| frame.counter == self.counter + 1);
        let frame = frame.ok_or_else(|| self.corrupt_at(offset, "a record is damaged or missing"))?;
        self.counter = frame.counter;
        if frame.index == LAST {
            let mut extra = Vec::new();
            self.input.fill(&mut extra, 1).await?;
            if !extra.is_empty() {
                return Err(self.corrupt("there is data after the last record"));
            }
            self.is_finished = true;
        } else if self.counter > 1 {
            tokio::task::yield_now().await;
        }
        Ok(Some(frame.content))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::stream_of;
    use crate::tests::disks::MemDisk;

    const KEY: DataKey = DataKey::new([7; 32]);

    async fn sealed(head: &str, content: &[u8]) -> io::Result<Vec<u8>> {
        let disk = MemDisk::default();
        let header = Header { key: &KEY, kind: Kind::Snapshot, number: 1, needs: ShoalVersion::EARLIEST };
        let mut writer = Writer::new(&disk, "file", &header, &head)?;
        writer.write(content).await?;
        writer.finish().await?;
        disk.read("file").await
    }

    async fn opened(file: Vec<u8>) -> Result<(String, Vec<u8>), OpenError> {
        let (head, mut reader) = Reader::open("file", stream_of(file), &[KEY], Kind::Snapshot).await?;
        let mut content = Vec::new();
        while let Some(part) = reader.next().await? {
            content.extend(part);
        }
        Ok((head, content))
    }

    #[tokio::test]
    async fn content_of_any_length_round_trips() {
        let frame = CONTENT_BYTES_MAX;
        for len in [0, 1, frame - 1, frame, frame + 1, BLOCK_BYTES, 2 * BLOCK_BYTES + 7] {
            let content: Vec<u8> = (0..len).map(|at| (at % 251) as u8).collect();
            let (head, read) = opened(sealed("head", &content).await.unwrap()).await.unwrap();
            assert!(head == "head" && read == content, "{len} bytes");
        }
    }

    #[tokio::test]
    async fn missing_repeated_or_reordered_frames_are_detected() {
        let file = sealed("head", &vec![1; 2 * CONTENT_BYTES_MAX + 1]).await.unwrap();
        let (header, mut rest) = file.split_at(FILE_HEADER);
        let mut frames = Vec::new();
        while let Some((_, len)) = frame::peek(rest) {
            frames.push(rest.split_off(..len).unwrap());
        }
        let with = |order: &[usize]| {
            opened(header.iter().chain(order.iter().flat_map(|at| frames[*at])).copied().collect())
        };
        assert!(with(&[0, 1, 2, 3]).await.is_ok());
        for order in
            [&[0, 1, 2][..], &[0, 1, 3], &[0, 2, 1, 3], &[0, 1, 1, 2, 3], &[0, 1, 2, 3, 3], &[0], &[]]
        {
            assert!(matches!(with(order).await, Err(OpenError::Corrupt { .. })), "{order:?}");
        }
    }

    #[tokio::test]
    async fn head_that_the_reader_would_reject_is_not_written() {
        assert!(sealed(&"x".repeat(CONTENT_BYTES_MAX), &[]).await.is_err());
    }
}
