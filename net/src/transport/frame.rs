//! Stream framing: a 32-bit length, a 16-bit kind and the body. Frames of unknown kinds are skipped
//! for forward compatibility.

use bytes::{Buf as _, Bytes, BytesMut};
use serde::de::DeserializeOwned;
use shoal_model::version::ShoalVersion;
use shoal_wire::codec::{self, CodecError, MESSAGE_BYTES_MAX};
use shoal_wire::{Body, Kind};

use crate::transport::{Rx, Tx};

const HEAD_BYTES: usize = 6;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    pub kind: Kind,
    pub body: Vec<u8>,
    /// The version of the stream's format.
    pub version: ShoalVersion,
}

impl Frame {
    /// Decodes the body as a message.
    ///
    /// # Errors
    /// Same as [`codec::decode`].
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, CodecError> {
        codec::decode(&self.body, self.version)
    }
}

/// Error while sending or receiving frames.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    /// The frame exceeds the size limit.
    #[error("frame of {0} bytes exceeds the size limit")]
    TooLong(usize),
    #[error("the stream ended in the middle of a frame")]
    Truncated,
    #[error("{0}")]
    Lost(String),
    /// Nothing was sent.
    #[error(transparent)]
    Encode(#[from] CodecError),
}

/// An incremental frame decoder that does no I/O.
#[derive(Debug)]
pub(crate) struct Decoder {
    /// Maximum body size in bytes.
    most: usize,
    version: ShoalVersion,
    buffer: BytesMut,
    /// Remaining bytes to discard of a frame with an unknown kind.
    skip: usize,
}

impl Default for Decoder {
    fn default() -> Self {
        Self::new(MESSAGE_BYTES_MAX, ShoalVersion::BASE)
    }
}

impl Decoder {
    fn new(most: usize, version: ShoalVersion) -> Self {
        Self { most, version, buffer: BytesMut::new(), skip: 0 }
    }

    pub(crate) fn push(&mut self, bytes: &[u8]) {
        let dropped = self.skip.min(bytes.len());
        self.skip -= dropped;
        self.buffer.extend_from_slice(&bytes[dropped..]);
    }

    /// Returns the next frame, or `None` if it is incomplete.
    pub(crate) fn next(&mut self) -> Result<Option<Frame>, FrameError> {
        loop {
            let Some(head) = self.buffer.first_chunk::<HEAD_BYTES>() else { return Ok(None) };
            let len = u32::from_be_bytes([head[0], head[1], head[2], head[3]]) as usize;
            let tag = u16::from_be_bytes([head[4], head[5]]);
            if len > self.most {
                return Err(FrameError::TooLong(len));
            }
            let Some(kind) = Kind::from_tag(tag) else {
                self.buffer.advance(HEAD_BYTES);
                let there = len.min(self.buffer.len());
                self.buffer.advance(there);
                self.skip = len - there;
                continue;
            };
            if self.buffer.len() < HEAD_BYTES + len {
                return Ok(None);
            }
            self.buffer.advance(HEAD_BYTES);
            let body = self.buffer.split_to(len).to_vec();
            return Ok(Some(Frame { kind, body, version: self.version }));
        }
    }

    fn is_between_frames(&self) -> bool {
        self.buffer.is_empty() && self.skip == 0
    }
}

/// Encodes a frame.
pub(crate) fn encode(kind: Kind, body: &[u8]) -> Result<Vec<u8>, FrameError> {
    if body.len() > MESSAGE_BYTES_MAX {
        return Err(FrameError::TooLong(body.len()));
    }
    let len = u32::try_from(body.len()).map_err(|_| FrameError::TooLong(body.len()))?;
    let mut bytes = Vec::with_capacity(HEAD_BYTES + body.len());
    bytes.extend(len.to_be_bytes());
    bytes.extend((kind as u16).to_be_bytes());
    bytes.extend(body);
    Ok(bytes)
}

/// The sending end of a stream.
#[derive(Debug)]
pub struct FrameSender {
    stream: Box<dyn Tx>,
    version: ShoalVersion,
}

impl FrameSender {
    #[must_use]
    pub fn new(stream: Box<dyn Tx>, version: ShoalVersion) -> Self {
        Self { stream, version }
    }

    /// Returns the version of the stream's format, which is the older one of its two ends.
    #[must_use]
    pub const fn version(&self) -> ShoalVersion {
        self.version
    }

    /// Encodes a message in the stream's format, and sends it like [`Self::send`].
    ///
    /// # Errors
    /// Fails if the message cannot be encoded for the receiver, or the stream is closed.
    pub async fn send_message(&mut self, kind: Kind, message: &dyn Body) -> Result<(), FrameError> {
        self.send(kind, message.to_bytes(self.version)?).await
    }

    /// Sends a frame, waiting if the peer applies backpressure.
    ///
    /// # Errors
    /// Fails if the frame is too long or the stream is closed.
    pub async fn send(&mut self, kind: Kind, body: Vec<u8>) -> Result<(), FrameError> {
        self.stream.write(encode(kind, &body)?.into()).await.map_err(FrameError::Lost)
    }

