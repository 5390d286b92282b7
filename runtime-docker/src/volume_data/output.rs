//! The destinations of a pass's records.

use std::io;

use super::entry::Handle;
use super::pipe::Pipe;
use super::record::Record;
use super::reserve::Reserve;

/// Where the records of a pass go.
pub(super) trait Output {
    fn put(&mut self, record: &Record) -> io::Result<()>;

    /// Fails if the pass has to end.
    fn check(&self) -> io::Result<()>;

    /// Shows the target that the source is still working.
    fn keep_alive(&mut self) -> io::Result<()> {
        self.check()
    }

    /// Returns the present position, if data can be inserted there later.
    fn position(&self) -> Option<u64> {
        None
    }
}

impl Output for Pipe {
    fn put(&mut self, record: &Record) -> io::Result<()> {
        self.send(&record.encode()?)
    }

    fn check(&self) -> io::Result<()> {
        Self::check(self)
    }

    fn keep_alive(&mut self) -> io::Result<()> {
        self.put(&Record::KeepAlive)?;
        self.flush()
    }
}

/// Ends a pass before its snapshot or its reflinks fill the source's disk with overwritten data.
pub(super) struct SpaceGuard<'a> {
    pub(super) pipe: &'a mut Pipe,
    /// `None` if the pass holds no space.
    pub(super) disk: Option<&'a Handle>,
    pub(super) reserve: Reserve,
}

impl Output for SpaceGuard<'_> {
    fn put(&mut self, record: &Record) -> io::Result<()> {
        if let (Record::Data { data, .. }, Some(disk)) = (record, self.disk) {
            self.reserve.charge(&disk.0, data.len() as u64)?;
        }
        self.pipe.put(record)
    }

    fn check(&self) -> io::Result<()> {
        Pipe::check(self.pipe)
    }

    fn keep_alive(&mut self) -> io::Result<()> {
        self.pipe.keep_alive()
    }
}
