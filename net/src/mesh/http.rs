//! Passively parses HTTP/1 traffic to detect when a connection is between two exchanges (an
//! exchange is a request and its response). At that point, the connection can move to another task
//! without either end noticing.
//!
//! Any traffic that is not clearly HTTP/1 is treated as opaque and stays with its task.

use std::collections::VecDeque;

/// Maximum size of a message head. A longer one makes the connection opaque.
const HEAD_BYTES_MAX: usize = 16 << 10;
const HEADERS_MAX: usize = 64;
/// Maximum number of pipelined requests. More make the connection opaque.
const PIPELINE_MAX: usize = 64;

/// The parser state of one direction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum At {
    /// Before or inside a message head.
    Head,
    /// In a fixed-length body, with the number of remaining bytes.
    Body(u64),
    /// In a chunked body.
    Chunks(Chunk),
    /// In a body that ends when the connection closes.
    UntilClose,
}

/// The parser state within a chunked body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Chunk {
    /// In the chunk size line, with the size so far and whether its digits have ended.
    Size(u64, bool),
    /// In the chunk data, with the number of remaining bytes including the final CRLF.
    Data(u64),
    /// In the trailer, with the length of the current line.
    Trailer(u32),
}

/// The request methods that affect whether a response has a body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Method {
    Head,
    Connect,
    Other,
}

/// The body length declared by a message head.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Length {
    None,
    Bytes(u64),
    Chunked,
}

/// Error for traffic that is not HTTP/1 or is not supported by this parser.
#[derive(Debug, PartialEq, Eq)]
struct Opaque;

/// The length and contents of a parsed head, or `None` if it is incomplete.
type Parsed<T> = Result<Option<(usize, T)>, Opaque>;

#[derive(Debug)]
struct Direction {
    at: At,
    head: Vec<u8>,
}

impl Default for Direction {
    fn default() -> Self {
        Self { at: At::Head, head: Vec::new() }
    }
}

impl Direction {
    fn is_between_messages(&self) -> bool {
        self.at == At::Head && self.head.is_empty()
    }

    /// Returns how many upcoming bytes can be skipped without parsing: all but the last byte of the
    /// current body or chunk, or `u64::MAX` if the body ends when the connection closes.
    fn unseen(&self) -> u64 {
        match self.at {
            At::Body(left) | At::Chunks(Chunk::Data(left)) => left.saturating_sub(1),
            At::UntilClose => u64::MAX,
            At::Head | At::Chunks(_) => 0,
        }
    }

    /// Advances past `count` skipped body bytes.
    fn skip(&mut self, count: u64) {
        if let At::Body(left) | At::Chunks(Chunk::Data(left)) = &mut self.at {
            *left = left.saturating_sub(count);
        }
    }

