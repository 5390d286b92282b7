//! Rewrites the query strings that Docker accepts and hyper rejects, before hyper parses them.
//!
//! - Scripts send JSON filters without escaping them, so the characters that a URI cannot contain
//!   are escaped.
//! - dockerode repeats the whole body of a `POST` in its query, which can exceed the 64 KiB that a
//!   URI holds. Body fields start with a capital letter and no parameter does, so they are dropped.
//!
//! The stream is followed only to find the start of each request. hyper still validates all of it.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Maximum size of the dropped parameters of a request: the largest body, with every byte escaped.
const DROPPED_BYTES_MAX: usize = 5 << 20;
/// Number of bytes that are kept of a line, which suffices for the lines that affect the framing.
const LINE_BYTES_MAX: usize = 128;

/// A stream of HTTP/1 requests whose queries are rewritten. Writes pass through.
pub(crate) struct LenientQueries<S> {
    stream: S,
    scanner: Scanner,
    /// Rewritten bytes that have not been read yet.
    pending: Bytes,
}

impl<S> LenientQueries<S> {
    pub(crate) fn new(stream: S) -> Self {
        Self { stream, scanner: Scanner::default(), pending: Bytes::new() }
    }
}

/// The part of a request to which the next byte belongs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Part {
    /// The method and the path.
    #[default]
    Start,
    ParameterStart,
    Parameter,
    DroppedParameter,
    Version,
    Header,
    /// Holds the number of remaining bytes, which is never 0.
    Body(u64),
    ChunkSize,
    /// Like `Body`, including the line break after the chunk.
    Chunk(u64),
    Trailer,
    /// The rest of the connection, after an upgrade or after anything unexpected.
    Opaque,
}

#[derive(Default)]
struct Scanner {
    part: Part,
    /// The part that follows the headers, as far as they have been read.
    after_headers: Part,
    /// The start of the current line, without its query.
    line: Vec<u8>,
    dropped_bytes: usize,
}

impl Scanner {
    /// Skips up to `available` bytes that need no inspection, and returns their number.
    fn skip(&mut self, available: usize) -> usize {
        let (left, rest, next): (u64, fn(u64) -> Part, Part) = match self.part {
            Part::Body(left) => (left, Part::Body, Part::Start),
            Part::Chunk(left) => (left, Part::Chunk, Part::ChunkSize),
            Part::Opaque => return available,
            _ => return 0,
        };
        let count = left.min(available as u64);
        self.part = if count == left { next } else { rest(left - count) };
        count as usize
    }

    fn rewrite(&mut self, mut input: &[u8]) -> io::Result<Vec<u8>> {
        let mut output = Vec::with_capacity(input.len());
        while let Some(&byte) = input.first() {
            let skipped = self.skip(input.len());
            if skipped > 0 {
                output.extend_from_slice(&input[..skipped]);
            } else {
                self.scan(byte, &mut output);
            }
            input = &input[skipped.max(1)..];
        }
        if self.dropped_bytes > DROPPED_BYTES_MAX {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the query string is too long"));
        }
        Ok(output)
    }

    fn scan(&mut self, byte: u8, output: &mut Vec<u8>) {
        let is_query = matches!(self.part, Part::ParameterStart | Part::Parameter | Part::DroppedParameter);
        if is_query && byte > b' ' {
            return self.scan_query(byte, output);
        }
        output.push(byte);
        match byte {
            b'\n' => {
                self.part = self.after_line().unwrap_or(Part::Opaque);
                self.line.clear();
            }
            b'?' if self.part == Part::Start => self.part = Part::ParameterStart,
            _ if is_query => self.part = Part::Version,
            _ if self.line.len() < LINE_BYTES_MAX => self.line.push(byte),
            _ => {}
        }
    }

    fn scan_query(&mut self, byte: u8, output: &mut Vec<u8>) {
        let is_dropped = self.part == Part::DroppedParameter
            || self.part == Part::ParameterStart
                && byte.is_ascii_uppercase()
                && self.line.starts_with(b"POST ");
        if is_dropped {
            self.dropped_bytes += 1;
        } else if matches!(byte, b'"' | b'#' | b'<' | b'>' | 0x80..) {
            output.extend_from_slice(format!("%{byte:02X}").as_bytes());
        } else {
            output.push(byte);
        }
        self.part = match byte {
            b'&' => Part::ParameterStart,
            _ if is_dropped => Part::DroppedParameter,
            _ => Part::Parameter,
        };
    }

