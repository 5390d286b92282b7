//! Driver for the terminal emulator, shared by its fuzz target and memory usage tests.

use crate::terminal::{Size, Terminal};

/// Feeds `output` to a terminal of the minimum or maximum size, in chunks of `chunk` bytes. Returns
/// the length in bytes of the final screen's JSON encoding.
pub fn terminal(is_large: bool, chunk: usize, output: &[u8]) -> usize {
    let mut terminal = Terminal::new(if is_large { Size::MAX } else { Size::MIN });
    for chunk in output.chunks(chunk) {
        terminal.process(chunk);
    }
    serde_json::to_vec(&terminal.changes()).map_or(0, |json| json.len())
}
