//! Disk wrapper that rejects writes once Raft has stopped, so that its files can be removed safely.

use std::io;
use std::sync::Arc;

use tokio::sync::Semaphore;

use crate::disk::{Disk, DiskFuture, FileStream};

/// Maximum number of concurrent write operations. Further operations wait.
const CHANGES_MAX: u32 = 64;

/// Forwards operations to another disk, and rejects writes after `close`.
pub(crate) struct WriteGate {
    disk: Arc<dyn Disk>,
    changes: Arc<Semaphore>,
}

impl WriteGate {
    pub(crate) fn new(disk: Arc<dyn Disk>) -> Self {
        Self { disk, changes: Arc::new(Semaphore::new(CHANGES_MAX as usize)) }
    }

    /// Rejects further writes and waits for those in progress.
    pub(crate) async fn close(&self) {
        // Writes that are already queued finish first. An error means the gate is already closed.
        let _all = self.changes.acquire_many(CHANGES_MAX).await;
        self.changes.close();
        // The disk runs operations in order, so this also waits for writes whose callers were
        // cancelled.
        let _ = self.disk.list().await;
    }

    fn change(
        &self,
        change: impl FnOnce(Arc<dyn Disk>) -> DiskFuture<()> + Send + 'static,
    ) -> DiskFuture<()> {
        let (disk, changes) = (Arc::clone(&self.disk), Arc::clone(&self.changes));
        Box::pin(async move {
            let _permit = changes.acquire().await.map_err(|_| io::Error::other("raft has stopped"))?;
            change(disk).await
        })
    }
}

impl Disk for WriteGate {
    fn list(&self) -> DiskFuture<Vec<String>> {
        self.disk.list()
    }

    fn read(&self, name: &str) -> DiskFuture<Vec<u8>> {
        self.disk.read(name)
    }

    fn read_at(&self, name: &str, offset: u64, len: usize) -> DiskFuture<Vec<u8>> {
        self.disk.read_at(name, offset, len)
    }

    fn stream(&self, name: &str) -> DiskFuture<FileStream> {
        self.disk.stream(name)
    }

    fn write(&self, name: &str, offset: u64, bytes: Vec<u8>) -> DiskFuture<()> {
        let name = name.to_owned();
        self.change(move |disk| disk.write(&name, offset, bytes))
    }

    fn replace(&self, name: &str, bytes: Vec<u8>) -> DiskFuture<()> {
        let name = name.to_owned();
        self.change(move |disk| disk.replace(&name, bytes))
    }

    fn append(&self, name: &str, bytes: Vec<u8>) -> DiskFuture<()> {
        let name = name.to_owned();
        self.change(move |disk| disk.append(&name, bytes))
    }

    fn rename(&self, from: &str, to: &str) -> DiskFuture<()> {
        let (from, to) = (from.to_owned(), to.to_owned());
        self.change(move |disk| disk.rename(&from, &to))
    }

    fn lazy_write(&self, name: &str, bytes: Vec<u8>) {
        if !self.changes.is_closed() {
            self.disk.lazy_write(name, bytes);
        }
    }

    fn remove(&self, name: &str) -> DiskFuture<()> {
        let name = name.to_owned();
        self.change(move |disk| disk.remove(&name))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::disk::FileDisk;

    #[tokio::test]
    async fn close_waits_for_pending_writes_and_rejects_new_ones() {
        let dir = tempfile::tempdir().unwrap();
        let write_gate = Arc::new(WriteGate::new(Arc::new(FileDisk::open(dir.path()).unwrap())));
        let started = tokio::spawn(write_gate.replace("begun", vec![1; 1 << 20]));
        tokio::task::yield_now().await;
        write_gate.close().await;
        assert_eq!(write_gate.list().await.unwrap(), ["begun"]);
        started.await.unwrap().unwrap();
        let error = write_gate.replace("late", vec![1]).await.unwrap_err();
        assert!(error.to_string().contains("stopped"), "{error}");
        write_gate.write("begun", 0, vec![2]).await.unwrap_err();
        write_gate.remove("begun").await.unwrap_err();
        write_gate.lazy_write("noted", vec![1]);
        tokio::time::timeout(Duration::from_secs(5), write_gate.close()).await.unwrap();
        assert_eq!(write_gate.list().await.unwrap(), ["begun"]);
        assert_eq!(write_gate.read_at("begun", 0, 1).await.unwrap(), [1]);
    }
}
