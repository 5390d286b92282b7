//! Computes the fingerprint of a file from pieces of any size.

use std::io;

use super::FilesError;
use crate::volume_data::digest::{BLOCK_BYTES, ContentHasher, block_fingerprint};

pub(super) struct Content {
    size: u64,
    hasher: ContentHasher,
    /// The block that is being filled, or nothing.
    block: Vec<u8>,
    block_offset: u64,
}

impl Content {
    pub(super) fn new(size: u64) -> Self {
        Self { size, hasher: ContentHasher::default(), block: Vec::new(), block_offset: 0 }
    }

    /// Takes pieces in the order of their offsets. The bytes between them are zeros.
    pub(super) fn add(&mut self, mut offset: u64, mut data: &[u8]) {
        while !data.is_empty() {
            let within = (offset % BLOCK_BYTES as u64) as usize;
            if offset - within as u64 != self.block_offset {
                self.end_block();
                self.block_offset = offset - within as u64;
            }

            let (piece, rest) = data.split_at(data.len().min(BLOCK_BYTES - within));
            self.block.resize(within, 0);
            self.block.extend_from_slice(piece);
            offset += piece.len() as u64;
            data = rest;
        }
    }

    fn end_block(&mut self) {
        if !self.block.is_empty() {
            self.block.resize((self.size - self.block_offset).min(BLOCK_BYTES as u64) as usize, 0);
            self.hasher.add_block(block_fingerprint(self.block_offset, &self.block));
            self.block.clear();
        }
    }

    pub(super) fn finish(&mut self) -> u128 {
        self.end_block();
        self.hasher.finish()
    }

    /// Fails with [`FilesError::Differs`] unless the file has this fingerprint.
    pub(super) fn require(&mut self, expected: u128) -> io::Result<()> {
        if self.finish() == expected { Ok(()) } else { Err(FilesError::Differs.into()) }
    }
}
