//! Turns the engine's log stream into lines, and skips those that are already stored.

use shoal_agent::logs::{LINE_BYTES_MAX, LogLine, LogPosition, LogStream};

const FRAME_HEAD_BYTES: usize = 8;
const FRAME_BYTES_MAX: usize = 1 << 20;
/// Length of a timestamp with its trailing space.
const TIME_BYTES: usize = 31;
/// Length at which the engine splits a line. Each piece has the timestamp of the first.
const PIECE_BYTES: usize = 16 << 10;
/// Time by which a line of one stream can be older than a preceding line of the other.
const DISORDER_NANOS: u64 = 5_000_000_000;
const STREAMS: [LogStream; 2] = [LogStream::Stdout, LogStream::Stderr];
const GAP: &str = "lines may be missing here, because the engine rotated its log before they were read";

/// The stream is not a log, or reports an error of the engine.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Malformed;

/// Parses one response to a request with `timestamps=1` and [`Parser::since`].
pub(super) struct Parser {
    /// Whether the container has a TTY, so that the stream has no frames.
    is_raw: bool,
    input: Vec<u8>,
    /// The unfinished line of each stream, with its time.
    partial: [Option<(u64, Vec<u8>)>; 2],
    /// For each stream that has not reached its stored position yet, what is left to skip.
    skipping: [Option<(u64, u32)>; 2],
    /// The time of the last stored line, until the first piece shows whether the engine still has it.
    expected: Option<u64>,
    last_time: u64,
    pub(super) position: LogPosition,
}

impl Parser {
    pub(super) fn new(is_raw: bool, position: LogPosition) -> Self {
        let last_time = position.0[0].0.max(position.0[1].0);
        let (skipping, expected) = (position.0.map(Some), Some(last_time).filter(|at| *at > 0));
        Self { is_raw, input: Vec::new(), partial: [None, None], skipping, expected, last_time, position }
    }

    /// Returns the value of the request's `since` parameter.
    pub(super) fn since(&self) -> u64 {
        self.last_time.saturating_sub(DISORDER_NANOS) / 1_000_000_000
    }

    /// Consumes `bytes`, and appends the new lines that they complete.
    pub(super) fn push(&mut self, bytes: &[u8], lines: &mut Vec<LogLine>) -> Result<(), Malformed> {
        let mut input = std::mem::take(&mut self.input);
        input.extend_from_slice(bytes);
        let mut rest = &input[..];
        while let Some((stream, start, end)) = if self.is_raw { raw_piece(rest) } else { frame(rest)? } {
            self.piece(stream, &rest[start..end], lines);
            rest = &rest[end..];
        }
        self.input = rest.to_vec();
        Ok(())
    }

    /// Appends the unterminated lines of a container that has exited.
    pub(super) fn finish(&mut self, lines: &mut Vec<LogLine>) {
        let input = std::mem::take(&mut self.input);
        if self.is_raw && !input.is_empty() {
            self.piece(0, &input, lines);
        }
        (0..STREAMS.len()).for_each(|stream| self.end_line(stream, lines));
    }

    fn piece(&mut self, stream: usize, piece: &[u8], lines: &mut Vec<LogLine>) {
        let (at, text) = split_time(piece).unwrap_or((self.last_time, piece));
        self.last_time = at;
        if self.expected.take().is_some_and(|expected| at > expected) {
            lines.push(LogLine { at, stream: LogStream::Notice, text: GAP.to_owned() });
        }
        let line = &mut self.partial[stream].get_or_insert_with(|| (at, Vec::new())).1;
        line.extend_from_slice(text);
        if line.ends_with(b"\n") || line.len() + PIECE_BYTES > LINE_BYTES_MAX {
            self.end_line(stream, lines);
        }
    }

    fn end_line(&mut self, stream: usize, lines: &mut Vec<LogLine>) {
        let Some((at, bytes)) = self.partial[stream].take() else { return };
        match &mut self.skipping[stream] {
            Some((stored, _)) if at < *stored => return,
            Some((stored, left)) if at == *stored && *left > 0 => return *left -= 1,
            skipping => *skipping = None,
        }
        let (last, count) = self.position.0[stream];
        self.position.0[stream] = (at, if at == last { count.saturating_add(1) } else { 1 });
        let bytes = bytes.strip_suffix(b"\n").unwrap_or(&bytes);
        let mut text = String::from_utf8_lossy(bytes.strip_suffix(b"\r").unwrap_or(bytes)).into_owned();
        text.truncate(text.floor_char_boundary(LINE_BYTES_MAX));
        lines.push(LogLine { at, stream: STREAMS[stream], text });
    }
}

