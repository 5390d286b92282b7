//! Runs external commands with timeouts.

use std::ffi::OsStr;
use std::io::Read;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

/// Interval for checking whether a child process has exited.
const POLL: Duration = Duration::from_millis(3);

#[derive(Debug, Clone)]
pub struct Output {
    /// Exit code, or `None` if the process was killed by a signal.
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
    pub took: Duration,
}

impl Output {
    pub fn ok(&self) -> bool {
        self.code == Some(0)
    }

    /// Returns stdout followed by stderr, for use in messages.
    pub fn text(&self) -> String {
        format!("{}{}", self.stdout, self.stderr).trim().to_owned()
    }
}

/// Creates a command without the `SHOAL_*` environment variables, which `node` and `shoal` would
/// read as their own configuration.
pub fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("SHOAL_")) {
        command.env_remove(name);
    }
    command
}

/// Runs a command to completion and returns its output, regardless of the exit code.
///
/// # Errors
/// Returns an error if the command cannot be started, or if it is still running after `limit`, in
/// which case it is killed.
pub fn run(command: &mut Command, limit: Duration) -> Result<Output> {
    let name = format!("{command:?}");
    let started = Instant::now();
    let mut child = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("failed to start {name}"))?;
    let stdout = drain(child.stdout.take());
    let stderr = drain(child.stderr.take());
    let status = wait(&mut child, limit);
    if status.is_none() {
        child.kill().ok();
        child.wait().ok();
        bail!("command timed out after {limit:?}: {name}");
    }
    Ok(Output {
        code: status.and_then(|status| status.code()),
        stdout: collect(stdout),
        stderr: collect(stderr),
        took: started.elapsed(),
    })
}

/// Runs a command that must succeed and returns its stdout.
///
/// # Errors
/// Fails like [`run`], or if the exit code is not 0.
pub fn run_checked(command: &mut Command, limit: Duration) -> Result<String> {
    let name = format!("{command:?}");
    let output = run(command, limit)?;
    if !output.ok() {
        bail!("{name} exited with {:?}: {}", output.code, output.text());
    }
    Ok(output.stdout)
}

/// Waits up to `limit` for a child to exit. Returns `None` on timeout.
pub fn wait(child: &mut Child, limit: Duration) -> Option<ExitStatus> {
    let deadline = Instant::now() + limit;
    loop {
        match child.try_wait() {
            Ok(Some(status)) => return Some(status),
            Ok(None) if Instant::now() < deadline => thread::sleep(POLL),
            _ => return None,
        }
    }
}

/// Reads a stream to EOF in a background thread, so that a full pipe cannot block the command.
fn drain<R: Read + Send + 'static>(stream: Option<R>) -> Option<thread::JoinHandle<Vec<u8>>> {
    stream.map(|mut stream| {
        thread::spawn(move || {
            let mut bytes = Vec::new();
            stream.read_to_end(&mut bytes).ok();
            bytes
        })
    })
}

fn collect(reader: Option<thread::JoinHandle<Vec<u8>>>) -> String {
    let bytes = reader.and_then(|reader| reader.join().ok()).unwrap_or_default();
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Checks that `text` contains `expected`, ignoring case. The error includes the whole text.
pub fn ensure_contains(text: &str, expected: &str) -> Result<()> {
    anyhow::ensure!(
        text.to_lowercase().contains(&expected.to_lowercase()),
        "expected {expected:?} in: {text}"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timed_out_command_is_named_in_error() {
        let failure = run(Command::new("sleep").arg("30"), Duration::from_millis(50)).unwrap_err();
        assert!(failure.to_string().contains("sleep"), "{failure}");
    }

    #[test]
    fn exit_code_and_both_streams_are_captured() {
        let output =
            run(Command::new("sh").args(["-c", "echo out; echo err >&2; exit 3"]), Duration::from_secs(60))
                .unwrap();
        assert_eq!(
            (output.code, output.stdout.as_str(), output.stderr.as_str()),
            (Some(3), "out\n", "err\n")
        );
        assert!(run_checked(Command::new("sh").args(["-c", "exit 3"]), Duration::from_secs(60)).is_err());
    }
}
