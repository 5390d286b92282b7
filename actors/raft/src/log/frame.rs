//! The format of all encrypted files: a header, followed by individually encrypted frames.
//!
//! ```text
//! file   magic 8 | format 2, minimum version 2, zeros 4 | key ID 8 | salt 32 | number 8
//! frame  magic 4 | kind 1, zeros 3 | ciphertext length 4, zeros 4 | counter 8 | index 8
//!        ciphertext and tag (AES-256-GCM with the file's own key and the counter as nonce)
//! ```
//!
//! Sizes are in bytes and numbers are little-endian. The file header has 64 bytes. The 32-byte
//! frame header is authenticated. The minimum version is the oldest Shoal version that can read the
//! file.
//!
//! A frame is written only after the previous one is durable. An unreadable frame that is followed
//! by a valid one is therefore corruption. An unreadable last frame is a torn (partial) write that
//! was never acknowledged.

use std::sync::Arc;

use ring::aead::{Aad, LessSafeKey, NONCE_LEN, Nonce};
use ring::rand::{SecureRandom, SystemRandom};
use shoal_faults::{Bug, is_injected};
use shoal_model::version::ShoalVersion;
use shoal_wire::codec::RECORD_BYTES_MAX;

use crate::error::{KeyError, OpenError};
use crate::log::key::{DataKey, KeyId};

const FILE_MAGIC: &[u8; 8] = b"SHOALRF1";
const FRAME_MAGIC: &[u8; 4] = b"\xF7sF1";
const FORMAT: u16 = 2;
const TAG: usize = 16;
pub(crate) const FILE_HEADER: usize = 64;
pub(crate) const FRAME_HEADER: usize = 32;

/// Returns the first 8 bytes of a file header's random salt as a number.
pub(crate) fn salt_number(header: &[u8]) -> u64 {
    header.get(24..32).and_then(|bytes| bytes.try_into().ok()).map_or(0, u64::from_le_bytes)
}

/// Returns the number in a file header: the segment number, or a snapshot's last log index.
pub(crate) fn file_number(header: &[u8]) -> Option<u64> {
    Some(u64::from_le_bytes(header.get(56..FILE_HEADER)?.try_into().ok()?))
}

/// Returns the oldest Shoal version that can read the file with this header.
///
/// # Errors
/// Returns an error if this version cannot read it.
pub(crate) fn needs(name: &str, header: &[u8]) -> Result<ShoalVersion, OpenError> {
    let word = |at: usize| header.get(at..at + 2).map_or(0, |word| u16::from_le_bytes([word[0], word[1]]));
    let (version, needs) = (word(8), ShoalVersion::from_number(word(10)));
    match version {
        // Format 1 has zeros in place of the minimum version.
        1 | FORMAT if needs < ShoalVersion::EARLIEST => Err(OpenError::Unsupported { file: name.to_owned() }),
        FORMAT if needs <= ShoalVersion::CURRENT => Ok(needs),
        FORMAT => Err(OpenError::TooOld { file: name.to_owned(), needs }),
        _ => Err(OpenError::Version { file: name.to_owned(), version }),
    }
}

/// The type of a frame's content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// The log's state at the start of the segment.
    Head = 1,
    Entries = 2,
    Vote = 3,
    /// Removes entries from an index onwards.
    Truncate = 4,
    /// Removes entries up to a log ID.
    Purge = 5,
    /// The last committed log ID.
    Committed = 6,
    Snapshot = 7,
    /// The data keys, encrypted with the unlock key.
    Keys = 8,
    /// The node's private key and certificate.
    Identity = 9,
    /// A backup of the state, encrypted with the backup key.
    Backup = 10,
    /// A node's checkpoint, encrypted with the backup key.
    Checkpoint = 11,
}

impl Kind {
    fn from_tag(tag: u8) -> Option<Self> {
        [
            Self::Head,
            Self::Entries,
            Self::Vote,
            Self::Truncate,
            Self::Purge,
            Self::Committed,
            Self::Snapshot,
            Self::Keys,
            Self::Identity,
            Self::Backup,
            Self::Checkpoint,
        ]
        .into_iter()
        .find(|kind| *kind as u8 == tag)
    }
}

fn nonce(counter: u64) -> Nonce {
    let mut bytes = [0; NONCE_LEN];
    bytes[4..].copy_from_slice(&counter.to_le_bytes());
    Nonce::assume_unique_for_key(bytes)
}

