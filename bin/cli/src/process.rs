//! Runs a local program whose output is untrusted.

use std::io;
use std::process::Stdio;
use std::time::Duration;

use futures_util::future::try_join4;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::Command;
use tokio::time::timeout;

use crate::output::sanitize;

const STDERR_BYTES_MAX: u64 = 64 << 10;
/// Number of characters at the end of the error output that are reported.
const ERROR_CHARS_MAX: usize = 600;

/// Sends `input` to a program and returns its standard output. The program is killed if it exceeds
/// a limit. An error is a single line that is safe to print.
pub(crate) async fn run(
    command: &mut Command,
    input: &[u8],
    bytes_max: u64,
    limit: Duration,
) -> Result<Vec<u8>, String> {
    let program = command.as_std().get_program().to_string_lossy().into_owned();
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn().map_err(|error| format!("failed to run {program}: {error}"))?;
    let streams = (child.stdin.take(), child.stdout.take(), child.stderr.take());
    let (Some(mut stdin), Some(stdout), Some(stderr)) = streams else {
        return Err(format!("failed to run {program}: its streams are not available"));
    };
    let write = async move {
        // If the program exits early, its status and its error output give the cause.
        let _ = stdin.write_all(input).await;
        drop(stdin);
        Ok::<(), io::Error>(())
    };
    let all = try_join4(write, read(stdout, bytes_max), read(stderr, STDERR_BYTES_MAX), child.wait());
    let done = timeout(limit, all).await.map_err(|_| format!("timed out after {} s", limit.as_secs()))?;
    let ((), output, errors, status) =
        done.map_err(|error| format!("failed to read the output of {program}: {error}"))?;
    if status.success() {
        return Ok(output);
    }
    let errors = sanitize(String::from_utf8_lossy(&errors).trim());
    let tail: String = errors.chars().skip(errors.chars().count().saturating_sub(ERROR_CHARS_MAX)).collect();
    Err(if tail.is_empty() { format!("{program} ended with {status}") } else { tail })
}

/// Reads a stream to its end.
pub(crate) async fn read(stream: impl AsyncRead + Unpin, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut data = Vec::new();
    if stream.take(bytes_max + 1).read_to_end(&mut data).await? as u64 > bytes_max {
        return Err(io::Error::other(format!("it exceeds {} KiB", bytes_max >> 10)));
    }
    Ok(data)
}
