//! Disks with fault injection.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

pub(super) use crate::disk::FaultyDisk;
use crate::disk::{Disk, DiskFuture, FileStream, stream_of};

/// In-memory disk.
#[derive(Clone, Default)]
pub(crate) struct MemDisk {
    pub(crate) files: Arc<Mutex<BTreeMap<String, Vec<u8>>>>,
    /// If set, the next write stores only this many bytes and then fails, as in a power loss.
    pub(super) tear: Arc<Mutex<Option<usize>>>,
    pub(crate) full: Arc<AtomicBool>,
    /// Whether appended data is stored with a flipped bit.
    pub(crate) corrupts: Arc<AtomicBool>,
}

fn not_found() -> io::Error {
    io::ErrorKind::NotFound.into()
}

impl MemDisk {
    fn done<T: Send + 'static>(result: io::Result<T>) -> DiskFuture<T> {
        Box::pin(async move { result })
    }

    fn is_full(&self) -> bool {
        self.full.load(Ordering::SeqCst)
    }
}

impl Disk for MemDisk {
    fn list(&self) -> DiskFuture<Vec<String>> {
        Self::done(Ok(self.files.lock().keys().cloned().collect()))
    }

    fn read(&self, name: &str) -> DiskFuture<Vec<u8>> {
        Self::done(self.files.lock().get(name).cloned().ok_or_else(not_found))
    }

    fn read_at(&self, name: &str, offset: u64, len: usize) -> DiskFuture<Vec<u8>> {
        let at = usize::try_from(offset).unwrap();
        let files = self.files.lock();
        Self::done(
            files.get(name).and_then(|file| file.get(at..at + len)).map(<[u8]>::to_vec).ok_or_else(not_found),
        )
    }

    fn stream(&self, name: &str) -> DiskFuture<FileStream> {
        Self::done(self.files.lock().get(name).cloned().map(stream_of).ok_or_else(not_found))
    }

    fn write(&self, name: &str, offset: u64, bytes: Vec<u8>) -> DiskFuture<()> {
        let mut files = self.files.lock();
        let Some(file) = files.get_mut(name) else { return Self::done(Err(not_found())) };
        let torn = self.tear.lock().take();
        let full = self.is_full().then_some(bytes.len() / 2);
        let count = torn.or(full).unwrap_or(bytes.len()).min(bytes.len());
        let at = usize::try_from(offset).unwrap();
        file.resize(file.len().max(at + count), 0);
        file[at..at + count].copy_from_slice(&bytes[..count]);
        Self::done(match (torn, full) {
            (Some(_), _) => Err(io::Error::other("simulated power loss")),
            (_, Some(_)) => Err(io::ErrorKind::StorageFull.into()),
            _ => Ok(()),
        })
    }

    fn replace(&self, name: &str, bytes: Vec<u8>) -> DiskFuture<()> {
        if self.is_full() {
            return Self::done(Err(io::ErrorKind::StorageFull.into()));
        }
        self.files.lock().insert(name.to_owned(), bytes);
        Self::done(Ok(()))
    }

    fn append(&self, name: &str, mut bytes: Vec<u8>) -> DiskFuture<()> {
        if self.is_full() {
            return Self::done(Err(io::ErrorKind::StorageFull.into()));
        }
        if let Some(last) = bytes.last_mut() {
            *last ^= u8::from(self.corrupts.load(Ordering::SeqCst));
        }
        self.files.lock().entry(name.to_owned()).or_default().extend(bytes);
        Self::done(Ok(()))
    }

    fn rename(&self, from: &str, to: &str) -> DiskFuture<()> {
        let mut files = self.files.lock();
        let Some(file) = files.remove(from) else { return Self::done(Err(not_found())) };
        files.insert(to.to_owned(), file);
        Self::done(Ok(()))
    }

    fn lazy_write(&self, name: &str, bytes: Vec<u8>) {
        self.files.lock().insert(name.to_owned(), bytes);
    }

    fn remove(&self, name: &str) -> DiskFuture<()> {
        self.files.lock().remove(name);
        Self::done(Ok(()))
    }
}