    /// Consumes body bytes from the front of `bytes`. Returns the remainder and whether the body
    /// ended.
    fn body<'a>(&mut self, mut bytes: &'a [u8]) -> Result<(&'a [u8], bool), Opaque> {
        match self.at {
            At::Head => return Ok((bytes, true)),
            At::UntilClose => return Ok((&[], false)),
            At::Body(left) => {
                let here = left.min(bytes.len() as u64);
                let left = left - here;
                self.at = if left == 0 { At::Head } else { At::Body(left) };
                return Ok((&bytes[here as usize..], left == 0));
            }
            At::Chunks(_) => {}
        }
        while let (At::Chunks(chunk), Some(first)) = (self.at, bytes.first().copied()) {
            let mut used = 1;
            let next = match chunk {
                Chunk::Size(size, ended) => match (first, ended) {
                    (b'\n', _) if size == 0 => Chunk::Trailer(0),
                    (b'\n', _) => Chunk::Data(size.checked_add(2).ok_or(Opaque)?),
                    (digit, false) if digit.is_ascii_hexdigit() => {
                        let value = (digit as char).to_digit(16).ok_or(Opaque)?;
                        let size = size.checked_mul(16).and_then(|size| size.checked_add(value.into()));
                        Chunk::Size(size.ok_or(Opaque)?, false)
                    }
                    (b'\r' | b';' | b' ' | b'\t', _) => Chunk::Size(size, true),
                    (_, true) => Chunk::Size(size, true),
                    (_, false) => return Err(Opaque),
                },
                Chunk::Data(left) => {
                    used = left.min(bytes.len() as u64) as usize;
                    match left - used as u64 {
                        0 => Chunk::Size(0, false),
                        left => Chunk::Data(left),
                    }
                }
                Chunk::Trailer(line) => match first {
                    b'\n' if line == 0 => {
                        self.at = At::Head;
                        return Ok((&bytes[1..], true));
                    }
                    b'\n' => Chunk::Trailer(0),
                    b'\r' => Chunk::Trailer(line),
                    _ if line as usize > HEAD_BYTES_MAX => return Err(Opaque),
                    _ => Chunk::Trailer(line + 1),
                },
            };
            self.at = At::Chunks(next);
            bytes = &bytes[used..];
        }
        Ok((bytes, false))
    }

    /// Consumes a head from the front of `bytes`, buffering it while incomplete. Returns the
    /// remainder and, once the head is complete, the result of `parse`.
    fn head<'a, T>(
        &mut self,
        bytes: &'a [u8],
        parse: impl Fn(&[u8]) -> Parsed<T>,
    ) -> Result<(&'a [u8], Option<T>), Opaque> {
        if self.head.is_empty()
            && let Some((used, found)) = parse(bytes)?
        {
            if used > HEAD_BYTES_MAX {
                return Err(Opaque);
            }
            return Ok((&bytes[used..], Some(found)));
        }
        let before = self.head.len();
        self.head.extend_from_slice(&bytes[..bytes.len().min(HEAD_BYTES_MAX + 1 - before)]);
        if let Some((used, found)) = parse(&self.head)? {
            self.head = Vec::new();
            let fits = used <= HEAD_BYTES_MAX;
            return if fits { Ok((&bytes[used - before..], Some(found))) } else { Err(Opaque) };
        }
        if self.head.len() > HEAD_BYTES_MAX { Err(Opaque) } else { Ok((&[], None)) }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    Client,
    Task,
}

/// Tracks the HTTP exchanges in both directions of a connection.
#[derive(Debug, Default)]
pub(super) struct Exchanges {
    requests: Direction,
    responses: Direction,
    /// The methods of requests whose responses are not complete.
    waiting: VecDeque<Method>,
    /// Whether either side declared that the connection closes after this exchange. If so, the task
    /// closing the connection counts as part of the response.
    last: bool,
    opaque: bool,
    counts: ResponseCounts,
}

/// Counts of final (non-1xx) responses.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ResponseCounts {
    pub(super) all: u64,
    /// Responses with a status of 500 or above.
    pub(super) errors: u64,
}

impl Exchanges {
    /// Returns and resets the response counts.
    pub(super) fn take_response_counts(&mut self) -> ResponseCounts {
        std::mem::take(&mut self.counts)
    }

    /// Returns whether the connection is between exchanges and can be reused for another request.
    pub(super) fn is_idle(&self) -> bool {
        !self.last && self.is_answered()
    }

    /// Returns whether every request has a complete response, even if the connection is about to
    /// close. Always `false` for an opaque connection.
    pub(super) fn is_answered(&self) -> bool {
        !self.opaque
            && self.waiting.is_empty()
            && self.requests.is_between_messages()
            && self.responses.is_between_messages()
    }

    /// Returns whether parsing was abandoned because the traffic is not plain HTTP/1.
    pub(super) fn is_opaque(&self) -> bool {
        self.opaque
    }

    /// Processes bytes sent by the client.
    pub(super) fn on_request_bytes(&mut self, bytes: &[u8]) {
        if !self.opaque && self.parse_request_bytes(bytes).is_err() {
            self.give_up();
        }
    }

    /// Processes bytes sent by the task.
    pub(super) fn on_response(&mut self, bytes: &[u8]) {
        if !self.opaque && self.parse_response_bytes(bytes).is_err() {
            self.give_up();
        }
    }

    fn direction(&mut self, side: Side) -> &mut Direction {
        match side {
            Side::Client => &mut self.requests,
            Side::Task => &mut self.responses,
        }
    }

    /// Returns how many upcoming bytes from `side` can be [`skipped`](Self::skipped) instead of
    /// parsed.
    pub(super) fn unseen(&mut self, side: Side) -> u64 {
        if self.opaque { u64::MAX } else { self.direction(side).unseen() }
    }

    /// Records that `count` bytes from `side` were relayed without parsing.
    pub(super) fn skipped(&mut self, side: Side, count: u64) {
        self.direction(side).skip(count);
    }

