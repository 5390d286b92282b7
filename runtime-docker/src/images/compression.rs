//! Compresses and decompresses archives while they are transferred.

use std::io::{self, Write as _};

use bytes::{Buf as _, Bytes};
use shoal_image_archive::{COMPRESSION_LEVEL, Compression};
use shoal_model::BoxFuture;
use shoal_state::storage::{DataReader, StreamError};
use zstd::stream::raw::{DParameter, Decoder, Operation as _};
use zstd::stream::write::Encoder;

pub(super) const CHUNK_BYTES: usize = 64 << 10;
/// Limits the memory that a sender can make the decoder take to 8 MiB.
const WINDOW_LOG_MAX: u32 = 23;

pub(super) struct Compressed {
    archive: Box<dyn DataReader>,
    /// `None` after the end.
    encoder: Option<Encoder<'static, Vec<u8>>>,
}

impl Compressed {
    pub(super) fn new(archive: Box<dyn DataReader>) -> io::Result<Self> {
        Ok(Self { archive, encoder: Some(Encoder::new(Vec::new(), COMPRESSION_LEVEL)?) })
    }

    async fn next(&mut self) -> io::Result<Option<Vec<u8>>> {
        while let Some(encoder) = &mut self.encoder {
            let Some(bytes) = self.archive.read().await.map_err(io::Error::other)? else { break };
            encoder.write_all(&bytes)?;
            // The thread also serves the node's heartbeats.
            tokio::task::yield_now().await;
            if !encoder.get_ref().is_empty() {
                return Ok(Some(std::mem::take(encoder.get_mut())));
            }
        }
        self.encoder.take().map(Encoder::finish).transpose()
    }
}

impl DataReader for Compressed {
    fn read(&mut self) -> BoxFuture<'_, Result<Option<Vec<u8>>, StreamError>> {
        Box::pin(async { self.next().await.map_err(StreamError::broken) })
    }
}

enum Format {
    Unknown,
    Plain,
    Zstd(Decoder<'static>),
}

/// An untrusted archive that may be compressed.
pub(super) struct Decompressed {
    archive: Box<dyn DataReader>,
    format: Format,
    input: Bytes,
}

impl Decompressed {
    pub(super) fn new(archive: Box<dyn DataReader>) -> Self {
        Self { archive, format: Format::Unknown, input: Bytes::new() }
    }

    pub(super) async fn read(&mut self) -> io::Result<Option<Vec<u8>>> {
        loop {
            let output = self.decode()?;
            if !output.is_empty() {
                return Ok(Some(output));
            }

            let Some(bytes) = self.archive.read().await.map_err(io::Error::other)? else { return Ok(None) };
            self.append(bytes)?;
        }
    }

    fn append(&mut self, bytes: Vec<u8>) -> io::Result<()> {
        self.input =
            if self.input.is_empty() { bytes } else { [&self.input[..], &bytes[..]].concat() }.into();

        if matches!(self.format, Format::Unknown) && self.input.len() >= Compression::MAGIC_BYTES {
            self.format = Format::Plain;
            if Compression::detect(&self.input) == Some(Compression::Zstd) {
                let mut decoder = Decoder::new()?;
                decoder.set_parameter(DParameter::WindowLogMax(WINDOW_LOG_MAX))?;
                self.format = Format::Zstd(decoder);
            }
        }
        Ok(())
    }

    /// Returns nothing if more input is needed.
    fn decode(&mut self) -> io::Result<Vec<u8>> {
        let decoder = match &mut self.format {
            Format::Unknown => return Ok(Vec::new()),
            Format::Plain => return Ok(std::mem::take(&mut self.input).into()),
            Format::Zstd(decoder) => decoder,
        };

        let mut output = vec![0; CHUNK_BYTES];
        loop {
            let status = decoder.run_on_buffers(&self.input, &mut output)?;
            self.input.advance(status.bytes_read);
            if status.bytes_written > 0 || self.input.is_empty() {
                output.truncate(status.bytes_written);
                return Ok(output);
            }
        }
    }
}
