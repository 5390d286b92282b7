//! Waits for disk space during startup. Exiting instead would cause a restart loop, and the
//! supervisor might give up before space is freed.

use std::error::Error;
use std::io;
use std::path::Path;
use std::time::Duration;

use shoal_model::Backoff;
use shoal_net::limits::LogLimit;

/// Initial and maximum delay between attempts. Each attempt may read the whole log again.
const RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));
/// Minimum interval between log messages about the wait.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Retries `attempt` with backoff while the disk that holds `dir` is full. Each such error is
/// passed to `report`.
///
/// # Errors
/// Returns the first error that is not caused by a full disk or an open file limit.
pub async fn retry_while_disk_full<T, E: Error + 'static, F: Future<Output = Result<T, E>>>(
    dir: &Path,
    report: impl Fn(&E),
    mut attempt: impl FnMut() -> F,
) -> Result<T, E> {
    let (mut backoff, log) = (RETRY, LogLimit::new(LOG_INTERVAL));
    loop {
        let error = match attempt().await {
            Err(error) if is_full(&error) => error,
            done => {
                if backoff != RETRY {
                    tracing::info!(dir = %dir.display(), "disk space is available again; resuming");
                }
                return done;
            }
        };
        report(&error);
        if log.should_log().is_some() {
            let dir = dir.display();
            tracing::error!(%error, %dir, "disk is full; the node resumes automatically when space is freed");
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

/// Returns whether the error, or one of its sources, was caused by a full disk or the open file
/// limit. Both may be temporary.
#[must_use]
pub fn is_full(error: &(dyn Error + 'static)) -> bool {
    let causes = std::iter::successors(Some(error), |&error| error.source());
    causes.filter_map(|error| error.downcast_ref::<io::Error>()).any(|error| {
        matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
            || matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE))
    })
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn full_disk_is_retried_with_backoff() {
        let (started, mut tries) = (Instant::now(), Vec::new());
        let done = retry_while_disk_full(
            Path::new("/data"),
            |_: &io::Error| {},
            || {
                tries.push(started.elapsed());
                let free = started.elapsed() > Duration::from_secs(60);
                async move { if free { Ok(7) } else { Err(io::ErrorKind::StorageFull.into()) } }
            },
        );
        assert_eq!(done.await.unwrap(), 7);
        let pauses: Vec<_> = tries.windows(2).map(|pair| pair[1] - pair[0]).collect();
        assert!(pauses.is_sorted(), "{pauses:?}");
        assert_eq!((pauses.first(), pauses.last()), (Some(&RETRY.min_delay()), Some(&RETRY.max_delay())));
    }

    #[tokio::test(start_paused = true)]
    async fn errors_other_than_disk_full_are_not_retried() {
        let rejected = retry_while_disk_full(
            Path::new("/data"),
            |_: &io::Error| {},
            || async { Err::<(), _>(io::ErrorKind::PermissionDenied.into()) },
        );
        assert_eq!(rejected.await.unwrap_err().kind(), io::ErrorKind::PermissionDenied);
    }
}