    fn give_up(&mut self) {
        *self = Self { opaque: true, ..Self::default() };
    }

    fn parse_request_bytes(&mut self, mut bytes: &[u8]) -> Result<(), Opaque> {
        while !bytes.is_empty() {
            if self.requests.at != At::Head {
                bytes = self.requests.body(bytes)?.0;
                continue;
            }
            let (rest, head) = self.requests.head(bytes, request)?;
            bytes = rest;
            let Some((method, length, keeps)) = head else { continue };
            self.last |= !keeps;
            if self.waiting.len() == PIPELINE_MAX {
                return Err(Opaque);
            }
            self.waiting.push_back(method);
            self.requests.at = match length {
                Length::None | Length::Bytes(0) => At::Head,
                Length::Bytes(count) => At::Body(count),
                Length::Chunked => At::Chunks(Chunk::Size(0, false)),
            };
        }
        Ok(())
    }

    fn parse_response_bytes(&mut self, mut bytes: &[u8]) -> Result<(), Opaque> {
        while !bytes.is_empty() {
            if self.responses.at != At::Head {
                let (rest, ended) = self.responses.body(bytes)?;
                bytes = rest;
                if ended {
                    self.waiting.pop_front();
                }
                continue;
            }
            let method = *self.waiting.front().ok_or(Opaque)?;
            let (rest, head) = self.responses.head(bytes, response)?;
            bytes = rest;
            let Some((status, length, keeps)) = head else { continue };
            self.counts.all += u64::from(status >= 200);
            self.counts.errors += u64::from(status >= 500);
            self.last |= !keeps && status >= 200;
            let switches = status == 101 || method == Method::Connect && (200..300).contains(&status);
            if switches {
                return Err(Opaque);
            }
            let bodiless = method == Method::Head || matches!(status, 100..=199 | 204 | 304);
            self.responses.at = match length {
                _ if bodiless => At::Head,
                Length::Bytes(0) => At::Head,
                Length::Bytes(count) => At::Body(count),
                Length::Chunked => At::Chunks(Chunk::Size(0, false)),
                Length::None => At::UntilClose,
            };
            if self.responses.at == At::Head && status >= 200 {
                self.waiting.pop_front();
            }
        }
        Ok(())
    }
}

fn length(headers: &[httparse::Header<'_>]) -> Result<Length, Opaque> {
    let mut found = Length::None;
    for header in headers {
        if header.name.eq_ignore_ascii_case("transfer-encoding") {
            let value = std::str::from_utf8(header.value).map_err(|_| Opaque)?;
            if !value.trim().eq_ignore_ascii_case("chunked") {
                return Err(Opaque);
            }
            found = Length::Chunked;
        } else if header.name.eq_ignore_ascii_case("content-length") && found != Length::Chunked {
            let value = std::str::from_utf8(header.value).map_err(|_| Opaque)?.trim();
            let count = value.parse().map_err(|_| Opaque)?;
            // Conflicting lengths indicate request smuggling.
            if found != Length::None && found != Length::Bytes(count) {
                return Err(Opaque);
            }
            found = Length::Bytes(count);
        }
    }
    Ok(found)
}

/// Returns whether the connection stays open after a message with this version and these headers.
fn keeps(version: Option<u8>, headers: &[httparse::Header<'_>]) -> bool {
    let values = headers.iter().filter(|header| header.name.eq_ignore_ascii_case("connection"));
    let tokens: Vec<&str> = values
        .filter_map(|header| std::str::from_utf8(header.value).ok())
        .flat_map(|value| value.split(','))
        .collect();
    let has = |option: &str| tokens.iter().any(|token| token.trim().eq_ignore_ascii_case(option));
    !has("close") && (version != Some(0) || has("keep-alive"))
}

fn request(bytes: &[u8]) -> Parsed<(Method, Length, bool)> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut request = httparse::Request::new(&mut headers);
    match request.parse(bytes).map_err(|_| Opaque)? {
        httparse::Status::Partial => Ok(None),
        httparse::Status::Complete(used) => {
            let method = match request.method {
                Some("HEAD") => Method::Head,
                Some("CONNECT") => Method::Connect,
                _ => Method::Other,
            };
            let keeps = keeps(request.version, request.headers);
            Ok(Some((used, (method, length(request.headers)?, keeps))))
        }
    }
}

fn response(bytes: &[u8]) -> Parsed<(u16, Length, bool)> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut response = httparse::Response::new(&mut headers);
    match response.parse(bytes).map_err(|_| Opaque)? {
        httparse::Status::Partial => Ok(None),
        httparse::Status::Complete(used) => {
            let keeps = keeps(response.version, response.headers);
            Ok(Some((used, (response.code.ok_or(Opaque)?, length(response.headers)?, keeps))))
        }
    }
}

