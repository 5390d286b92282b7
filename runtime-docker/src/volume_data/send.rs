//! Sends a pass: the entries of a volume, and the data that the target lacks according to the
//! [`Index`] of the previous pass. Moves, replicas and backups all copy with passes.

use std::io::{self, ErrorKind};
use std::sync::Arc;

use super::entry::invalid;
use super::index::{Fingerprint, Index, fingerprint, receive_listing, stamp, summarize};
use super::output::Output;
use super::pass::{Access, KEEP_ALIVE_ENTRIES, Options, Pass};
use super::pipe::Pipe;
use super::record::{Header, Record, take};
use super::root::Root;
use super::snapshot::is_included;
use super::walk::{Devices, walk, walk_with};
use crate::id_map::IdMap;

/// A volume on the source.
pub(super) struct Source<'a> {
    pub(super) root: &'a Root,
    pub(super) ids: &'a IdMap,
    pub(super) devices: Devices,
    pub(super) options: Options,
}

/// The result of a walk that reads no data.
pub(super) struct Survey {
    pub(super) is_unchanged: bool,
    /// Whether a snapshot would have all entries.
    pub(super) fits_snapshot: bool,
}

impl<'a> Source<'a> {
    pub(super) fn of_move(root: &'a Root, ids: &'a IdMap) -> Self {
        Self { root, ids, devices: Devices::Reject, options: Options::default() }
    }

    /// Returns the index of the target's files: the one of `known` that it names, or else its
    /// listing.
    pub(super) fn agree_on_base(
        &self,
        known: &[Arc<Index>],
        allows_listing: bool,
        pipe: &mut Pipe,
    ) -> io::Result<Arc<Index>> {
        let base = u64::from_le_bytes(take(pipe)?);
        if let Some(index) = known.iter().find(|index| base != 0 && index.summary.pass == base) {
            pipe.put(&Record::Base(None))?;
            pipe.flush()?;
            return Ok(Arc::clone(index));
        }
        if !allows_listing {
            // This error makes the leader continue a move with live passes.
            return Err(io::Error::new(ErrorKind::BrokenPipe, "an earlier pass was interrupted"));
        }
        pipe.put(&Record::Base(Some(summarize(self.root, self.ids)?.bytes)))?;
        pipe.flush()?;
        receive_listing(pipe).map(Arc::new)
    }

    /// Compares the metadata of all entries with an index.
    pub(super) fn survey(&self, index: &Index, pipe: &mut Pipe) -> io::Result<Survey> {
        let mut survey = Survey { is_unchanged: true, fits_snapshot: true };
        let mut listing = Fingerprint::default();
        let mut entries = 0u64;
        walk(self.root, self.ids, |found| {
            survey.fits_snapshot &= is_included(found.handle);
            if survey.is_unchanged {
                let known = index.get(fingerprint(&[&found.entry.path])).and_then(|it| it.stamp);
                survey.is_unchanged = !found.is_indexed() || known == Some(stamp(&found.status));
                listing.add_entry(&found.entry);
            }

            entries += 1;
            if entries.is_multiple_of(KEEP_ALIVE_ENTRIES) { pipe.keep_alive() } else { pipe.check() }
        })?;

        survey.is_unchanged &= listing.finish() == index.summary.listing;
        Ok(survey)
    }

    /// Sends a pass, except for the data of deferred files and its end.
    pub(super) fn start_pass(
        &self,
        header: Header,
        previous: Arc<Index>,
        access: Access,
        output: &mut dyn Output,
    ) -> io::Result<Pass> {
        let mut pass = Pass::new(self.root, self.options.clone(), previous, access)?;
        output.put(&Record::Begin(header))?;
        walk_with(self.root, self.ids, self.devices, |found| pass.visit(found, output))?;
        Ok(pass)
    }

    /// Sends one pass of a move, except for the closing [`Record::Result`], and returns its index.
    /// A final pass also checks that nothing has changed while it ran.
    pub(super) fn send_for_move(
        &self,
        header: Header,
        previous: Option<Arc<Index>>,
        is_final: bool,
        pipe: &mut Pipe,
    ) -> io::Result<Index> {
        // Reading everything again would keep the tasks stopped for too long.
        let previous = self.agree_on_base(previous.as_slice(), !is_final, pipe)?;
        let access = if is_final { Access::Paused } else { Access::Live };
        let sent = self.start_pass(header, previous, access, pipe)?.finish(pipe)?;
        pipe.flush()?;
        if is_final {
            let mut later = Fingerprint::default();
            walk(self.root, self.ids, |found| {
                later.add_stamp(found);
                pipe.check()
            })?;
            if later.finish() != sent.stamps.finish() {
                return Err(invalid(
                    "the volume changed although its tasks were stopped: stop its other writers",
                ));
            }
        }
        Ok(sent.index)
    }
}
