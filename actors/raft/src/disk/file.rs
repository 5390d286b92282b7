//! `Disk` backed by the file system. I/O runs on a dedicated thread so that no actor blocks.

use parking_lot::Mutex;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Read as _, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use tokio::sync::oneshot;

use super::interface::{BLOCK_BYTES, Disk, DiskFuture, FileStream};

/// Files are padded with zeros to a multiple of this size. Overwriting padding does not change the
/// file size, which makes the sync about twice as fast.
const AHEAD: u64 = 256 << 10;

type Job = Box<dyn FnOnce(&mut Worker) + Send>;
/// File name and content of the pending `lazy_write`, if any.
type Note = Option<(String, Vec<u8>)>;

/// A directory on the local file system.
#[derive(Clone)]
pub struct FileDisk {
    jobs: Sender<Job>,
    lazy_write: Arc<Mutex<Note>>,
}

struct Worker {
    dir: PathBuf,
    open: Option<Open>,
}

/// The file that is open for writing, and its length including padding.
struct Open {
    name: String,
    file: File,
    filled: u64,
}

impl FileDisk {
    /// Opens `dir`, creating it if needed, and restricts it to its owner.
    ///
    /// # Errors
    /// Returns an error if the directory cannot be created or the I/O thread cannot be started.
    pub fn open(dir: &Path) -> io::Result<Self> {
        fs::create_dir_all(dir)?;
        fs::set_permissions(dir, Permissions::from_mode(0o700))?;
        let mut worker = Worker { dir: dir.to_owned(), open: None };
        let (jobs, queue): (Sender<Job>, Receiver<Job>) = mpsc::channel();
        std::thread::Builder::new().name("disk".into()).spawn(move || {
            for job in queue {
                job(&mut worker);
            }
        })?;
        Ok(Self { jobs, lazy_write: Arc::default() })
    }

    fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce(&mut Worker) -> io::Result<T> + Send + 'static,
    ) -> DiskFuture<T> {
        let (tx, rx) = oneshot::channel();
        let sent = self.jobs.send(Box::new(move |worker| {
            let _ = tx.send(job(worker));
        }));
        Box::pin(async move {
            sent.map_err(|_| io::Error::other("the disk I/O thread has stopped"))?;
            rx.await.map_err(|_| io::Error::other("the disk I/O thread has stopped"))?
        })
    }
}

impl Disk for FileDisk {
    fn list(&self) -> DiskFuture<Vec<String>> {
        self.run(|worker| {
            let mut names = Vec::new();
            for entry in fs::read_dir(&worker.dir)? {
                if let Ok(name) = entry?.file_name().into_string() {
                    names.push(name);
                }
            }
            names.sort();
            Ok(names)
        })
    }

    fn read(&self, name: &str) -> DiskFuture<Vec<u8>> {
        let name = name.to_owned();
        self.run(move |worker| fs::read(worker.dir.join(name)))
    }

    fn read_at(&self, name: &str, offset: u64, len: usize) -> DiskFuture<Vec<u8>> {
        let name = name.to_owned();
        self.run(move |worker| {
            let mut bytes = vec![0; len];
            File::open(worker.dir.join(name))?.read_exact_at(&mut bytes, offset)?;
            Ok(bytes)
        })
    }

    fn stream(&self, name: &str) -> DiskFuture<FileStream> {
        let (name, disk) = (name.to_owned(), self.clone());
        let next_block = move |file: File| {
            disk.run(move |_| {
                let mut block = Vec::with_capacity(file.metadata()?.len().min(BLOCK_BYTES as u64) as usize);
                (&file).take(BLOCK_BYTES as u64).read_to_end(&mut block)?;
                Ok((!block.is_empty()).then(|| (Bytes::from(block), file)))
            })
        };
        let opened = self.run(move |worker| File::open(worker.dir.join(name)));
        Box::pin(async move { Ok(stream::try_unfold(opened.await?, next_block).fuse().boxed()) })
    }

    fn size(&self, name: &str) -> DiskFuture<u64> {
        let name = name.to_owned();
        self.run(move |worker| Ok(fs::metadata(worker.dir.join(name))?.len()))
    }

    fn write(&self, name: &str, offset: u64, bytes: Vec<u8>) -> DiskFuture<()> {
        let name = name.to_owned();
        self.run(move |worker| worker.write(&name, offset, &bytes))
    }

