//! Parses and rewrites Docker log streams, without doing I/O.
//!
//! Engines send one multiplexed frame per line, or raw bytes if the container has a TTY.

use std::collections::BTreeMap;

use bytes::{Buf as _, BytesMut};

use shoal_api_types::frames::{self, Malformed};

const STDOUT: u8 = 1;
const STDERR: u8 = 2;
/// Stream type for errors from the daemon itself. Clients print the message and exit.
const SYSTEM_ERROR: u8 = 3;
/// Maximum accepted frame size. Engines normally split lines at 16 KiB.
const FRAME_BYTES_MAX: usize = 1 << 20;
/// Maximum payload size that is forwarded at once. Longer frames are split, so that they are never
/// buffered whole.
const PIECE_BYTES_MAX: usize = 32 << 10;
/// TTY lines longer than this are forwarded in parts.
const LINE_BYTES_MAX: usize = 16 << 10;

/// The format of the engine's log stream and the format that the client expects.
#[derive(Debug, Clone, Default)]
pub(crate) struct LogFormat {
    /// Whether the container has a TTY, so that its output is not framed.
    pub(crate) from_terminal: bool,
    /// Whether the client expects unframed output.
    pub(crate) to_terminal: bool,
    /// Whether each line starts with a timestamp.
    pub(crate) has_time: bool,
    /// Whether the log driver's details follow the timestamp.
    pub(crate) has_details: bool,
    /// Task details to insert into each line, or `None` if the client did not request details.
    pub(crate) details: Option<BTreeMap<String, String>>,
}

/// Converts one container's log stream to the client's format. Emits only complete frames, so that
/// the output of several containers can be interleaved.
#[derive(Debug)]
pub(crate) struct LogLines {
    format: LogFormat,
    rest: BytesMut,
    /// The formatted task details, used when the log driver adds none.
    prefix: String,
    frame: Option<OpenFrame>,
}

/// A frame whose header has been consumed.
#[derive(Debug)]
struct OpenFrame {
    stream: u8,
    bytes_left: usize,
    /// The timestamp and details prefix of the frame's first piece. It is repeated in each further
    /// piece, because clients expect it on every frame.
    repeated: Option<Vec<u8>>,
}

impl LogLines {
    pub(crate) fn new(format: LogFormat) -> Self {
        let prefix = format.details.as_ref().map(written).unwrap_or_default();
        Self { format, rest: BytesMut::new(), prefix, frame: None }
    }

    /// Consumes `bytes` and appends any complete lines or frames to `out`.
    pub(crate) fn push(&mut self, bytes: &[u8], out: &mut BytesMut) -> Result<(), Malformed> {
        self.rest.extend_from_slice(bytes);
        if self.format.from_terminal {
            let ends_line = bytes.contains(&b'\n');
            while ends_line && let Some(end) = self.rest.iter().position(|byte| *byte == b'\n') {
                let line = self.rest.split_to(end + 1);
                self.line(STDOUT, &line, out);
            }
            if self.rest.len() > LINE_BYTES_MAX {
                self.end(out);
            }
            return Ok(());
        }
        while let Some(mut frame) = self.open_frame()? {
            let length = frame.bytes_left.min(PIECE_BYTES_MAX);
            if self.rest.len() < length {
                self.frame = Some(frame);
                break;
            }
            let piece = self.rest.split_to(length);
            match &frame.repeated {
                Some(repeated) => self.line(frame.stream, &[repeated, &piece[..]].concat(), out),
                None => self.line(frame.stream, &piece, out),
            }
            frame.bytes_left -= length;
            if frame.bytes_left > 0 {
                let words = usize::from(self.format.has_time) + usize::from(self.format.has_details);
                let end = (0..words).fold(0, |end, _| end + word(&piece[end..]));
                frame.repeated.get_or_insert_with(|| piece[..end].to_vec());
                self.frame = Some(frame);
            }
        }
        Ok(())
    }

    fn open_frame(&mut self) -> Result<Option<OpenFrame>, Malformed> {
        if self.frame.is_some() {
            return Ok(self.frame.take());
        }
        let Some((stream, bytes_left)) = frames::peek(&self.rest, FRAME_BYTES_MAX)? else { return Ok(None) };
        self.rest.advance(frames::HEAD_BYTES);
        // Forward system errors as stderr. Clients stop at a system error, which would let one node
        // hide the logs of the others.
        Ok(Some(OpenFrame { stream: stream.min(STDERR), bytes_left, repeated: None }))
    }

    /// Flushes a final TTY line that has no trailing newline.
    pub(crate) fn end(&mut self, out: &mut BytesMut) {
        if self.format.from_terminal && !self.rest.is_empty() {
            let line = self.rest.split();
            self.line(STDOUT, &line, out);
        }
    }

    /// Appends one line, which has no frame header, to `out`.
    pub(crate) fn line(&self, stream: u8, line: &[u8], out: &mut BytesMut) {
        let Some(own) = &self.format.details else {
            return emit(self.format.to_terminal, stream, &[line], out);
        };
        let behind_time = if self.format.has_time { word(line) } else { 0 };
        let (time, line) = line.split_at(behind_time);
        if !self.format.has_details {
            return emit(self.format.to_terminal, stream, &[time, self.prefix.as_bytes(), line], out);
        }
        let (theirs, line) = line.split_at(word(line));
        let mut all = own.clone();
        for pair in String::from_utf8_lossy(theirs).trim_end().split(',') {
            if let Some((key, value)) = pair.split_once('=') {
                all.entry(key.to_owned()).or_insert_with(|| value.to_owned());
            }
        }
        emit(self.format.to_terminal, stream, &[time, written(&all).as_bytes(), line], out);
    }
}

