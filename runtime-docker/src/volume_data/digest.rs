//! The digest of a volume's entries and file contents.
//!
//! It is built from the fingerprints of blocks, so the source updates it without reading unchanged
//! data. It omits what differs between faithful copies: access times, sockets, which archives lack,
//! and whether zeros are stored or are holes.

use super::entry::Entry;
use super::index::{Fingerprint, segment_fingerprint};
use super::record::put_entry;
pub(super) use super::record::{BLOCK_BYTES, Digest};

/// The fingerprint of every block that has only zeros.
pub(super) const ZEROS: u128 = 0;

/// Returns the fingerprint of the block at `offset`. Only the last block of a file is shorter than
/// [`BLOCK_BYTES`].
pub(super) fn block_fingerprint(offset: u64, data: &[u8]) -> u128 {
    static EMPTY: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
    if EMPTY.starts_with(data) { ZEROS } else { segment_fingerprint(offset, data) }
}

/// Computes the fingerprint of one file's content.
#[derive(Default)]
pub(super) struct ContentHasher(Fingerprint);

impl ContentHasher {
    /// Takes the fingerprints of the blocks in order. Holes can be skipped.
    pub(super) fn add_block(&mut self, fingerprint: u128) {
        if fingerprint != ZEROS {
            self.0.add_number(fingerprint);
        }
    }

    pub(super) fn finish(&self) -> u128 {
        self.0.finish()
    }
}

/// Computes a [`Digest`]. Entries and contents each come in the order of a walk, but the contents
/// can lag behind.
#[derive(Default)]
pub(super) struct VolumeHasher {
    entries: blake3::Hasher,
    contents: blake3::Hasher,
}

impl VolumeHasher {
    /// Takes every entry except sockets and their hard links.
    pub(super) fn add_entry(&mut self, entry: &Entry) {
        let mut bytes = Vec::new();
        put_entry(&mut bytes, entry);
        self.entries.update(&bytes);
    }

    /// Takes the result of a [`ContentHasher`] for every regular file, even an empty one.
    pub(super) fn add_content(&mut self, fingerprint: u128) {
        self.contents.update(&fingerprint.to_le_bytes());
    }

    pub(super) fn finish(&self) -> Digest {
        let parts = [&self.entries, &self.contents].map(|part| *part.finalize().as_bytes());
        blake3::derive_key("shoal volume digest 1", parts.as_flattened())
    }
}