    /// Returns the part that follows the current line, or `None` if the line is not understood.
    fn after_line(&mut self) -> Option<Part> {
        let line = String::from_utf8_lossy(&self.line).to_ascii_lowercase();
        let (line, is_complete) = (line.trim(), self.line.len() < LINE_BYTES_MAX);
        Some(match self.part {
            Part::Start | Part::Trailer if line.is_empty() => Part::Start,
            Part::Header if line.is_empty() => {
                self.dropped_bytes = 0;
                std::mem::take(&mut self.after_headers)
            }
            Part::Start | Part::Version => Part::Header,
            Part::Header => {
                let (name, value) = line.split_once(':')?;
                self.after_headers = match (name, value.trim(), self.after_headers) {
                    ("content-length", "0", Part::Start) if is_complete => Part::Start,
                    ("content-length", length, Part::Start) if is_complete => {
                        Part::Body(length.parse().ok().filter(|length| *length > 0)?)
                    }
                    ("transfer-encoding", "chunked", Part::Start) => Part::ChunkSize,
                    ("content-length" | "transfer-encoding" | "upgrade", ..) => return None,
                    (.., unchanged) => unchanged,
                };
                Part::Header
            }
            Part::ChunkSize if is_complete => {
                match u64::from_str_radix(line.split(';').next()?.trim(), 16).ok()? {
                    0 => Part::Trailer,
                    size => Part::Chunk(size.checked_add(2)?),
                }
            }
            Part::Trailer => Part::Trailer,
            _ => return None,
        })
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for LenientQueries<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (this, start) = (self.get_mut(), buffer.filled().len());
        while this.pending.is_empty() {
            ready!(Pin::new(&mut this.stream).poll_read(cx, buffer))?;
            // Bodies stay in the caller's buffer.
            let kept = start + this.scanner.skip(buffer.filled().len() - start);
            let is_end = buffer.filled().len() == start;
            this.pending = this.scanner.rewrite(&buffer.filled()[kept..])?.into();
            buffer.set_filled(kept);
            if is_end || kept > start {
                break;
            }
        }
        let count = this.pending.len().min(buffer.remaining());
        buffer.put_slice(&this.pending[..count]);
        this.pending.advance(count);
        if this.pending.is_empty() {
            // An idle connection must not keep the allocation.
            this.pending = Bytes::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for LenientQueries<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    const RAW: &str = "GET /a?f={\"é\":[\"<#>\"]}&X=1 HTTP/1.1\r\nHost: a?\"\r\n\r\n";
    const ESCAPED: &str = "GET /a?f={%22%C3%A9%22:[%22%3C%23%3E%22]}&X=1 HTTP/1.1\r\nHost: a?\"\r\n\r\n";

    /// Checks the output for several ways of splitting the input.
    async fn assert_rewrites(input: &str, expected: &str) {
        for size in [1, 2, 7, 4096] {
            let (mut client, server) = tokio::io::duplex(size);
            let (mut server, mut output) = (LenientQueries::new(server), String::new());
            let send = async move { client.write_all(input.as_bytes()).await.unwrap() };
            tokio::join!(send, server.read_to_string(&mut output)).1.unwrap();
            assert_eq!(output, expected, "in pieces of {size} bytes");
        }
    }

    #[tokio::test]
    async fn each_query_is_escaped_and_bodies_are_unchanged() {
        let size = RAW.len();
        let chunks = format!("{size:X};a=b\r\n{RAW}\r\n{size:x}\r\n{RAW}\r\n0\r\nA: b\r\n\r\n");
        for request in [
            "\r\nPOST /a HTTP/1.1\r\nContent-Length: 0\r\n\r\n".to_owned(),
            format!("POST /a HTTP/1.1\r\ncontent-length:{size}\r\nA: b\r\n\r\n{RAW}"),
            format!("PUT /a HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n{chunks}"),
        ] {
            assert_rewrites(&[RAW, &request, RAW].concat(), &[ESCAPED, &request, ESCAPED].concat()).await;
        }
    }

    #[tokio::test]
    async fn stream_is_unchanged_after_an_upgrade_or_ambiguous_framing() {
        for headers in
            ["Upgrade: tcp", "Content-Length: x", "Content-Length: 1\r\nTransfer-Encoding: chunked"]
        {
            let stream = format!("POST /a HTTP/1.1\r\n{headers}\r\n\r\n{RAW}{RAW}");
            assert_rewrites(&stream, &stream).await;
        }
    }

    #[tokio::test]
    async fn body_fields_are_dropped_from_the_query_up_to_a_limit() {
        let request = |query: &str| format!("POST /a?{query} HTTP/1.1\r\n\r\n");
        assert_rewrites(&request("Env=a&Env=b&version=A&Name=c"), &request("version=A&")).await;
        let endless = format!("POST /a?Env={}", "a".repeat(DROPPED_BYTES_MAX));
        assert!(Scanner::default().rewrite(endless.as_bytes()).is_err());
    }
}
