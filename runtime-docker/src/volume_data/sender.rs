//! Sends the passes of one volume of a round.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::time::Instant;

use shoal_model::version::ShoalVersion;
use shoal_model::{FoundCopy, Timestamp};
use shoal_state::storage::RoundVolume;

use super::entry::Handle;
use super::index::Index;
use super::output::{Output, SpaceGuard};
use super::pass::{Access, Options, Pass};
use super::pipe::Pipe;
use super::record::{Header, RUNS_SINCE, Record};
use super::reserve::Reserve;
use super::root::Root;
use super::send::{Source, Survey};
use super::spool::Spool;
use super::walk::Devices;
use super::{Labels, reflink, stamp};
use crate::id_map::IdMap;

/// One volume of a round.
pub(super) struct Captured {
    pub(super) volume: RoundVolume,
    pub(super) root: Root,
    pub(super) labels: Labels,
    /// The indexes that the target may have: the one from the start of a round, and the newest.
    pub(super) indexes: Vec<Arc<Index>>,
}

impl Captured {
    fn newest(&self) -> Arc<Index> {
        self.indexes.last().cloned().unwrap_or_default()
    }

    fn advance(&mut self, index: Index) {
        self.indexes.truncate(1);
        self.indexes.push(Arc::new(index));
    }
}

/// A volume's directory in a snapshot.
pub(super) struct InSnapshot {
    pub(super) header: Header,
    pub(super) root: Handle,
}

/// A spool that is ready for the pause.
pub(super) struct PreparedSpool {
    spool: Spool,
    previous: Arc<Index>,
}

/// A pass that was made during the pause.
pub(super) struct InSpool {
    spool: Spool,
    pass: Pass,
}

pub(super) struct Sender<'a> {
    /// The position of the volume in its round.
    position: u64,
    captured: &'a mut Captured,
    ids: &'a IdMap,
    options: Options,
    /// The large files that were being written to during the last live pass.
    busy_files: Vec<File>,
}

impl<'a> Sender<'a> {
    /// Determines the target's current content.
    pub(super) fn start(
        position: usize,
        captured: &'a mut Captured,
        ids: &'a IdMap,
        receiver: ShoalVersion,
        pipe: &mut Pipe,
    ) -> io::Result<Self> {
        let options =
            Options { reflinks: reflink::directory(&captured.root), sends_runs: receiver >= RUNS_SINCE };
        let sender = Self { position: position as u64, captured, ids, options, busy_files: Vec::new() };

        let base = sender.source().agree_on_base(&sender.captured.indexes, true, pipe)?;
        sender.captured.indexes = vec![base];
        Ok(sender)
    }

    pub(super) fn root(&self) -> &Root {
        &self.captured.root
    }

    /// Fails unless the volume has the data that the round is meant to copy.
    pub(super) fn header(&self) -> io::Result<Header> {
        let found = FoundCopy::existing(stamp::read(&self.captured.root));
        let stamp = self.captured.volume.check_source(found, None).map_err(io::Error::other)?;
        Ok(Header { labels: self.captured.labels.clone(), stamp: Some(stamp) })
    }

    fn source(&self) -> Source<'_> {
        Source { root: self.root(), ids: self.ids, devices: Devices::Skip, options: self.options.clone() }
    }

    fn start_pass(&self, previous: Arc<Index>, access: Access, output: &mut dyn Output) -> io::Result<Pass> {
        let header = self.header()?;
        output.put(&Record::Volume(self.position))?;
        self.source().start_pass(header, previous, access, output)
    }

    pub(super) fn survey(&self, pipe: &mut Pipe) -> io::Result<Survey> {
        self.header()?;
        self.source().survey(&self.captured.newest(), pipe)
    }

    /// Sends a live pass, and returns whether the volume was unchanged.
    pub(super) fn send_live(&mut self, pipe: &mut Pipe) -> io::Result<bool> {
        let disk = self.options.reflinks.as_ref().map(Root::open).transpose()?;
        let output = &mut SpaceGuard { pipe, disk: disk.as_ref(), reserve: Reserve::COPY };
        let sent = self.start_pass(self.captured.newest(), Access::Live, output)?.finish(output)?;

        self.busy_files = sent.busy_files;
        self.captured.advance(sent.index);
        Ok(sent.is_unchanged)
    }

    /// Sends a pass from a snapshot that was taken after the time `at`.
    pub(super) fn send_snapshot(
        &mut self,
        volume: InSnapshot,
        at: Timestamp,
        pipe: &mut Pipe,
    ) -> io::Result<()> {
        let root = Root::of_handle(volume.root.try_clone()?);
        let source = Source { root: &root, ..self.source() };
        let output = &mut SpaceGuard { pipe, disk: Some(&volume.root), reserve: Reserve::COPY };
        output.put(&Record::Volume(self.position))?;

        let pass =
            source.start_pass(volume.header, self.captured.newest(), Access::Snapshot { at }, output)?;
        self.captured.advance(pass.finish(output)?.index);
        Ok(())
    }

    /// Creates a spool. With `has_dump`, it starts with a live pass.
    pub(super) fn prepare_spool(&mut self, has_dump: bool) -> io::Result<PreparedSpool> {
        let mut spool = Spool::new(&Root::private(self.root().home()))?;
        let mut previous = self.captured.newest();
        if has_dump {
            let sent = self.start_pass(previous, Access::Live, &mut spool)?.finish(&mut spool)?;
            previous = Arc::new(sent.index);
            self.busy_files = sent.busy_files;
        }

        // Creating a reflink or mapping a file writes out its dirty pages.
        for file in self.busy_files.drain(..) {
            file.sync_data()?;
        }
        Ok(PreparedSpool { spool, previous })
    }

    /// Makes the pass during the pause.
    pub(super) fn fill_spool(
        &self,
        prepared: PreparedSpool,
        deadline: Option<Instant>,
    ) -> io::Result<InSpool> {
        let PreparedSpool { mut spool, previous } = prepared;
        spool.deadline = deadline;
        let pass = self.start_pass(previous, Access::Paused, &mut spool)?;
        Ok(InSpool { spool, pass })
    }

    pub(super) fn send_spool(&mut self, volume: InSpool, pipe: &mut Pipe) -> io::Result<()> {
        self.captured.advance(volume.spool.replay(volume.pass, pipe)?);
        Ok(())
    }
}