/// Encrypts the frames of one file.
pub(crate) struct Sealer {
    /// ID of the data key that encrypts the file.
    pub(crate) under: KeyId,
    key: Arc<LessSafeKey>,
    counter: u64,
}

impl Sealer {
    /// Returns the header of a new file and the `Sealer` that encrypts its frames. `needs` is the
    /// oldest Shoal version that can read the file.
    pub(crate) fn new(key: &DataKey, number: u64, needs: ShoalVersion) -> Result<(Vec<u8>, Self), KeyError> {
        let mut salt = [0; 32];
        SystemRandom::new().fill(&mut salt).map_err(|_| KeyError::Random)?;
        let file_key = key.for_file(&salt).ok_or(KeyError::Random)?;
        let mut header = Vec::with_capacity(FILE_HEADER);
        header.extend_from_slice(FILE_MAGIC);
        let under = key.id();
        header.extend_from_slice(&FORMAT.to_le_bytes());
        header.extend_from_slice(&needs.number().to_le_bytes());
        header.extend_from_slice(&[0; 4]);
        header.extend_from_slice(&under);
        header.extend_from_slice(&salt);
        header.extend_from_slice(&number.to_le_bytes());
        Ok((header, Self { under, key: file_key, counter: 0 }))
    }

    pub(crate) fn key(&self) -> Arc<LessSafeKey> {
        Arc::clone(&self.key)
    }

    /// Encrypts `content` into a frame. Each call uses a new nonce counter, even if the frame is
    /// never written.
    pub(crate) fn seal(&mut self, kind: Kind, index: u64, content: &[u8]) -> Result<Vec<u8>, KeyError> {
        self.counter += 1;
        let sealed = u32::try_from(content.len() + TAG).ok().filter(|_| content.len() <= RECORD_BYTES_MAX);
        let sealed = sealed.ok_or(KeyError::TooLarge(content.len()))?;
        let mut frame = Vec::with_capacity(len_of(content.len()));
        frame.extend_from_slice(FRAME_MAGIC);
        frame.extend_from_slice(&[kind as u8, 0, 0, 0]);
        frame.extend_from_slice(&sealed.to_le_bytes());
        frame.extend_from_slice(&[0; 4]);
        frame.extend_from_slice(&self.counter.to_le_bytes());
        frame.extend_from_slice(&index.to_le_bytes());
        frame.extend_from_slice(content);
        let (header, body) = frame.split_at_mut(FRAME_HEADER);
        let tag = self
            .key
            .seal_in_place_separate_tag(nonce(self.counter), Aad::from(&*header), body)
            .map_err(|_| KeyError::Random)?;
        frame.extend_from_slice(tag.as_ref());
        Ok(frame)
    }
}

/// A decrypted frame.
#[derive(Debug)]
pub(crate) struct Frame {
    pub(crate) kind: Kind,
    pub(crate) index: u64,
    pub(crate) offset: u64,
    /// Size in the file, including the header and tag.
    pub(crate) len: usize,
    pub(crate) content: Vec<u8>,
    pub(crate) counter: u64,
}

/// Returns the size of a frame with this many bytes of content.
pub(crate) const fn len_of(content: usize) -> usize {
    FRAME_HEADER + content + TAG
}

/// Returns the kind and size of the frame that `bytes` starts with. They are not authenticated yet.
pub(crate) fn peek(bytes: &[u8]) -> Option<(Kind, usize)> {
    let header = bytes.get(..FRAME_HEADER).filter(|header| header.starts_with(FRAME_MAGIC))?;
    let sealed = u32::from_le_bytes(header[8..12].try_into().ok()?) as usize;
    let content = sealed.checked_sub(TAG).filter(|content| *content <= RECORD_BYTES_MAX)?;
    Some((Kind::from_tag(header[4])?, len_of(content)))
}

/// Decrypts the frame at the start of `bytes`. Returns `None` if there is no valid frame.
pub(crate) fn open(key: &LessSafeKey, bytes: &[u8], offset: u64) -> Option<Frame> {
    let (kind, size) = peek(bytes)?;
    let (header, sealed) = bytes.get(..size)?.split_at(FRAME_HEADER);
    let counter = u64::from_le_bytes(header[16..24].try_into().ok()?);
    let index = u64::from_le_bytes(header[24..32].try_into().ok()?);
    let mut content = sealed.to_vec();
    let len = key.open_in_place(nonce(counter), Aad::from(header), &mut content).ok()?.len();
    content.truncate(len);
    Some(Frame { kind, index, offset, len: size, content, counter })
}

