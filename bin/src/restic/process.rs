//! Runs one restic process, and reports the cause of its failure.

use std::fs::File;
use std::io::{self, PipeReader, Read as _, Write as _};
use std::os::fd::{AsRawFd, OwnedFd};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use rustix::fs::{MemfdFlags, Mode};
use rustix::process::{Pid, Signal, kill_process};
use shoal_actors::repository::RepositoryError;
use shoal_state::storage::{DataReader, DataWriter, StreamError};
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::net::UnixStream;
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;

use super::output::summarize;

/// The limit for a command that reads only metadata, and for a transfer without progress.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// Time for which an interrupted restic may remove its lock.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which the standard error is read after the work has ended.
const LAST_ERRORS_TIMEOUT: Duration = Duration::from_millis(200);
const OUTPUT_BYTES_MAX: u64 = 64 << 20;
const ERROR_BYTES_MAX: usize = 4096;
const READ_BYTES: usize = 256 << 10;

/// Files in memory for restic and `ssh`. Their paths are valid for as long as this value exists.
#[derive(Default)]
pub(super) struct MemoryFiles {
    secrets: Vec<File>,
    /// A pipe, because its size is limited.
    ssh_log: Option<PipeReader>,
}

impl MemoryFiles {
    /// Returns the path of a new file that only this user can read.
    pub(super) fn add(&mut self, content: &[u8]) -> io::Result<String> {
        let mut file = File::from(rustix::fs::memfd_create("secret", MemfdFlags::CLOEXEC)?);
        rustix::fs::fchmod(&file, Mode::RUSR)?;
        file.write_all(content)?;

        let path = path_of(&file);
        self.secrets.push(file);
        Ok(path)
    }

    /// Returns the path to which `ssh` writes its errors. restic relays ssh's standard error, but
    /// can exit before it has done so.
    pub(super) fn add_ssh_log(&mut self) -> io::Result<String> {
        let (reader, _) = io::pipe()?;
        rustix::io::ioctl_fionbio(&reader, true)?;

        Ok(path_of(self.ssh_log.insert(reader)))
    }

    /// Reads the pending output of the `ssh` log, up to `ERROR_BYTES_MAX`, without blocking.
    fn read_ssh_log(&self) -> Vec<u8> {
        let mut log = Vec::new();
        if let Some(reader) = &self.ssh_log {
            // If `ssh` is still running, this returns `WouldBlock` after reading the available data.
            let _ = reader.take(ERROR_BYTES_MAX as u64).read_to_end(&mut log);
        }
        log
    }
}

fn path_of(file: &impl AsRawFd) -> String {
    format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd())
}

/// A running restic. Dropping it interrupts the process, which then removes its lock.
pub(super) struct Process {
    child: Option<Child>,
    /// The daemon's end of the standard input of a backup.
    input: Option<Arc<UnixStream>>,
    files: MemoryFiles,
}

/// Why a transfer from or to restic has ended early.
enum Stopped {
    ByRestic,
    /// The reader or the writer of the content has failed.
    ByPeer(StreamError),
    TimedOut,
}

impl Drop for Process {
    fn drop(&mut self) {
        let Some(mut child) = self.child.take() else { return };
        let input = self.input.take();
        if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id as i32))
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let _ = kill_process(pid, Signal::INT);
            runtime.spawn(async move {
                let _ = timeout(STOP_TIMEOUT, child.wait()).await;
                drop((child, input));
            });
        }
    }
}

/// In all methods, `action` completes "failed to".
impl Process {
    /// Starts `command`, whose arguments can refer to `files`.
    pub(super) fn start(
        mut command: Command,
        stdin: Stdio,
        files: MemoryFiles,
    ) -> Result<Self, RepositoryError> {
        command.stdin(stdin).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        let child = command.spawn().map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => RepositoryError::NotInstalled,
            _ => RepositoryError::NotStarted(error),
        })?;
        Ok(Self { child: Some(child), input: None, files })
    }

    pub(super) fn id(&self) -> Option<u32> {
        self.child.as_ref()?.id()
    }

    /// Waits for the end of the process, and returns its output.
    pub(super) async fn output(mut self, action: &str, limit: Duration) -> Result<Vec<u8>, RepositoryError> {
        let stdout = self.take_stdout();
        self.finish(action, read_output(stdout, limit)).await
    }

    /// Writes `content` to `input`, which is from [`input_pair`]. Returns the output.
    pub(super) async fn upload(
        mut self,
        action: &str,
        input: UnixStream,
        content: &mut dyn DataReader,
    ) -> Result<Vec<u8>, RepositoryError> {
        let stdout = self.take_stdout();
        let input = Arc::new(input);
        self.input = Some(Arc::clone(&input));

        let writing = async {
            while let Some(bytes) = content.read().await.map_err(Stopped::ByPeer)? {
                within(IDLE_TIMEOUT, write_all(&input, &bytes)).await?;
            }
            rustix::net::shutdown(&*input, rustix::net::Shutdown::Write).map_err(|_| Stopped::ByRestic)?;
            read_output(stdout, IDLE_TIMEOUT).await
        };
        self.finish(action, writing).await
    }

    /// Writes the output to `content`.
    pub(super) async fn download(
        mut self,
        action: &str,
        content: &mut dyn DataWriter,
    ) -> Result<(), RepositoryError> {
        let stdout = self.take_stdout();
        let reading = async {
            let mut stdout = stdout.ok_or(Stopped::ByRestic)?;
            loop {
                let mut bytes = Vec::with_capacity(READ_BYTES);
                if within(IDLE_TIMEOUT, stdout.read_buf(&mut bytes)).await? == 0 {
                    return Ok(());
                }
                content.write(bytes).await.map_err(Stopped::ByPeer)?;
            }
        };
        self.finish(action, reading).await
    }

    fn take_stdout(&mut self) -> Option<ChildStdout> {
        self.child.as_mut()?.stdout.take()
    }

    /// Waits for the end of the process while `work` uses its input or its output.
    async fn finish<T>(
        &mut self,
        action: &str,
        work: impl Future<Output = Result<T, Stopped>>,
    ) -> Result<T, RepositoryError> {
        let Some(child) = &mut self.child else { return Err(Stopped::ByRestic.into_error(action, None)) };
        let stderr = child.stderr.take();
        let mut ending = Box::pin(async {
            let result = work.await;
            if matches!(result, Err(Stopped::ByPeer(_) | Stopped::TimedOut)) {
                return result;
            }
            let status = within(IDLE_TIMEOUT, child.wait()).await?;
            if status.success() { result } else { Err(Stopped::ByRestic) }
        });

        let mut errors = Vec::new();
        let mut reading = Box::pin(keep_end(stderr, &mut errors));
        let result = tokio::select! {
            biased;
            () = &mut reading => ending.await,
            result = &mut ending => {
                let _ = timeout(LAST_ERRORS_TIMEOUT, &mut reading).await;
                result
            }
        };
        drop(reading);

        let errors = [self.files.read_ssh_log(), errors].concat();
        result.map_err(|stopped| stopped.into_error(action, summarize(&errors)))
    }
}

