//! Progress reports of downloads. Managers and clients take each new status message of a task as
//! progress, so the message must change while bytes arrive, and only then.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use shoal_agent::task::Progress;
use shoal_model::units::format_size;
use shoal_state::storage::{CountedReader, DataReader};
use tokio::time::{Instant, timeout};

/// Minimum interval between reports of bytes. Each report is a write to the Raft log.
pub(super) const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// Formats an amount such as `1.2 GB in 95 s`. The time tells reports with the same rounded size apart.
pub(super) fn amount(bytes: u64, elapsed: Duration) -> String {
    format!("{} in {} s", format_size(bytes as f64), elapsed.as_secs())
}

/// Counts the bytes of all images that arrive from other nodes. Tasks share transfers and queue for
/// them, so each transfer is progress for all that wait.
#[derive(Clone, Default)]
pub(super) struct ReceivedBytes(Arc<AtomicU64>);

impl ReceivedBytes {
    pub(super) fn counting(&self, archive: Box<dyn DataReader>) -> Box<dyn DataReader> {
        let total = Arc::clone(&self.0);
        let count = move |bytes: u64| {
            total.fetch_add(bytes, Ordering::Relaxed);
        };
        Box::new(CountedReader { reader: archive, count })
    }

    /// Runs `transfer`, and reports the bytes that arrive meanwhile.
    pub(super) async fn report_during<T>(&self, progress: &Progress, mut transfer: BoxFuture<'_, T>) -> T {
        let started = Instant::now();
        let initial = self.0.load(Ordering::Relaxed);
        let mut reported = 0;

        loop {
            if let Ok(result) = timeout(REPORT_INTERVAL, &mut transfer).await {
                return result;
            }

            let bytes = self.0.load(Ordering::Relaxed) - initial;
            if bytes > reported {
                reported = bytes;
                progress(format!("receiving the image: {}", amount(bytes, started.elapsed())));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use shoal_state::storage::StreamError;

    use super::*;

    struct SlowArchive;

    impl DataReader for SlowArchive {
        fn read(&mut self) -> BoxFuture<'_, Result<Option<Vec<u8>>, StreamError>> {
            Box::pin(async {
                tokio::time::sleep(REPORT_INTERVAL * 10).await;
                Ok(Some(vec![0; 100]))
            })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn transfer_is_reported_only_after_new_bytes() {
        let (sender, reports) = std::sync::mpsc::channel();
        let progress: Progress = Arc::new(move |line| sender.send(line).unwrap());
        let received = ReceivedBytes::default();
        let mut archive = received.counting(Box::new(SlowArchive));

        let transfer = async {
            for _ in 0..3 {
                archive.read().await.unwrap();
            }
        };
        received.report_during(&progress, Box::pin(transfer)).await;

        assert_eq!(reports.try_iter().count(), 2);
    }
}