/// Returns the stream's index and the range of the payload, if `bytes` start with a whole frame.
fn frame(bytes: &[u8]) -> Result<Option<(usize, usize, usize)>, Malformed> {
    let Some(&[stream, _, _, _, a, b, c, d]) = bytes.first_chunk::<FRAME_HEAD_BYTES>() else {
        return Ok(None);
    };
    let length = u32::from_be_bytes([a, b, c, d]) as usize;
    if !matches!(stream, 1 | 2) || length > FRAME_BYTES_MAX {
        return Err(Malformed);
    }
    let end = FRAME_HEAD_BYTES + length;
    Ok((bytes.len() >= end).then(|| (usize::from(stream) - 1, FRAME_HEAD_BYTES, end)))
}

/// Like [`frame`], for the output of a TTY.
fn raw_piece(bytes: &[u8]) -> Option<(usize, usize, usize)> {
    let longest = TIME_BYTES + PIECE_BYTES;
    let newline = bytes.iter().take(longest).position(|byte| *byte == b'\n');
    newline.map(|at| at + 1).or_else(|| (bytes.len() >= longest).then_some(longest)).map(|end| (0, 0, end))
}

fn split_time(piece: &[u8]) -> Option<(u64, &[u8])> {
    let space = piece.iter().take(TIME_BYTES + 6).position(|byte| *byte == b' ')?;
    Some((parse_time(std::str::from_utf8(&piece[..space]).ok()?)?, &piece[space + 1..]))
}

/// Converts an RFC 3339 time to nanoseconds since the Unix epoch.
pub(super) fn parse_time(text: &str) -> Option<u64> {
    u64::try_from(text.parse::<jiff::Timestamp>().ok()?.as_nanosecond()).ok()
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn piece(nanos: u64, text: &str) -> Vec<u8> {
        format!("1970-01-01T00:00:00.{nanos:09}Z {text}").into_bytes()
    }

    fn framed(stream: u8, piece: &[u8]) -> Vec<u8> {
        [&[stream, 0, 0, 0][..], &u32::try_from(piece.len()).unwrap().to_be_bytes(), piece].concat()
    }

    fn texts(mut parser: Parser, bytes: &[u8]) -> Vec<String> {
        let mut lines = Vec::new();
        bytes.chunks(1_000).for_each(|chunk| parser.push(chunk, &mut lines).unwrap());
        parser.finish(&mut lines);
        lines.into_iter().map(|line| line.text).collect()
    }

    #[test]
    fn pieces_of_a_long_line_are_joined_with_and_without_a_tty() {
        let start = "x".repeat(PIECE_BYTES);
        let pieces = [piece(1, &start), piece(1, "y\r\n"), piece(2, "last")];
        let frames: Vec<u8> = pieces.iter().flat_map(|it| framed(1, it)).collect();
        for (is_raw, bytes) in [(true, pieces.concat()), (false, frames)] {
            let expected = [format!("{start}y"), "last".to_owned()];
            assert_eq!(texts(Parser::new(is_raw, LogPosition::default()), &bytes), expected);
        }
    }

    #[test]
    fn rotated_log_is_marked_as_a_gap() {
        let resumed = |first| texts(Parser::new(true, LogPosition([(5, 1), (0, 0)])), &piece(first, "a\n"));
        assert_eq!((resumed(5), resumed(6)), (vec![], vec![GAP.to_owned(), "a".to_owned()]));
    }

    proptest! {
        #[test]
        fn interrupted_stream_yields_each_line_once(
            steps in vec((any::<bool>(), 0..2u64), 1..30), mut cuts in vec(0..1_500usize, 0..4),
        ) {
            let (mut times, mut bytes) = ([1, 1], Vec::new());
            for (number, (is_stderr, step)) in steps.iter().enumerate() {
                times[usize::from(*is_stderr)] += step;
                let line = piece(times[usize::from(*is_stderr)], &format!("{number}\n"));
                bytes.extend(framed(1 + u8::from(*is_stderr), &line));
            }
            let (mut position, mut lines) = (LogPosition::default(), Vec::new());
            cuts.push(usize::MAX);
            for cut in cuts {
                let mut parser = Parser::new(false, position);
                parser.push(&bytes[..cut.min(bytes.len())], &mut lines).unwrap();
                position = parser.position;
            }
            prop_assert!(lines.into_iter().map(|it| it.text).eq((0..steps.len()).map(|it| it.to_string())));
        }

        #[test]
        fn arbitrary_stream_does_not_panic(bytes: Vec<u8>, is_raw: bool) {
            let mut parser = Parser::new(is_raw, LogPosition::default());
            let _ = parser.push(&bytes, &mut Vec::new());
            parser.finish(&mut Vec::new());
        }
    }
}
