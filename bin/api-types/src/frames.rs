//! Docker's multiplexed stream format for container output. Each frame has a stream number and a
//! length.

use bytes::{Buf as _, BytesMut};

pub const HEAD_BYTES: usize = 8;
/// Highest stream number. 1 is stdout, 2 is stderr, and 3 carries messages from the cluster.
const STREAM_MAX: u8 = 3;

/// The data is not a valid frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the node sent a malformed container output frame")]
pub struct Malformed;

/// Returns the stream number and payload length of the next frame, or `None` if its header is
/// incomplete.
pub fn peek(buffer: &[u8], bytes_max: usize) -> Result<Option<(u8, usize)>, Malformed> {
    let Some(head) = buffer.first_chunk::<HEAD_BYTES>() else { return Ok(None) };
    let (stream, length) = (head[0], u32::from_be_bytes([head[4], head[5], head[6], head[7]]) as usize);
    if length > bytes_max || stream > STREAM_MAX {
        return Err(Malformed);
    }
    Ok(Some((stream, length)))
}

/// Removes the next complete frame from `buffer` and returns its stream and payload.
pub fn next(buffer: &mut BytesMut, bytes_max: usize) -> Result<Option<(u8, BytesMut)>, Malformed> {
    let Some((stream, length)) = peek(buffer, bytes_max)? else { return Ok(None) };
    if buffer.len() < HEAD_BYTES + length {
        return Ok(None);
    }
    buffer.advance(HEAD_BYTES);
    Ok(Some((stream, buffer.split_to(length))))
}

/// Appends a frame whose payload is the concatenation of `parts`.
pub fn put(stream: u8, parts: &[&[u8]], out: &mut BytesMut) {
    let length: usize = parts.iter().map(|part| part.len()).sum();
    out.extend_from_slice(&[stream, 0, 0, 0]);
    out.extend_from_slice(&u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes());
    parts.iter().for_each(|part| out.extend_from_slice(part));
}
