//! Holds passes on the source's own disk, so that paused containers never wait for the network.

use std::fs::File;
use std::io::{self, BufWriter, ErrorKind, Write as _};
use std::os::unix::fs::FileExt as _;
use std::time::Instant;

use super::index::Index;
use super::output::Output;
use super::pass::Pass;
use super::pipe::Pipe;
use super::record::Record;
use super::reflink::unnamed_file;
use super::reserve::Reserve;
use super::root::Root;

const BUFFER_BYTES: usize = 256 << 10;

/// The records of one volume. Its file has no name, so a crash leaves nothing behind.
pub(super) struct Spool {
    file: BufWriter<File>,
    length: u64,
    reserve: Reserve,
    /// The time after which every operation fails with [`ErrorKind::TimedOut`].
    pub(super) deadline: Option<Instant>,
}

impl Spool {
    /// Creates a spool on the file system of `dir`.
    pub(super) fn new(dir: &Root) -> io::Result<Self> {
        let file = unnamed_file(dir)?;
        Ok(Self {
            file: BufWriter::with_capacity(BUFFER_BYTES, file),
            length: 0,
            reserve: Reserve::COPY,
            deadline: None,
        })
    }

    /// Sends all records, finishes the last pass, and returns its index.
    pub(super) fn replay(self, mut pass: Pass, pipe: &mut Pipe) -> io::Result<Index> {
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

        for deferred in std::mem::take(&mut pass.deferred) {
            send_until(deferred.position, pipe)?;
            pass.send_deferred(deferred, pipe)?;
        }
        send_until(self.length, pipe)?;
        Ok(pass.finish(pipe)?.index)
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

    fn position(&self) -> Option<u64> {
        Some(self.length)
    }
}