/// Returns the length of the first word including its trailing space, or 0 if there is no space.
fn word(line: &[u8]) -> usize {
    line.iter().position(|byte| *byte == b' ').map_or(0, |at| at + 1)
}

/// Formats details as `key=value,…` followed by a space. Keys and values must already be escaped.
fn written(details: &BTreeMap<String, String>) -> String {
    let pairs: Vec<String> = details.iter().map(|(key, value)| format!("{key}={value}")).collect();
    pairs.join(",") + " "
}

fn emit(plain: bool, stream: u8, parts: &[&[u8]], out: &mut BytesMut) {
    if plain {
        parts.iter().for_each(|part| out.extend_from_slice(part));
    } else {
        frames::put(stream, parts, out);
    }
}

/// Encodes `text` as a system error. It must come last, because clients stop reading there.
pub(crate) fn notice(plain: bool, text: &str) -> BytesMut {
    let mut out = BytesMut::new();
    emit(plain, SYSTEM_ERROR, &[text.as_bytes(), b"\n"], &mut out);
    out
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn frame(stream: u8, text: &str) -> Vec<u8> {
        let mut out = BytesMut::new();
        emit(false, stream, &[text.as_bytes()], &mut out);
        out.to_vec()
    }

    fn details() -> Option<BTreeMap<String, String>> {
        Some([("node".to_owned(), "n1".to_owned()), ("task".to_owned(), "t1".to_owned())].into())
    }

    fn passed(format: LogFormat, bytes: &[u8]) -> Vec<u8> {
        let (mut lines, mut out) = (LogLines::new(format), BytesMut::new());
        // Feed single bytes to check that the result does not depend on chunk boundaries.
        bytes.iter().for_each(|byte| lines.push(&[*byte], &mut out).unwrap());
        lines.end(&mut out);
        out.to_vec()
    }

    #[test]
    fn details_are_inserted_after_timestamp() {
        let format = LogFormat { has_time: true, details: details(), ..LogFormat::default() };
        assert_eq!(
            passed(format.clone(), &frame(2, "2026-01-01T00:00:00Z a b\n")),
            frame(2, "2026-01-01T00:00:00Z node=n1,task=t1 a b\n")
        );
        let format = LogFormat { has_details: true, has_time: false, ..format };
        assert_eq!(
            passed(format.clone(), &frame(1, "env=x,mode=y a\n")),
            frame(1, "env=x,mode=y,node=n1,task=t1 a\n")
        );
        // The engine sends the separating space even if the driver has no details.
        assert_eq!(passed(format, &frame(1, " a\n")), frame(1, "node=n1,task=t1 a\n"));
        assert_eq!(passed(LogFormat::default(), &frame(1, "a\n")), frame(1, "a\n"));
    }

    #[test]
    fn output_framing_follows_client_format() {
        let plain =
            LogFormat { from_terminal: true, to_terminal: true, details: details(), ..LogFormat::default() };
        assert_eq!(passed(plain, b"a\nb"), b"node=n1,task=t1 a\nnode=n1,task=t1 b");
        let framed = LogFormat { from_terminal: true, ..LogFormat::default() };
        assert_eq!(passed(framed, b"a\nb"), [frame(1, "a\n"), frame(1, "b")].concat());
        let stripped = LogFormat { to_terminal: true, ..LogFormat::default() };
        assert_eq!(passed(stripped, &frame(1, "a\n")), b"a\n");
    }

    #[test]
    fn long_frame_is_split_with_repeated_timestamp() {
        let format = LogFormat { has_time: true, ..LogFormat::default() };
        let first = format!("T {}", "x".repeat(PIECE_BYTES_MAX - 2));
        let input = [frame(1, &format!("{first}yz\n")), frame(1, "U a\n")].concat();
        assert_eq!(
            passed(format, &input),
            [frame(1, &first), frame(1, "T yz\n"), frame(1, "U a\n")].concat()
        );
    }

    #[test]
    fn system_error_from_node_becomes_stderr() {
        assert_eq!(passed(LogFormat::default(), &frame(3, "x\n")), frame(2, "x\n"));
    }

    #[test]
    fn malformed_log_frame_is_rejected() {
        let push = |bytes: &[u8]| LogLines::new(LogFormat::default()).push(bytes, &mut BytesMut::new());
        assert_eq!(push(b"HTTP/1.1"), Err(Malformed));
        assert_eq!(push(&[1, 0, 0, 0, 0xff, 0, 0, 0]), Err(Malformed));
        assert_eq!(&notice(false, "x")[..], &frame(3, "x\n")[..]);
    }

    proptest! {
        #[test]
        fn arbitrary_log_input_does_not_panic(
            bytes: Vec<u8>, from_terminal: bool, has_time: bool, has_details: bool,
        ) {
            let format = LogFormat { from_terminal, has_time, has_details, details: details(), ..LogFormat::default() };
            let mut out = BytesMut::new();
            let _ = LogLines::new(format).push(&bytes, &mut out);
        }
    }
}
