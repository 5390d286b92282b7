//! Demultiplexes container output to this process's stdout and stderr.

use std::io::Write as _;

use bytes::BytesMut;

use shoal_api_types::frames::{self, Malformed};

const FRAME_BYTES_MAX: usize = 16 << 20;

/// The stream that a frame belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stream {
    Out,
    Err,
    /// Messages from the cluster itself, such as which nodes did not respond.
    System,
}

/// Removes and returns the next complete frame in `buffer`, if there is one.
pub(crate) fn next(buffer: &mut BytesMut) -> Result<Option<(Stream, BytesMut)>, Malformed> {
    let named = |(stream, bytes)| match stream {
        2 => (Stream::Err, bytes),
        3 => (Stream::System, bytes),
        _ => (Stream::Out, bytes),
    };
    Ok(frames::next(buffer, FRAME_BYTES_MAX)?.map(named))
}

/// Writes to stdout or stderr. Fails if the reader has closed the stream.
pub(crate) fn write(stream: Stream, bytes: &[u8]) -> std::io::Result<()> {
    if stream == Stream::Out {
        let mut out = std::io::stdout().lock();
        out.write_all(bytes).and_then(|()| out.flush())
    } else {
        std::io::stderr().lock().write_all(bytes)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn frame_is_returned_once_complete() {
        let mut buffer = BytesMut::from(&b"\x02\0\0\0\0\0\0\x03ab"[..]);
        assert_eq!(next(&mut buffer), Ok(None));
        buffer.extend_from_slice(b"c\x01");
        assert_eq!(next(&mut buffer), Ok(Some((Stream::Err, BytesMut::from("abc")))));
        assert_eq!(next(&mut buffer), Ok(None));
        assert_eq!(next(&mut BytesMut::from("HTTP/1.1 200 OK")), Err(Malformed));
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_do_not_panic(bytes: Vec<u8>) {
            let mut buffer = BytesMut::from(&bytes[..]);
            while let Ok(Some(_)) = next(&mut buffer) {}
        }
    }
}
