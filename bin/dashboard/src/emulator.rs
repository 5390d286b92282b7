//! Runs a [`Terminal`] in a child process, because release builds abort on a panic and the emulator
//! parses untrusted output.
//!
//! Requests and responses are frames with a 32-bit length prefix. A request with container output
//! returns the terminal's replies to any queries in that output. An empty request returns the
//! changed rows as JSON.

use std::io::{self, Read, Write};
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Resource, Rlimit, setpriority_process, setrlimit};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::{Child, Command};

use super::terminal::{Size, Terminal};

/// Internal subcommand that runs [`emulate_terminal`]. Its arguments are the rows and columns.
pub const EMULATE_TERMINAL: &str = "emulate-terminal";
/// Maximum frame size, enough for every cell of the largest screen.
const FRAME_BYTES_MAX: usize = 2 << 20;
const MEMORY_BYTES_MAX: u64 = 64 << 20;
/// Nice value of the child, which would otherwise inherit the daemon's raised priority.
const NICE: i32 = 10;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Entry point of the child process. Returns when stdin closes.
///
/// # Errors
/// The size is invalid, or a pipe fails.
pub fn emulate_terminal(rows: &str, columns: &str) -> io::Result<()> {
    let parse = |text: &str| text.parse().map_err(io::Error::other);
    let size = Size { rows: parse(rows)?, columns: parse(columns)? };
    let limit = |bytes| Rlimit { current: Some(bytes), maximum: Some(bytes) };
    // A failure keeps the inherited setting.
    let _ = setrlimit(Resource::Data, limit(MEMORY_BYTES_MAX));
    let _ = setrlimit(Resource::Core, limit(0));
    let _ = setpriority_process(None, NICE);
    let (mut terminal, mut requests, mut responses) = (Terminal::new(size), io::stdin(), io::stdout());
    let mut prefix = [0; 4];
    while requests.read_exact(&mut prefix).is_ok() {
        let mut output = vec![0; frame_length(prefix)?];
        requests.read_exact(&mut output)?;
        let response = if output.is_empty() {
            serde_json::to_string(&terminal.changes())?
        } else {
            terminal.process(&output)
        };
        responses.write_all(&frame(response.as_bytes()))?;
        responses.flush()?;
    }
    Ok(())
}

fn frame(payload: &[u8]) -> Vec<u8> {
    [&u32::try_from(payload.len()).unwrap_or(u32::MAX).to_be_bytes(), payload].concat()
}

fn frame_length(prefix: [u8; 4]) -> io::Result<usize> {
    let length = u32::from_be_bytes(prefix) as usize;
    if length <= FRAME_BYTES_MAX {
        Ok(length)
    } else {
        Err(io::Error::other("terminal emulator frame is too large"))
    }
}

/// Handle to the emulator's child process. Dropping it kills the process.
pub(super) struct Emulator(Child);

impl Emulator {
    pub(super) fn start(size: Size) -> io::Result<Self> {
        let mut command = Command::new("/proc/self/exe");
        command
            .arg0("node")
            .arg(EMULATE_TERMINAL)
            .args([size.rows, size.columns].map(|count| count.to_string()));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        command.kill_on_drop(true).spawn().map(Self)
    }

    /// See [`Terminal::process`]. `output` must not be empty.
    pub(super) async fn process(&mut self, output: &[u8]) -> io::Result<Vec<u8>> {
        let (Some(requests), Some(responses)) = (&mut self.0.stdin, &mut self.0.stdout) else {
            return Err(io::ErrorKind::BrokenPipe.into());
        };
        let exchange = async {
            requests.write_all(&frame(output)).await?;
            let mut prefix = [0; 4];
            responses.read_exact(&mut prefix).await?;
            let mut response = vec![0; frame_length(prefix)?];
            responses.read_exact(&mut response).await?;
            Ok(response)
        };
        tokio::time::timeout(RESPONSE_TIMEOUT, exchange).await?
    }

    /// Returns [`Terminal::changes`] as one line of JSON.
    pub(super) async fn changes(&mut self) -> io::Result<Vec<u8>> {
        self.process(&[]).await
    }
}
