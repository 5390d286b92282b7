//! Parts of a temporary file, and tar streams that are made of them.

use std::fs::File;
use std::io::{self, Cursor, Read, Seek as _, SeekFrom};
use std::sync::Arc;

use parking_lot::Mutex;
use ring::digest::{Context, SHA256};
use shoal_model::Digest;
use tar::{EntryType, Header};

const BLOCK_BYTES: u64 = 512;
const BUFFER_BYTES: usize = 64 << 10;

pub type Stream = Box<dyn Read + Send>;

#[must_use]
pub fn digest(content: &[u8]) -> Digest {
    let mut hash = Context::new(&SHA256);
    hash.update(content);
    finish_digest(hash)
}

/// Returns the result of a SHA-256 computation.
#[must_use]
pub fn finish_digest(hash: Context) -> Digest {
    let mut digest = Digest([0; 32]);
    digest.0.copy_from_slice(hash.finish().as_ref());
    digest
}

/// The formats that an engine decompresses, regardless of a layer's media type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Compression {
    Gzip,
    Zstd,
    Bzip2,
    Xz,
}

impl Compression {
    /// The number of leading bytes that identify a format.
    pub const MAGIC_BYTES: usize = 6;

    #[must_use]
    pub fn detect(start: &[u8]) -> Option<Self> {
        match start {
            [0x1f, 0x8b, 0x08, ..] => Some(Self::Gzip),
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Some(Self::Zstd),
            [b'B', b'Z', b'h', ..] => Some(Self::Bzip2),
            [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => Some(Self::Xz),
            _ => None,
        }
    }
}

/// A range of a file that several streams read at once. Reading consumes the range.
#[derive(Debug, Clone)]
pub(crate) struct Section {
    pub(crate) file: Arc<Mutex<File>>,
    pub(crate) offset: u64,
    pub(crate) size: u64,
}

impl Read for Section {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = buffer.len().min(usize::try_from(self.size).unwrap_or(usize::MAX));
        let mut file = self.file.lock();
        file.seek(SeekFrom::Start(self.offset))?;
        file.read_exact(&mut buffer[..count])?;

        self.offset += count as u64;
        self.size -= count as u64;
        Ok(count)
    }
}

impl Section {
    /// Returns at most `bytes_max` leading bytes.
    pub(crate) fn start(&self, bytes_max: usize) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.clone().take(bytes_max as u64).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    pub(crate) fn digest(mut self) -> io::Result<Digest> {
        let mut hash = Context::new(&SHA256);
        let mut buffer = vec![0; BUFFER_BYTES];
        while self.size > 0 {
            let count = self.read(&mut buffer)?;
            hash.update(&buffer[..count]);
        }
        Ok(finish_digest(hash))
    }

    pub(crate) fn decoded(self, compression: Option<Compression>) -> io::Result<Stream> {
        match compression {
            None => Ok(Box::new(self)),
            Some(Compression::Gzip) => Ok(Box::new(flate2::read::MultiGzDecoder::new(self))),
            Some(Compression::Zstd) => Ok(Box::new(zstd::stream::read::Decoder::new(self)?)),
            Some(other) => Err(io::Error::other(format!("unsupported compression of a layer: {other:?}"))),
        }
    }
}

/// A file of an outgoing stream. It is opened when its turn comes, so that only one decompressor
/// takes memory at a time.
pub(crate) struct Blob {
    pub(crate) size: u64,
    open: Box<dyn FnOnce() -> io::Result<Stream> + Send>,
}

impl Blob {
    pub(crate) fn from_bytes(bytes: Vec<u8>) -> Self {
        Self { size: bytes.len() as u64, open: Box::new(move || Ok(Box::new(Cursor::new(bytes)) as Stream)) }
    }

    pub(crate) fn verbatim(section: Section) -> Self {
        Self { size: section.size, open: Box::new(move || section.decoded(None)) }
    }

    /// A tar header precedes its content, so this reads a compressed section once to measure it.
    pub(crate) fn uncompressed(section: Section) -> io::Result<Self> {
        let compression = Compression::detect(&section.start(Compression::MAGIC_BYTES)?);
        if compression.is_none() {
            return Ok(Self::verbatim(section));
        }

        let size = io::copy(&mut section.clone().decoded(compression)?, &mut io::sink())?;
        Ok(Self { size, open: Box::new(move || section.decoded(compression)) })
    }

    fn into_entry(self, number: usize) -> io::Result<Stream> {
        let mut header = Header::new_gnu();
        header.set_path(number.to_string())?;
        header.set_entry_type(EntryType::Regular);
        header.set_mode(0o600);
        header.set_size(self.size);
        header.set_cksum();

        let padding = io::repeat(0).take(self.size.wrapping_neg() % BLOCK_BYTES);
        Ok(Box::new(Cursor::new(*header.as_bytes()).chain((self.open)()?).chain(padding)))
    }
}

/// Returns a tar archive of `blobs`, which is produced while it is read.
pub(crate) fn archive(blobs: Vec<Blob>) -> Stream {
    let entries = Entries { current: Box::new(io::empty()), rest: blobs.into_iter().enumerate() };
    Box::new(entries.chain(io::repeat(0).take(2 * BLOCK_BYTES)))
}

struct Entries {
    current: Stream,
    rest: std::iter::Enumerate<std::vec::IntoIter<Blob>>,
}

impl Read for Entries {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let count = self.current.read(buffer)?;
            if count > 0 || buffer.is_empty() {
                return Ok(count);
            }

            let Some((number, blob)) = self.rest.next() else { return Ok(0) };
            self.current = blob.into_entry(number)?;
        }
    }
}