    fn replace(&self, name: &str, bytes: Vec<u8>) -> DiskFuture<()> {
        let name = name.to_owned();
        self.run(move |worker| worker.replace(&name, &bytes))
    }

    fn append(&self, name: &str, bytes: Vec<u8>) -> DiskFuture<()> {
        let name = name.to_owned();
        self.run(move |worker| {
            let mut file =
                OpenOptions::new().create(true).append(true).mode(0o600).open(worker.dir.join(name))?;
            file.write_all(&bytes)?;
            // One sync for a whole large file would delay the writes of the log.
            file.sync_data()
        })
    }

    fn rename(&self, from: &str, to: &str) -> DiskFuture<()> {
        let (from, to) = (from.to_owned(), to.to_owned());
        self.run(move |worker| {
            worker.open.take_if(|open| open.name == from || open.name == to);
            File::open(worker.dir.join(&from))?.sync_all()?;
            fs::rename(worker.dir.join(from), worker.dir.join(&to))?;
            worker.sync_parent_dir(&to)
        })
    }

    fn lazy_write(&self, name: &str, bytes: Vec<u8>) {
        let mut slot = self.lazy_write.lock();
        let waiting = slot.replace((name.to_owned(), bytes)).is_some();
        if waiting {
            return;
        }
        let slot = Arc::clone(&self.lazy_write);
        // If the thread has exited, the next durable operation reports the error.
        let _ = self.jobs.send(Box::new(move |worker| {
            let lazy_write = slot.lock().take();
            if let Some((name, bytes)) = lazy_write
                && let Err(error) = worker.lazy_write(&name, &bytes)
            {
                tracing::debug!(%error, name, "failed to write hint file");
            }
        }));
    }

    fn remove(&self, name: &str) -> DiskFuture<()> {
        let name = name.to_owned();
        self.run(move |worker| match fs::remove_file(worker.dir.join(&name)) {
            // Without a directory sync, the file may reappear after a power loss.
            Ok(()) => worker.sync_parent_dir(&name),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(error),
        })
    }
}

impl Worker {
    fn write(&mut self, name: &str, offset: u64, bytes: &[u8]) -> io::Result<()> {
        if self.open.as_ref().is_none_or(|open| open.name != name) {
            let file = OpenOptions::new().write(true).open(self.dir.join(name))?;
            let filled = file.metadata()?.len();
            self.open = Some(Open { name: name.to_owned(), file, filled });
        }
        let Some(open) = &mut self.open else {
            return Err(io::Error::other(format!("raft file {name} is not open for writing")));
        };
        let end = offset + bytes.len() as u64;
        if end > open.filled {
            let filled = end.next_multiple_of(AHEAD);
            let mut padded = Vec::with_capacity((filled - offset) as usize);
            padded.extend_from_slice(bytes);
            padded.resize((filled - offset) as usize, 0);
            match open.file.write_all_at(&padded, offset) {
                Ok(()) => open.filled = filled,
                // There may still be space for the data without the padding.
                Err(_) => open.file.write_all_at(bytes, offset)?,
            }
        } else {
            open.file.write_all_at(bytes, offset)?;
        }
        open.file.sync_data()
    }

    fn replace(&mut self, name: &str, bytes: &[u8]) -> io::Result<()> {
        if self.open.as_ref().is_some_and(|open| open.name == name) {
            self.open = None;
        }
        let temporary = self.dir.join(format!("{name}.tmp"));
        let written = (|| {
            let mut file =
                OpenOptions::new().create(true).write(true).truncate(true).mode(0o600).open(&temporary)?;
            file.write_all(bytes)?;
            file.sync_all()?;
            fs::rename(&temporary, self.dir.join(name))?;
            self.sync_parent_dir(name)
        })();
        if written.is_err() {
            // Free the space, since the write may have failed on a full disk.
            let _ = fs::remove_file(&temporary);
        }
        written
    }

    fn sync_parent_dir(&self, name: &str) -> io::Result<()> {
        let file = self.dir.join(name);
        File::open(file.parent().unwrap_or(&self.dir))?.sync_all()
    }

    fn lazy_write(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let file = OpenOptions::new()
            .create(true)
            .write(true)
            .truncate(false)
            .mode(0o600)
            .open(self.dir.join(name))?;
        file.write_all_at(bytes, 0)
    }
}
