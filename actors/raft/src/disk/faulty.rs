//! A disk wrapper that injects faults, for tests.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::interface::{Disk, DiskFuture, FileStream};

/// Disk wrapper that can simulate a full disk, a slow disk or a killed process.
pub struct FaultyDisk {
    disk: Arc<dyn Disk>,
    pub full: AtomicBool,
    pub slow_ms: AtomicU64,
    /// Whether the process was killed. Locked while submitting an operation, so that none is
    /// submitted after `end`.
    gone: Mutex<bool>,
}

impl FaultyDisk {
    pub fn new(disk: Arc<dyn Disk>) -> Arc<Self> {
        let (full, slow_ms) = (AtomicBool::new(false), AtomicU64::new(0));
        Arc::new(Self { disk, full, slow_ms, gone: Mutex::new(false) })
    }

    /// Simulates process exit: waits for pending writes and rejects new ones.
    #[cfg(test)]
    pub(crate) async fn end(&self) {
        *self.gone.lock() = true;
        // The disk runs operations in order, so this waits for all earlier ones.
        self.disk.list().await.unwrap();
    }

    fn begin(&self, operation: impl FnOnce() -> DiskFuture<()>) -> DiskFuture<()> {
        let gone = self.gone.lock();
        if *gone {
            return Box::pin(async { Err(io::Error::other("simulated process exit")) });
        }
        operation()
    }

    fn faulty(&self, operation: impl FnOnce() -> DiskFuture<()>) -> DiskFuture<()> {
        if self.full.load(Ordering::SeqCst) {
            return Box::pin(async { Err(io::ErrorKind::StorageFull.into()) });
        }
        let slow = Duration::from_millis(self.slow_ms.load(Ordering::SeqCst));
        let operation = self.begin(operation);
        Box::pin(async move {
            tokio::time::sleep(slow).await;
            operation.await
        })
    }
}

impl Disk for FaultyDisk {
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
        self.faulty(|| self.disk.write(name, offset, bytes))
    }

    fn replace(&self, name: &str, bytes: Vec<u8>) -> DiskFuture<()> {
        self.faulty(|| self.disk.replace(name, bytes))
    }

    fn append(&self, name: &str, bytes: Vec<u8>) -> DiskFuture<()> {
        self.faulty(|| self.disk.append(name, bytes))
    }

    fn rename(&self, from: &str, to: &str) -> DiskFuture<()> {
        self.faulty(|| self.disk.rename(from, to))
    }

    fn lazy_write(&self, name: &str, bytes: Vec<u8>) {
        let gone = self.gone.lock();
        if !*gone {
            self.disk.lazy_write(name, bytes);
        }
    }

    fn remove(&self, name: &str) -> DiskFuture<()> {
        self.begin(|| self.disk.remove(name))
    }
}
