//! Runs `shoal deploy` as a child process, and copies its output to the log.

use std::io;
use std::process::Stdio;
use std::time::Duration;

use futures_util::future::try_join3;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, BufReader};
use tokio::process::Command;
use tokio::time::timeout;

use super::failure::Failure;
use super::mask::Mask;
use crate::error::EXIT_TEMPORARY;

const TIMEOUT: Duration = Duration::from_secs(3600);
const LINE_BYTES_MAX: u64 = 64 << 10;
const CAUSE_BYTES_MAX: usize = 4096;

pub(super) async fn run(mut command: Command, mask: &Mask) -> Result<(), Failure> {
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.process_group(0).kill_on_drop(true).spawn()?;
    let group = child.id().and_then(|id| Pid::from_raw(id.cast_signed()));

    let all = try_join3(relay(child.stdout.take(), mask), relay(child.stderr.take(), mask), child.wait());
    let Ok(result) = timeout(TIMEOUT, all).await else {
        // The group includes a running build.
        if let Some(group) = group {
            let _ = kill_process_group(group, Signal::KILL);
        }
        return Err(Failure::Broken(format!("the deployment timed out after {} s", TIMEOUT.as_secs())));
    };

    let (_, cause, status) = result?;
    let cause = cause.unwrap_or_else(|| format!("shoal deploy ended with {status}"));
    match status.code() {
        Some(0) => Ok(()),
        Some(code) if code == i32::from(EXIT_TEMPORARY) => Err(Failure::Temporary(cause)),
        _ => Err(Failure::Broken(cause)),
    }
}

/// Logs a stream, and returns the CLI's final error together with that of Buildx.
async fn relay(stream: Option<impl AsyncRead + Unpin>, mask: &Mask) -> io::Result<Option<String>> {
    let Some(stream) = stream else { return Ok(None) };
    let mut reader = BufReader::new(stream);
    let mut cause: Option<String> = None;
    let mut build_error = String::new();

    loop {
        let mut bytes = Vec::new();
        if (&mut reader).take(LINE_BYTES_MAX).read_until(b'\n', &mut bytes).await? == 0 {
            return Ok(cause.map(|cause| format!("{cause}{build_error}")));
        }
        let line = mask.apply(String::from_utf8_lossy(&bytes).trim_end());
        print_status!("{line}");

        if let Some(error) = line.strip_prefix("shoal: ") {
            cause = Some(error.to_owned());
        } else if let Some(error) = line.strip_prefix("ERROR: ") {
            build_error = format!(" ({error})");
        } else if let Some(cause) = cause.as_mut().filter(|it| it.len() < CAUSE_BYTES_MAX) {
            cause.push_str(if line.starts_with(' ') || cause.ends_with(['.', ':']) { " " } else { ". " });
            cause.push_str(line.trim());
        }
    }
}