impl Stopped {
    /// `cause` is from the errors of restic and `ssh`.
    fn into_error(self, action: &str, cause: Option<String>) -> RepositoryError {
        let action = action.to_owned();
        match (self, cause) {
            (Self::ByRestic, Some(cause)) => RepositoryError::Failed { action, cause },
            (Self::ByRestic, None) => RepositoryError::Failed { action, cause: "restic was killed".into() },
            (Self::TimedOut, Some(cause)) => RepositoryError::RetriesTimedOut { action, cause },
            (Self::TimedOut, None) => RepositoryError::TimedOut { action },
            (Self::ByPeer(error), _) => RepositoryError::Content(error),
        }
    }
}

/// Runs an operation on the process or on one of its streams.
async fn within<T>(limit: Duration, operation: impl Future<Output = io::Result<T>>) -> Result<T, Stopped> {
    timeout(limit, operation).await.map_err(|_| Stopped::TimedOut)?.map_err(|_| Stopped::ByRestic)
}

async fn read_output(stdout: Option<ChildStdout>, limit: Duration) -> Result<Vec<u8>, Stopped> {
    let mut stdout = stdout.ok_or(Stopped::ByRestic)?.take(OUTPUT_BYTES_MAX);
    let mut output = Vec::new();
    within(limit, stdout.read_to_end(&mut output)).await?;
    Ok(output)
}

async fn keep_end(stream: Option<impl AsyncRead + Unpin>, end: &mut Vec<u8>) {
    let Some(mut stream) = stream else { return };
    while stream.read_buf(end).await.is_ok_and(|count| count > 0) {
        end.drain(..end.len().saturating_sub(ERROR_BYTES_MAX));
    }
}

/// Returns the daemon's and restic's end of the standard input of a backup.
///
/// If the daemon dies, restic must not take the end of its input for the end of the file. Closing a
/// socket that has unread data makes the other end fail instead, unless it was shut down before.
pub(super) fn input_pair() -> io::Result<(UnixStream, OwnedFd)> {
    let (own, mut other) = std::os::unix::net::UnixStream::pair()?;
    other.write_all(b"-")?;
    own.set_nonblocking(true)?;
    Ok((UnixStream::from_std(own)?, other.into()))
}

async fn write_all(stream: &UnixStream, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        stream.writable().await?;
        match stream.try_write(bytes) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            written => bytes = &bytes[written?..],
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn failure_has_the_action_and_the_cause() {
        for (script, expected) in [
            ("echo Fatal: no such bucket >&2; exit 1", "failed to open it: no such bucket"),
            ("kill -9 $$", "failed to open it: restic was killed"),
        ] {
            let mut command = Command::new("sh");
            command.args(["-c", script]);
            let process = Process::start(command, Stdio::null(), MemoryFiles::default()).unwrap();
            assert_eq!(process.output("open it", IDLE_TIMEOUT).await.unwrap_err().to_string(), expected);
        }
    }

    #[tokio::test]
    async fn failure_has_the_error_of_ssh_that_restic_did_not_relay() {
        let mut files = MemoryFiles::default();
        let log = files.add_ssh_log().unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", &format!("echo Permission denied >>{log}; echo Fatal: no session >&2; exit 1")]);

        let process = Process::start(command, Stdio::null(), files).unwrap();
        let error = process.output("open it", IDLE_TIMEOUT).await.unwrap_err();

        assert_eq!(error.to_string(), "failed to open it: Permission denied; no session");
    }

    #[tokio::test]
    async fn input_fails_unless_it_is_shut_down() {
        for is_complete in [true, false] {
            let (own, other) = input_pair().unwrap();
            write_all(&own, b"data").await.unwrap();
            let mut other = std::os::unix::net::UnixStream::from(other);
            if is_complete {
                rustix::net::shutdown(&own, rustix::net::Shutdown::Write).unwrap();
            } else {
                drop(own);
            }
            assert_eq!(other.read_to_end(&mut Vec::new()).is_ok(), is_complete);
        }
    }
}
