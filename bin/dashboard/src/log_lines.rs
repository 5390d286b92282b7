//! Converts a service's log stream to plain-text lines for the dashboard, labeled by task.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use serde::Serialize;
use shoal_actors::api::NodeApi;
use tokio::sync::mpsc;

use shoal_api_types::frames;

/// Maximum frame size, large enough for any log line.
const FRAME_BYTES_MAX: usize = 1 << 20;
/// Length at which a displayed line is truncated.
const LINE_BYTES_MAX: usize = 2_000;

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct LogLine {
    /// Name of the task that wrote the line, such as `web.1`.
    task: String,
    text: String,
}

/// Extracts lines from a multiplexed log stream.
pub(super) struct LogReader {
    chunks: mpsc::Receiver<Bytes>,
    buffer: BytesMut,
    api: Arc<dyn NodeApi>,
    /// Cache of task names, such as `web.1`, by task ID.
    names: BTreeMap<String, String>,
}

impl LogReader {
    pub(super) fn new(chunks: mpsc::Receiver<Bytes>, api: Arc<dyn NodeApi>) -> Self {
        Self { chunks, buffer: BytesMut::new(), api, names: BTreeMap::new() }
    }

    /// Returns a task's name, such as `web.1`, or its short ID if the task no longer exists.
    fn name(&mut self, id: &str) -> String {
        if !self.names.contains_key(id)
            && let Ok(state) = self.api.state()
        {
            self.names = state.tasks().map(|task| (task.id.to_string(), task.slot_name())).collect();
            self.names.entry(id.to_owned()).or_insert_with(|| id.chars().take(12).collect());
        }
        self.names.get(id).cloned().unwrap_or_default()
    }

    /// Waits for the next lines. Never resolves if there is no reader or the log has ended.
    pub(super) async fn next(reader: &mut Option<Self>) -> Vec<LogLine> {
        while let Some(open) = reader {
            match open.chunks.recv().await {
                Some(bytes) => match open.lines(&bytes) {
                    Some(lines) if lines.is_empty() => {}
                    Some(lines) => return lines,
                    None => *reader = None,
                },
                None => *reader = None,
            }
        }
        std::future::pending().await
    }

    fn lines(&mut self, bytes: &[u8]) -> Option<Vec<LogLine>> {
        self.buffer.extend_from_slice(bytes);
        let mut lines = Vec::new();
        while let Some((_, line)) = frames::next(&mut self.buffer, FRAME_BYTES_MAX).ok()? {
            lines.push(self.line(&String::from_utf8_lossy(&line)));
        }
        Some(lines)
    }

    /// Parses a line of the form `com.docker.swarm.task.id=ID,… text`.
    fn line(&mut self, line: &str) -> LogLine {
        let (details, text) = line.split_once(' ').unwrap_or(("", line));
        let id = details.split(',').find_map(|pair| pair.strip_prefix("com.docker.swarm.task.id="));
        let task = id.map(|id| self.name(id)).unwrap_or_default();
        LogLine { task, text: plain(text) }
    }
}

/// Strips escape sequences and control characters, and truncates long lines.
fn plain(text: &str) -> String {
    let mut plain = String::new();
    let mut chars = text.trim_end_matches(['\r', '\n']).chars().peekable();
    while let Some(ch) = chars.next() {
        if ch == '\u{1b}' {
            match chars.next() {
                // CSI sequence (colors, cursor movement), which ends with a letter.
                Some('[') => {
                    while chars.next_if(|ch| !ch.is_ascii_alphabetic()).is_some() {}
                    chars.next();
                }
                // OSC sequence (titles, links), which ends with BEL or a two-character escape
                // sequence.
                Some(']') => while chars.next_if(|ch| !matches!(ch, '\u{7}' | '\u{1b}')).is_some() {},
                _ => {}
            }
        } else if !ch.is_control() || ch == '\t' {
            plain.push(ch);
        }
        if plain.len() >= LINE_BYTES_MAX {
            return plain + "…";
        }
    }
    plain
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn escape_sequences_are_stripped() {
        assert_eq!(plain("\u{1b}[1;31merror\u{1b}[0m: no\tfile\r\n"), "error: no\tfile");
        assert_eq!(plain("\u{1b}]0;title\u{7}a\u{1b}]8;;http://x\u{1b}\\b"), "ab");
        assert_eq!(plain("\u{1b}"), "");
    }

    proptest! {
        #[test]
        fn plain_text_is_bounded_and_has_no_control_characters(text: String) {
            let plain = plain(&text);
            prop_assert!(plain.chars().all(|ch| !ch.is_control() || ch == '\t'));
            prop_assert!(plain.len() <= LINE_BYTES_MAX + 8);
        }
    }
}
