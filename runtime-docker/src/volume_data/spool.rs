//! Holds passes on the source's own disk, so that paused containers never wait for the network.

use std::fs::File;
use std::io::{self, BufWriter, ErrorKind, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Instant;

use rustix::fs::{Mode, OFlags};

use super::index::Index;
use super::pipe::Pipe;
use super::record::Record;
use super::reserve::Reserve;
use super::send::{Deferred, OPEN_FILES_MAX, Output};

const BUFFER_BYTES: usize = 256 << 10;

/// The records of one volume. Its files have no names, so a crash leaves nothing behind.
pub(super) struct Spool {
    dir: PathBuf,
    file: BufWriter<File>,
    length: u64,
    reserve: Reserve,
    reflinks: Vec<Reflink>,
    pub(super) has_reflinks: bool,
    /// The time after which every operation fails with [`ErrorKind::TimedOut`].
    pub(super) deadline: Option<Instant>,
}

/// The content of a large file, as it was during the pass.
struct Reflink {
    /// The position in the spool at which the data belongs.
    position: u64,
    file: File,
    deferred: Deferred,
}

fn unnamed_file(dir: &Path) -> io::Result<File> {
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    Ok(rustix::fs::open(dir, flags, Mode::RUSR | Mode::WUSR)?.into())
}

impl Spool {
    /// Creates a spool on the file system of `dir`.
    pub(super) fn new(dir: &Path) -> io::Result<Self> {
        let file = unnamed_file(dir)?;
        Ok(Self {
            has_reflinks: rustix::fs::ioctl_ficlone(&unnamed_file(dir)?, &file).is_ok(),
            dir: dir.to_owned(),
            file: BufWriter::with_capacity(BUFFER_BYTES, file),
            length: 0,
            reserve: Reserve::COPY,
            reflinks: Vec::new(),
            deadline: None,
        })
    }

    /// Sends all records, and completes the index of the last pass.
    pub(super) fn replay(self, index: &mut Index, pipe: &mut Pipe) -> io::Result<()> {
        let file = self.file.into_inner().map_err(io::IntoInnerError::into_error)?;
        let mut buffer = Vec::new();
        let mut position = 0;
        let mut send_until = |end: u64, pipe: &mut Pipe| {
            while position < end {
                buffer.resize((end - position).min(BUFFER_BYTES as u64) as usize, 0);
                file.read_exact_at(&mut buffer, position)?;
                pipe.send(&buffer)?;
                position += buffer.len() as u64;
            }
            io::Result::Ok(())
        };

        for reflink in self.reflinks {
            send_until(reflink.position, pipe)?;
            reflink.deferred.send(&reflink.file, index, pipe)?;
        }
        send_until(self.length, pipe)
    }
}

impl Output for Spool {
    fn put(&mut self, record: &Record) -> io::Result<()> {
        self.check()?;
        let bytes = record.encode()?;
        self.reserve.charge(self.file.get_ref(), bytes.len() as u64)?;
        self.length += bytes.len() as u64;
        self.file.write_all(&bytes)
    }

    fn check(&self) -> io::Result<()> {
        if self.deadline.is_some_and(|it| Instant::now() >= it) {
            Err(ErrorKind::TimedOut.into())
        } else {
            Ok(())
        }
    }

    fn defer(&mut self, file: &File, deferred: Deferred) -> bool {
        if !self.has_reflinks || self.reflinks.len() >= OPEN_FILES_MAX {
            return false;
        }

        let Ok(clone) = unnamed_file(&self.dir) else { return false };
        if rustix::fs::ioctl_ficlone(&clone, file).is_err() {
            return false;
        }

        self.reflinks.push(Reflink { position: self.length, file: clone, deferred });
        true
    }
}
