//! Connects this process's standard streams to a command in a container.

use std::convert::Infallible;
use std::future::pending;
use std::io::{IsTerminal as _, Read as _};

use bytes::BytesMut;
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, ReadHalf, WriteHalf};
use tokio::sync::mpsc;

use crate::client::Client;
use crate::error::{CliError, Outcome};
use crate::frames::{self, Stream};
use crate::platform::{Resizes, TerminalMode, terminal_size};

const CHUNK_BYTES: usize = 32 << 10;
/// Maximum number of buffered input chunks.
const CHUNKS_MAX: usize = 4;

pub(crate) type Upgraded = TokioIo<hyper::upgrade::Upgraded>;

/// Why the output of a command has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    /// The node has closed the stream.
    Closed,
    /// The connection has failed.
    Interrupted,
    /// The reader of this process's output has closed it.
    BrokenPipe,
}

/// What a command has apart from its output.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Streams {
    pub(crate) has_input: bool,
    pub(crate) has_terminal: bool,
}

impl Streams {
    pub(crate) fn new(has_input: bool, has_terminal: bool) -> Outcome<Self> {
        if has_terminal && !std::io::stdin().is_terminal() {
            return Err(CliError::Usage(
                "--tty requires a terminal: omit it when the input is a pipe".into(),
            ));
        }
        Ok(Self { has_input, has_terminal })
    }

    /// Copies the input and the output until the output ends.
    pub(crate) async fn relay(self, connection: Upgraded) -> Outcome<End> {
        let failed = |error| CliError::Failed(format!("failed to set up the terminal: {error}"));
        let _raw = self.has_terminal.then(TerminalMode::raw).transpose().map_err(failed)?;
        let (read, write) = tokio::io::split(connection);
        let input = async {
            if self.has_input {
                send_input(write).await;
            }
            // The command keeps running after the input ends.
            pending::<Infallible>().await
        };

        tokio::select! {
            biased;
            never = input => match never {},
            end = self.receive(read) => end,
        }
    }

    /// Posts the size of the terminal to `path`, initially and after every resize.
    pub(crate) async fn forward_resizes(self, client: &Client, path: &str) -> Infallible {
        if self.has_terminal
            && let Ok(mut changes) = Resizes::new()
        {
            loop {
                if let Some((columns, rows)) = terminal_size(std::io::stdout()) {
                    // Ignore errors: the command may have exited already.
                    let _ = client.post(&format!("{path}?h={rows}&w={columns}"), &Value::Null).await;
                }
                changes.next().await;
            }
        }
        pending().await
    }

    async fn receive(self, mut from: ReadHalf<Upgraded>) -> Outcome<End> {
        let mut buffer = BytesMut::new();
        loop {
            buffer.reserve(CHUNK_BYTES);
            match from.read_buf(&mut buffer).await {
                Ok(0) if buffer.is_empty() => return Ok(End::Closed),
                Ok(0) | Err(_) => return Ok(End::Interrupted),
                Ok(_) => {}
            }

            let mut parts = Vec::from_iter(self.has_terminal.then(|| (Stream::Out, buffer.split())));
            while let Some(frame) = frames::next(&mut buffer).map_err(CliError::failed)? {
                parts.push(frame);
            }

            // A slow reader, such as a pager, must not block the requests that keep a command alive.
            let write = move || parts.iter().try_for_each(|(stream, bytes)| frames::write(*stream, bytes));
            match tokio::task::spawn_blocking(write).await.map_err(CliError::failed)? {
                Ok(()) => {}
                Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => return Ok(End::BrokenPipe),
                Err(error) => return Err(CliError::Failed(format!("failed to write the output: {error}"))),
            }
        }
    }
}

async fn send_input(mut to: WriteHalf<Upgraded>) {
    let (sender, mut chunks) = mpsc::channel::<Vec<u8>>(CHUNKS_MAX);
    // A blocking read from stdin cannot be cancelled, so it runs on a detached thread.
    std::thread::spawn(move || {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(read) = std::io::stdin().lock().read(&mut buffer)
            && read > 0
            && sender.blocking_send(buffer[..read].to_vec()).is_ok()
        {}
    });
    while let Some(chunk) = chunks.recv().await {
        if to.write_all(&chunk).await.is_err() || to.flush().await.is_err() {
            return;
        }
    }
    // Signal EOF to the command.
    let _ = to.shutdown().await;
}
