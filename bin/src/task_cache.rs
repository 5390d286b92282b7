//! Verifies the task cache before the daemon opens it.
//!
//! redb panics on some corrupt files, and release builds abort on a panic. The check therefore runs
//! in a child process.

use std::io::Write as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{ExitCode, Stdio};
use std::time::Duration;

use anyhow::Context as _;
use shoal_actors::task_runner::RedbTaskStore;
use shoal_raft::disk::corrupt::quarantine;

/// Internal subcommand that runs [`verify`]. Its argument is the path of the cache.
pub const VERIFY: &str = "verify-task-cache";
const EXIT_CORRUPT: u8 = 65;
/// Timeout for the check, because a corrupt file may send it into an endless loop.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Entry point of the child process. Prints the cause of a failure and never modifies the file.
pub fn verify(path: &Path) -> ExitCode {
    fn report(cause: &dyn std::fmt::Display) {
        let _ = writeln!(std::io::stderr(), "{cause}");
    }
    // The file holds credentials, so do not print the panic message, which may quote it. Exit
    // directly to avoid a core dump.
    std::panic::set_hook(Box::new(|_| {
        report(&"invalid database structure");
        std::process::exit(EXIT_CORRUPT.into());
    }));
    let (error, is_corrupt) = match std::fs::read(path).map(|bytes| RedbTaskStore::verify(&bytes)) {
        Ok(Ok(())) => return ExitCode::SUCCESS,
        Ok(Err(error)) => (error.to_string(), true),
        Err(error) => (error.to_string(), error.raw_os_error() == Some(libc::EIO)),
    };
    report(&error);
    if is_corrupt { ExitCode::from(EXIT_CORRUPT) } else { ExitCode::FAILURE }
}

/// Moves the task cache aside if it is corrupt. The node then rebuilds it from the leader's
/// assignments and adopts its running containers.
pub(crate) async fn set_aside_if_corrupt(data_dir: &Path) -> anyhow::Result<()> {
    let path = data_dir.join(RedbTaskStore::FILE);
    if !path.exists() {
        return Ok(());
    }
    match find_corruption(&path).await {
        Ok(None) => {}
        Ok(Some(cause)) => quarantine(&path, &cause).with_context(|| {
            format!("failed to move corrupt file {} aside (delete it and restart the daemon)", path.display())
        })?,
        Err(error) => tracing::warn!(%error, file = %path.display(), "failed to verify the task cache"),
    }
    Ok(())
}

async fn find_corruption(path: &Path) -> anyhow::Result<Option<String>> {
    let mut command = tokio::process::Command::new("/proc/self/exe");
    command.arg(VERIFY).arg(path).stdin(Stdio::null()).kill_on_drop(true);
    let Ok(output) = tokio::time::timeout(TIMEOUT, command.output()).await else {
        return Ok(Some("verification timed out".into()));
    };
    let output = output?;
    let cause = String::from_utf8_lossy(output.stderr.trim_ascii()).into_owned();
    // A stack overflow or a failed allocation bypasses the panic hook.
    let crashed = matches!(output.status.signal(), Some(libc::SIGABRT | libc::SIGSEGV));
    if crashed || output.status.code() == Some(EXIT_CORRUPT.into()) {
        return Ok(Some(cause));
    }
    anyhow::ensure!(output.status.success(), "{}: {cause}", output.status);
    Ok(None)
}
