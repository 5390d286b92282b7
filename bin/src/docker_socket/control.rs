//! The connection between the relay's main process and its helper.
//!
//! The helper sends one byte when it has taken over the engine's socket, and one when it has
//! restored it. The main process sends one byte to request the stop.

use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::process::Stdio;
use std::time::Duration;

use anyhow::Context as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::process::Command;

use super::HELPER_SUBCOMMAND;

/// Time for which the helper keeps the socket after the main process has died. If both are being killed,
/// the engine must not become reachable, because it would report success for the streams that are cut.
const ORPHAN_DELAY: Duration = Duration::from_millis(500);

/// The main process's end of the connection.
pub(super) struct Helper(UnixStream);

impl Helper {
    /// Starts the helper with this process's flags, and waits until it serves the socket.
    pub(super) async fn start() -> anyhow::Result<Self> {
        let (ours, theirs) = UnixStream::pair()?;

        // `/proc/self/exe` is the running binary, even after an upgrade has replaced the file.
        Command::new("/proc/self/exe")
            .arg0("node")
            .arg(HELPER_SUBCOMMAND)
            .args(std::env::args_os().skip(2))
            .stdin(OwnedFd::from(theirs.into_std()?))
            .stdout(Stdio::null())
            .process_group(0)
            .spawn()
            .context("failed to start the helper process")?;

        let mut helper = Self(ours);
        helper.await_step().await?;
        Ok(helper)
    }

    /// Waits for `signal`, and then until the helper has restored the engine's socket. Returns earlier
    /// if the helper gets a signal of its own, or fails.
    pub(super) async fn stop_after(&mut self, signal: impl Future) -> anyhow::Result<()> {
        tokio::select! {
            biased;
            stopped = self.await_step() => return stopped,
            _ = signal => {}
        }

        self.0.write_u8(0).await?;
        self.await_step().await
    }

    async fn await_step(&mut self) -> anyhow::Result<()> {
        self.0.read_u8().await.ok().map(drop).context("the helper process has failed")
    }
}

/// The helper's end of the connection.
pub(super) struct Controller(UnixStream);

impl Controller {
    /// Takes the connection from the standard input.
    pub(super) fn inherit() -> io::Result<Self> {
        let connection = io::stdin().as_fd().try_clone_to_owned()?;
        UnixStream::from_std(connection.into()).map(Self)
    }

    pub(super) async fn report_step(&mut self) {
        // If the main process is gone, the helper stops as it would on request.
        let _ = self.0.write_u8(0).await;
    }

    /// Ends the connection, of which the standard input has another copy.
    pub(super) async fn close(mut self) {
        let _ = self.0.shutdown().await;
    }

    /// Waits for a stop request, or for the death of the main process.
    pub(super) async fn stop_requested(&mut self) {
        if self.0.read_u8().await.is_err() {
            tokio::time::sleep(ORPHAN_DELAY).await;
        }
    }
}
