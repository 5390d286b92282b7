//! Passes on the log of a sandboxed process.
//!
//! It must not share the daemon's descriptor, because it could shut down the journal's socket or
//! change a file's flags, and so silence the daemon.

use std::io::{self, BufRead, BufReader, PipeWriter, Read as _, Write};

/// Longer lines are split.
const LINE_BYTES_MAX: u64 = 16 << 10;

/// Returns a pipe whose lines are copied to the standard error, until it is closed.
///
/// # Errors
/// Fails if the pipe or its thread cannot be created.
pub fn log_pipe() -> io::Result<PipeWriter> {
    let (reader, writer) = io::pipe()?;
    let copy = move || copy_lines(BufReader::new(reader), io::stderr());
    std::thread::Builder::new().name("sandbox-log".into()).spawn(copy)?;
    Ok(writer)
}

/// Writes whole lines, so that they do not mix with those of other processes.
fn copy_lines(mut from: impl BufRead, mut to: impl Write) {
    let mut line = Vec::new();
    while (&mut from).take(LINE_BYTES_MAX).read_until(b'\n', &mut line).is_ok_and(|count| count > 0) {
        if !line.ends_with(b"\n") {
            line.push(b'\n');
        }
        // A full disk must not stop the process.
        let _ = to.write_all(&line);
        line.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_bounded_and_terminated() {
        let (long, mut copied) = ("x".repeat(LINE_BYTES_MAX as usize), Vec::new());
        copy_lines(format!("first\n{long}rest").as_bytes(), &mut copied);
        assert_eq!(String::from_utf8(copied).unwrap(), format!("first\n{long}\nrest\n"));
    }
}