/// Checks that parsing in chunks of `cut` bytes gives the same idle state as parsing in one piece.
#[cfg(any(test, fuzzing))]
pub(crate) fn fuzz(on_request_bytes: &[u8], on_response: &[u8], cut: usize) {
    let (mut whole, mut pieces) = (Exchanges::default(), Exchanges::default());
    whole.on_request_bytes(on_request_bytes);
    whole.on_response(on_response);
    on_request_bytes.chunks(cut.max(1)).for_each(|piece| pieces.on_request_bytes(piece));
    on_response.chunks(cut.max(1)).for_each(|piece| pieces.on_response(piece));
    assert_eq!(whole.is_idle(), pieces.is_idle(), "the result should not depend on how the input is split");
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Feeds `text` in chunks of `piece` bytes. Returns whether the connection was idle after each.
    fn idle_after(exchanges: &mut Exchanges, is_request: bool, text: &str, piece: usize) -> Vec<bool> {
        let feed = |bytes: &[u8]| {
            if is_request {
                exchanges.on_request_bytes(bytes)
            } else {
                exchanges.on_response(bytes)
            }
            exchanges.is_idle()
        };
        text.as_bytes().chunks(piece).map(feed).collect()
    }

    const GET: &str = "GET / HTTP/1.1\r\nHost: a\r\n\r\n";

    #[test]
    fn connection_is_idle_only_between_exchanges() {
        let plain = "HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhello";
        let chunked = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5;a=b\r\nhello\r\n1F\r\n0123456789012345678901234567890\r\n0\r\nX: y\r\n\r\n";
        let post = "POST /x HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nab\r\n0\r\n\r\n";
        let interim = "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 201 Created\r\nContent-Length: 0\r\n\r\n";
        let head = "HEAD / HTTP/1.1\r\n\r\n";
        for (request, response) in [
            (GET, plain),
            (GET, chunked),
            (post, plain),
            (post, interim),
            (head, "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n"),
            (GET, "HTTP/1.1 304 Not Modified\r\n\r\n"),
        ] {
            for piece in [1, 2, 3, 7, 1000] {
                let mut exchanges = Exchanges::default();
                assert!(exchanges.is_idle());
                for _ in 0..3 {
                    assert!(
                        idle_after(&mut exchanges, true, request, piece).iter().all(|idle| !idle),
                        "{request}"
                    );
                    let idle = idle_after(&mut exchanges, false, response, piece);
                    let (last, before) = idle.split_last().unwrap();
                    assert!(
                        *last && before.iter().all(|idle| !idle),
                        "expected idle only after the last {piece}-byte piece of {response:?}: {idle:?}"
                    );
                }
            }
        }
    }

    #[test]
    fn all_but_the_last_body_byte_can_be_skipped() {
        let mut exchanges = Exchanges::default();
        assert_eq!(exchanges.unseen(Side::Client), 0);
        exchanges.on_request_bytes(b"POST / HTTP/1.1\r\nContent-Length: 1000000\r\n\r\nab");
        assert_eq!(exchanges.unseen(Side::Client), 999_997);
        exchanges.skipped(Side::Client, 999_990);
        exchanges.on_request_bytes(b"1234567");
        assert_eq!(exchanges.unseen(Side::Client), 0);
        exchanges.on_request_bytes(b"8");
        exchanges.on_response(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nff");
        assert_eq!(exchanges.unseen(Side::Task), 0);
        exchanges.on_response(b"\r\n");
        assert_eq!(exchanges.unseen(Side::Task), 256);
        exchanges.skipped(Side::Task, 255);
        exchanges.on_response(b"\r\n0\r\n\r\n");
        assert!(exchanges.is_idle());
        exchanges.on_request_bytes(GET.as_bytes());
        exchanges.on_response(b"HTTP/1.1 200 OK\r\n\r\nuntil it closes");
        exchanges.skipped(Side::Task, 1 << 40);
        assert_eq!(exchanges.unseen(Side::Task), u64::MAX);
        assert!(!exchanges.is_idle());
        exchanges.on_request_bytes(b"no HTTP");
        exchanges.on_request_bytes(b" at all\r\n");
        assert_eq!((exchanges.unseen(Side::Client), exchanges.unseen(Side::Task)), (u64::MAX, u64::MAX));
    }

    #[test]
    fn pipelined_connection_is_idle_after_last_response() {
        let mut exchanges = Exchanges::default();
        exchanges.on_request_bytes(format!("{GET}{GET}").as_bytes());
        exchanges.on_response(b"HTTP/1.1 204 No Content\r\n\r\n");
        assert!(!exchanges.is_idle());
        exchanges.on_response(b"HTTP/1.1 204 No Content\r\n\r\n");
        assert!(exchanges.is_idle());
    }

    #[test]
    fn non_http_or_upgraded_connection_is_never_idle() {
        let never = |on_request_bytes: &[u8], on_response: &[u8]| {
            let mut exchanges = Exchanges::default();
            exchanges.on_request_bytes(on_request_bytes);
            exchanges.on_response(on_response);
            assert!(!exchanges.is_idle(), "{on_request_bytes:?} {on_response:?}");
        };
        never(b"\x16\x03\x01\x02\x00\x01", b"");
        never(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", b"");
        never(b"", b"220 mail.example ESMTP\r\n");
        never(GET.as_bytes(), b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\n\r\n");
        never(b"CONNECT a:1 HTTP/1.1\r\n\r\n", b"HTTP/1.1 200 OK\r\n\r\n");
        never(GET.as_bytes(), b"HTTP/1.0 200 OK\r\n\r\nuntil it closes");
        never(
            b"POST / HTTP/1.1\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\nab",
            b"HTTP/1.1 204 No\r\n\r\n",
        );
        never(format!("GET /{} HTTP/1.1\r\n", "x".repeat(HEAD_BYTES_MAX)).as_bytes(), b"");
    }

    #[test]
    fn connection_without_keep_alive_is_not_idle() {
        let response = |version: &str, header: &str| {
            format!("HTTP/1.{version} 200 OK\r\n{header}Content-Length: 5\r\n\r\nhello")
        };
        let request = |version: &str, header: &str| format!("GET / HTTP/1.{version}\r\n{header}\r\n");
        for (on_request_bytes, on_response, idle) in [
            (request("1", ""), response("1", ""), true),
            (request("1", "Connection: close\r\n"), response("1", ""), false),
            (request("1", ""), response("1", "Connection: x, Close\r\n"), false),
            (request("0", ""), response("1", ""), false),
            (request("0", "Connection: Keep-Alive\r\n"), response("1", "Connection: keep-alive\r\n"), true),
            (request("0", "Connection: keep-alive\r\n"), response("0", ""), false),
        ] {
            let mut exchanges = Exchanges::default();
            exchanges.on_request_bytes(on_request_bytes.as_bytes());
            exchanges.on_response(on_response.as_bytes());
            assert_eq!(exchanges.is_idle(), idle, "{on_request_bytes:?} {on_response:?}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic_or_exceed_head_limit(turns: Vec<(bool, Vec<u8>)>, prefix in 0usize..3) {
            let mut exchanges = Exchanges::default();
            if prefix > 0 { exchanges.on_request_bytes(b"POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n"); }
            if prefix > 1 { exchanges.on_response(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"); }
            for (is_request, bytes) in turns {
                if is_request { exchanges.on_request_bytes(&bytes) } else { exchanges.on_response(&bytes) }
            }
            prop_assert!(exchanges.requests.head.len() <= HEAD_BYTES_MAX + 1);
        }
    }

    #[test]
    fn pipelined_responses_in_one_read_are_all_counted() {
        let mut exchanges = Exchanges::default();
        exchanges.on_request_bytes(&b"GET / HTTP/1.1\r\n\r\n".repeat(3));
        let responses =
            [100, 200, 503, 404].map(|status| format!("HTTP/1.1 {status} X\r\nContent-Length: 0\r\n\r\n"));
        exchanges.on_response(responses.concat().as_bytes());
        assert_eq!(exchanges.take_response_counts(), ResponseCounts { all: 3, errors: 1 });
        assert_eq!(exchanges.take_response_counts(), ResponseCounts::default());
    }
}