    /// Returns the underlying stream.
    #[must_use]
    pub fn into_raw(self) -> Box<dyn Tx> {
        self.stream
    }

    /// Closes the sending side of the stream.
    ///
    /// # Errors
    /// Fails if the stream is already closed.
    pub async fn finish(&mut self) -> Result<(), FrameError> {
        self.stream.finish().map_err(FrameError::Lost)
    }
}

/// The receiving end of a stream.
#[derive(Debug)]
pub struct FrameReceiver {
    stream: Box<dyn Rx>,
    decoder: Decoder,
}

impl FrameReceiver {
    #[must_use]
    pub fn new(stream: Box<dyn Rx>, version: ShoalVersion) -> Self {
        Self::bounded(stream, MESSAGE_BYTES_MAX, version)
    }

    /// Creates a receiver that accepts frame bodies of up to `most` bytes.
    pub(crate) fn bounded(stream: Box<dyn Rx>, most: usize, version: ShoalVersion) -> Self {
        Self { stream, decoder: Decoder::new(most, version) }
    }

    /// Raises the frame size limit to at least `most` bytes.
    pub(crate) fn allow(&mut self, most: usize) {
        self.decoder.most = self.decoder.most.max(most);
    }

    /// Sets the maximum size of the following frames, in bytes.
    pub fn set_limit(&mut self, most: usize) {
        self.decoder.most = most;
    }

    /// Creates a receiver for a stream from which `first` has already been read.
    pub(crate) fn with(stream: Box<dyn Rx>, first: &[u8], version: ShoalVersion) -> Self {
        let mut receiver = Self::new(stream, version);
        receiver.decoder.push(first);
        receiver
    }

    /// Returns the bytes that were read but not decoded, and the underlying stream.
    #[must_use]
    pub fn into_raw(self) -> (Bytes, Box<dyn Rx>) {
        (self.decoder.buffer.freeze(), self.stream)
    }

    /// Returns the next frame, or `None` once the peer has finished. This method is cancel safe.
    ///
    /// # Errors
    /// Fails if the stream is lost, or a frame is too long or truncated.
    pub async fn recv(&mut self) -> Result<Option<Frame>, FrameError> {
        loop {
            if let Some(frame) = self.decoder.next()? {
                return Ok(Some(frame));
            }
            match self.stream.read().await.map_err(FrameError::Lost)? {
                Some(bytes) => self.decoder.push(&bytes),
                None if self.decoder.is_between_frames() => return Ok(None),
                None => return Err(FrameError::Truncated),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn frames_round_trip_across_any_chunk_boundaries(
            bodies in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..50), 0..10),
            cuts in prop::collection::vec(1usize..20, 1..50),
            unknown: bool,
        ) {
            let mut bytes = Vec::new();
            for body in &bodies {
                if unknown {
                    bytes.extend(3u32.to_be_bytes());
                    bytes.extend(60_000u16.to_be_bytes());
                    bytes.extend([1, 2, 3]);
                }
                bytes.extend(encode(Kind::Gossip, body).unwrap());
            }
            let (mut decoder, mut out, mut rest) = (Decoder::default(), Vec::new(), &bytes[..]);
            for cut in cuts.iter().cycle() {
                if rest.is_empty() {
                    break;
                }
                let (now, later) = rest.split_at((*cut).min(rest.len()));
                decoder.push(now);
                rest = later;
                while let Some(frame) = decoder.next().unwrap() {
                    out.push(frame.body);
                }
            }
            prop_assert_eq!(out, bodies);
            prop_assert!(decoder.is_between_frames());
        }

        #[test]
        fn arbitrary_bytes_never_panic_decoder(chunks: Vec<Vec<u8>>) {
            let mut decoder = Decoder::default();
            for chunk in chunks {
                decoder.push(&chunk);
                while let Ok(Some(_)) = decoder.next() {}
            }
        }
    }

    #[test]
    fn oversized_frame_is_rejected_from_its_header() {
        let mut decoder = Decoder::default();
        decoder.push(&[0xff, 0xff, 0xff, 0xff, 0, 1]);
        assert!(matches!(decoder.next(), Err(FrameError::TooLong(_))));
        let mut decoder = Decoder::new(2, ShoalVersion::BASE);
        decoder.push(&encode(Kind::Gossip, &[1, 2]).unwrap());
        assert_eq!(decoder.next().unwrap().unwrap().body, [1, 2]);
        decoder.push(&encode(Kind::Gossip, &[1, 2, 3]).unwrap()[..HEAD_BYTES]);
        assert!(matches!(decoder.next(), Err(FrameError::TooLong(3))));
    }

    #[test]
    fn released_header_is_unchanged() {
        assert_eq!(encode(Kind::Gossip, &[7, 8]).unwrap(), [0, 0, 0, 2, 0, 64, 7, 8]);
    }
}
