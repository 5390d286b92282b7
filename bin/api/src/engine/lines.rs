//! Splits an engine's response stream into lines of limited length.

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt as _;

/// Maximum length of a line, in bytes.
const LINE_BYTES_MAX: usize = 128 << 10;

pub(crate) struct Lines {
    body: Body,
    buffer: BytesMut,
    /// Number of bytes in `buffer` that are known to contain no newline.
    scanned: usize,
    /// Whether `buffer` starts within a line that is too long.
    is_skipping: bool,
}

impl Lines {
    pub(crate) fn new(body: Body) -> Self {
        Self { body, buffer: BytesMut::new(), scanned: 0, is_skipping: false }
    }

    /// Returns the next line with its newline, or `None` when the stream ends or fails. Each part of
    /// a line that is too long is returned as an empty line.
    pub(crate) async fn next(&mut self) -> Option<Bytes> {
        loop {
            if let Some(at) = self.buffer[self.scanned..].iter().position(|byte| *byte == b'\n') {
                let line = self.buffer.split_to(std::mem::take(&mut self.scanned) + at + 1);
                let is_skipped = std::mem::take(&mut self.is_skipping) || line.len() > LINE_BYTES_MAX;
                return Some(if is_skipped { Bytes::new() } else { line.freeze() });
            }
            self.scanned = self.buffer.len();
            if self.scanned > LINE_BYTES_MAX {
                (self.buffer, self.scanned, self.is_skipping) = (BytesMut::new(), 0, true);
                return Some(Bytes::new());
            }
            if let Ok(data) = self.body.frame().await?.ok()?.into_data() {
                self.buffer.extend_from_slice(&data);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn long_line_is_skipped_without_losing_the_next() {
        let text = format!("a\n{}\nb\nunfinished", "x".repeat(3 * LINE_BYTES_MAX));
        let chunks: Vec<_> = text.as_bytes().chunks(5000).map(Bytes::copy_from_slice).collect();
        let stream = futures_util::stream::iter(chunks.into_iter().map(Ok::<_, std::io::Error>));
        let (mut lines, mut all) = (Lines::new(Body::from_stream(stream)), Vec::new());
        while let Some(line) = lines.next().await {
            all.extend_from_slice(&line);
        }
        assert_eq!(all, b"a\nb\n");
    }
}