/// Reads a file's frames in order.
pub(crate) struct Scan<'a> {
    /// ID of the data key that encrypts the file.
    pub(crate) under: KeyId,
    name: &'a str,
    bytes: &'a [u8],
    key: Arc<LessSafeKey>,
    offset: usize,
    counter: u64,
    pub(crate) number: u64,
    /// The oldest Shoal version that can read the file.
    pub(crate) needs: ShoalVersion,
}

impl<'a> Scan<'a> {
    /// Validates a file's header and selects its key from `keys`.
    pub(crate) fn new(name: &'a str, bytes: &'a [u8], keys: &[DataKey]) -> Result<Self, OpenError> {
        let corrupt = |offset: usize, reason: &str| OpenError::Corrupt {
            file: name.to_owned(),
            offset: offset as u64,
            reason: reason.to_owned(),
        };
        let header = bytes.get(..FILE_HEADER).ok_or_else(|| corrupt(0, "the header is incomplete"))?;
        if &header[..8] != FILE_MAGIC {
            return Err(corrupt(0, "not a raft file"));
        }
        let needs = needs(name, header)?;
        let found = keys.iter().map(|key| (key, key.id())).find(|(_, id)| header[16..24] == *id);
        let (key, under) = found.ok_or_else(|| OpenError::WrongKey { file: name.to_owned() })?;
        let file_key =
            key.for_file(&header[24..56]).ok_or_else(|| corrupt(24, "failed to derive the file key"))?;
        let number = file_number(header).ok_or_else(|| corrupt(56, "invalid file number"))?;
        Ok(Self { under, name, bytes, key: file_key, offset: FILE_HEADER, counter: 0, number, needs })
    }

    pub(crate) fn key(&self) -> Arc<LessSafeKey> {
        Arc::clone(&self.key)
    }

    /// Returns the offset just past the last frame read.
    pub(crate) fn end(&self) -> u64 {
        self.offset as u64
    }

    fn valid_at(&self, offset: usize) -> Option<Frame> {
        let frame = open(&self.key, self.bytes.get(offset..)?, offset as u64)?;
        (frame.counter > self.counter).then_some(frame)
    }

    /// Returns the next frame, or `None` at the end of the file or at a partly written last frame.
    ///
    /// # Errors
    /// Returns an error if this frame is unreadable but a later one is valid.
    pub(crate) fn next_frame(&mut self) -> Result<Option<Frame>, OpenError> {
        if let Some(frame) = self.valid_at(self.offset) {
            self.offset += frame.len;
            self.counter = frame.counter;
            return Ok(Some(frame));
        }
        if is_injected(Bug::CorruptionTreatedAsTornTail) {
            return Ok(None);
        }
        let rest = self.bytes.get(self.offset + 1..).unwrap_or_default();
        for (at, window) in rest.windows(FRAME_MAGIC.len()).enumerate() {
            let later = self.offset + 1 + at;
            if window == FRAME_MAGIC && self.valid_at(later).is_some() {
                return Err(OpenError::Corrupt {
                    file: self.name.to_owned(),
                    offset: self.offset as u64,
                    reason: format!("a damaged record is followed by a valid one at byte {later}"),
                });
            }
        }
        Ok(None)
    }
}

/// Returns the ID of the data key that encrypts a file, or `None` if the file is not in the
/// encrypted format.
#[must_use]
pub fn encryption_key_id(bytes: &[u8]) -> Option<KeyId> {
    let header = bytes.get(..FILE_HEADER).filter(|header| header.starts_with(FILE_MAGIC))?;
    header[16..24].try_into().ok()
}

/// Encrypts `content` as a single-frame file.
pub(crate) fn seal_file(key: &DataKey, kind: Kind, content: &[u8]) -> Result<Vec<u8>, KeyError> {
    let (mut bytes, mut sealer) = Sealer::new(key, 0, ShoalVersion::EARLIEST)?;
    bytes.extend(sealer.seal(kind, 0, content)?);
    Ok(bytes)
}

/// Decrypts a single-frame file.
pub(crate) fn open_file(
    name: &str,
    bytes: &[u8],
    keys: &[DataKey],
    kind: Kind,
) -> Result<Vec<u8>, OpenError> {
    let frame = Scan::new(name, bytes, keys)?.next_frame()?.filter(|frame| frame.kind == kind);
    let damaged = || OpenError::Corrupt {
        file: name.to_owned(),
        offset: FILE_HEADER as u64,
        reason: "the record is damaged".into(),
    };
    frame.map(|frame| frame.content).ok_or_else(damaged)
}
