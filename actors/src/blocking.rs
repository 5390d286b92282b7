//! Runs work that would stall the actors.

use tokio::task::JoinError;

/// Runs `work` on a thread for blocking work. If `uses_thread` is false, it runs in place, which
/// keeps a simulation deterministic.
pub(crate) async fn unblock<T: Send + 'static>(
    uses_thread: bool,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    if uses_thread { tokio::task::spawn_blocking(work).await } else { Ok(work()) }
}
