//! Stores one replica on the target, so that a crash at any moment leaves a usable recovery point.
//!
//! The replica's directory has these entries:
//!
//! - `data`: the files.
//! - `point`: describes the newest committed recovery point. Until there is one, passes are written
//!   to `data` directly.
//! - `journal-N`: one pass each. Those that `point` covers are applied in order and then deleted.
//! - `next`: the point of a round that is being committed. It counts once the round's marker exists
//!   in the directory of commits, which makes a round of several volumes atomic.
//! - `emptying`: describes the last time that the volume has lost all its files.
//! - `probe`: tests whether the file system accepts an entry, before its journal is committed.

#![allow(clippy::disallowed_methods, reason = "only the daemon writes the files next to a replica's data")]

use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, ErrorKind, Read, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use shoal_state::protection::{Emptying, RecoveryPoint};

use super::entry::{Entry, Handle, Kind, NANOS_PER_SECOND, at, invalid};
use super::receive::{Received, Sink, apply_pass, read_pass, verify};
use super::record::{Change, Header, Record, Summary};
use super::reserve::{ENTRY_BYTES, Reserve};
use super::root::Root;
use super::tree::{Tree, split};
use super::{Labels, owners};
use crate::durable::sync_path;
use crate::id_map::IdMap;

const JOURNAL_PREFIX: &str = "journal-";
const BUFFER_BYTES: usize = 256 << 10;
/// A size that every supported file system allows.
const USUAL_FILE_BYTES_MAX: u64 = 1 << 40;

/// The content of `point` and `next`, as JSON.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct StoredPoint {
    pub(super) point: RecoveryPoint,
    pub(super) labels: Labels,
    pub(super) summary: Summary,
    /// The journals with lower numbers belong to this point.
    pub(super) journals_end: u64,
    /// The name of the round's marker.
    pub(super) commit: String,
}

/// A pass that has been written to a journal.
pub(super) struct JournaledPass {
    pub(super) received: Received,
    /// The space that applying it may need for new entries.
    pub(super) entry_bytes: u64,
}

#[derive(Clone)]
pub(super) struct Replica {
    dir: PathBuf,
    commits: PathBuf,
}

fn absent_is_ok(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// Returns `None` for a missing file, and for one that a crash has left incomplete. A complete
/// file with an unknown layout is an error, because the journals may belong to it.
fn read_point(path: &Path) -> io::Result<Option<StoredPoint>> {
    let bytes = match fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        bytes => bytes?,
    };
    match serde_json::from_slice(&bytes) {
        Ok(stored) => Ok(Some(stored)),
        Err(error) if error.is_eof() || error.is_syntax() => Ok(None),
        Err(error) => {
            Err(io::Error::new(ErrorKind::InvalidData, format!("failed to read {}: {error}", path.display())))
        }
    }
}

impl Replica {
    /// `store` is the directory of all replicas of a node. The name must be that of a volume.
    pub(super) fn new(store: &Path, volume: &str) -> Self {
        Self { dir: store.join("volumes").join(volume), commits: store.join("commits") }
    }

    pub(super) fn data(&self) -> Root {
        Root::private(self.data_path())
    }

    pub(super) fn data_path(&self) -> PathBuf {
        self.dir.join("data")
    }

    /// Creates the directories. Other users cannot enter them, because the data can have set-ID
    /// files.
    pub(super) fn create(&self) -> io::Result<()> {
        if self.data_path().try_exists()? {
            return Ok(());
        }
        let create = |dir: &Path| fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
        create(&self.commits)?;
        create(&self.data_path())
    }

    /// Returns the numbers of the journals, in order.
    fn journals(&self) -> io::Result<Vec<u64>> {
        let mut numbers = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let name = entry?.file_name();
            numbers.extend(name.to_str().and_then(|it| it.strip_prefix(JOURNAL_PREFIX)?.parse::<u64>().ok()));
        }
        numbers.sort_unstable();
        Ok(numbers)
    }

    fn journal(&self, number: u64) -> PathBuf {
        self.dir.join(format!("{JOURNAL_PREFIX}{number}"))
    }

    /// Completes or undoes an interrupted round, and returns the committed point.
    pub(super) fn recover(&self) -> io::Result<Option<StoredPoint>> {
        if !self.data_path().try_exists()? {
            // The data has become a volume.
            self.remove()?;
            return Ok(None);
        }

        let next = self.dir.join("next");
        let point = self.dir.join("point");
        match read_point(&next)? {
            Some(stored) if self.commits.join(&stored.commit).try_exists()? => {
                fs::rename(&next, &point)?;
                sync_path(&self.dir)?;
            }
            _ => absent_is_ok(fs::remove_file(next))?,
        }

        let stored = read_point(&point)?;
        let end = stored.as_ref().map_or(0, |stored| stored.journals_end);
        for number in self.journals()?.into_iter().filter(|number| *number >= end) {
            fs::remove_file(self.journal(number))?;
        }
        Ok(stored)
    }

    /// Writes a pass to a new journal.
    pub(super) fn write_journal(
        &self,
        number: u64,
        ids: &IdMap,
        input: &mut impl Read,
    ) -> io::Result<JournaledPass> {
        let file = BufWriter::with_capacity(BUFFER_BYTES, File::create_new(self.journal(number))?);
        let mut journal =
            Journal { file, probe: self.dir.join("probe"), ids, reserve: Reserve::REPLICA, new_entries: 0 };

        journal.write(&Record::Begin(Header::default()))?;
        let received = read_pass(input, &mut journal)?;
        journal.write(&Record::End(received.summary))?;
        journal.file.flush()?;

        Ok(JournaledPass { received, entry_bytes: journal.new_entries.saturating_mul(ENTRY_BYTES) })
    }

    /// Returns the size of all journals. Applying them needs at most that much for data.
    pub(super) fn journal_bytes(&self) -> io::Result<u64> {
        self.journals()?.into_iter().map(|number| Ok(fs::metadata(self.journal(number))?.len())).sum()
    }

    /// Fails unless `bytes` fit on the disk.
    pub(super) fn require_space(&self, bytes: u64) -> io::Result<()> {
        Reserve::REPLICA.require(&Handle::open_trusted(&self.dir)?.0, bytes)
    }

    /// Makes new points and their journals durable, and commits all of them at once.
    pub(super) fn commit(points: &[(&Self, StoredPoint)]) -> io::Result<()> {
        let Some((first, StoredPoint { commit, .. })) = points.first() else { return Ok(()) };
        for (replica, stored) in points {
            for number in replica.journals()?.into_iter().filter(|it| *it < stored.journals_end) {
                sync_path(replica.journal(number))?;
            }

            let mut next = File::create(replica.dir.join("next"))?;
            next.write_all(&serde_json::to_vec(stored)?)?;
            next.sync_all()?;
            sync_path(&replica.dir)?;
        }

        let marker = first.commits.join(commit);
        File::create(&marker)?.sync_all()?;
        sync_path(&first.commits)?;

        for (replica, _) in points {
            replica.recover()?;
        }
        fs::remove_file(marker)
    }

    /// Applies the journals of `stored`, and checks that the data then is that of the point.
    pub(super) fn update(&self, stored: &StoredPoint, ids: &IdMap) -> io::Result<()> {
        for number in self.journals()?.into_iter().filter(|number| *number < stored.journals_end) {
            let mut input = BufReader::with_capacity(BUFFER_BYTES, File::open(self.journal(number))?);
            // The space was checked before the commit, and only this step makes the data usable
            // again.
            let tree = Tree::new(&self.data(), true)?.with_reserve(Reserve::NONE).flushing_changes();
            apply_pass(tree, ids, &mut input)?;

            fs::remove_file(self.journal(number))?;
            // A journal must not be repeated after the next one has begun.
            sync_path(&self.dir)?;
        }

        verify(&self.data(), ids, &stored.summary)
    }

    /// A damaged record counts as absent, so that the files are kept again.
    pub(super) fn emptying(&self) -> Option<Emptying> {
        serde_json::from_slice(&fs::read(self.dir.join("emptying")).ok()?).ok()
    }

    pub(super) fn set_emptying(&self, emptying: &Emptying) -> io::Result<()> {
        let mut file = File::create(self.dir.join("emptying"))?;
        file.write_all(&serde_json::to_vec(emptying)?)?;
        file.sync_all()
    }

    /// Gives up the point. The files stay, so that the next round only sends the differences.
    pub(super) fn discard_point(&self) -> io::Result<()> {
        absent_is_ok(fs::remove_file(self.dir.join("point")))?;
        absent_is_ok(sync_path(&self.dir))
    }

    pub(super) fn remove(&self) -> io::Result<()> {
        absent_is_ok(fs::remove_file(self.dir.join("next")))?;
        self.discard_point()?;
        absent_is_ok(fs::remove_dir_all(&self.dir))
    }
}

/// Rejects the entries that could not be applied, while the previous point is still intact.
struct Journal<'a> {
    file: BufWriter<File>,
    probe: PathBuf,
    ids: &'a IdMap,
    reserve: Reserve,
    new_entries: u64,
}

impl Journal<'_> {
    /// Requires that the file system can store a file or a directory. Only unusual ones are tried.
    fn check(&self, change: Change, entry: &Entry) -> io::Result<()> {
        split(&entry.path)?;
        let attributes = owners::to_host(entry.attributes.clone(), self.ids)?;
        let size = match entry.kind {
            Kind::File { size } if change != Change::Unchanged => Some(size),
            Kind::Directory => None,
            _ => return Ok(()),
        };
        let is_usual_time = i32::try_from(attributes.modified / NANOS_PER_SECOND).is_ok();
        if attributes.xattrs.is_empty() && is_usual_time && size < Some(USUAL_FILE_BYTES_MAX) {
            return Ok(());
        }

        absent_is_ok(fs::remove_dir_all(&self.probe))?;
        fs::create_dir(&self.probe)?;
        let handle = match size {
            Some(size) => {
                let file = File::create(self.probe.join("file"))?;
                file.set_len(size)?;
                Handle(file)
            }
            None => Handle::open_trusted(&self.probe)?,
        };

        handle.set_attributes(&attributes)?;
        if handle.attributes(&handle.0.metadata()?)?.modified != attributes.modified {
            return Err(invalid("the file system cannot store the modification time"));
        }
        Ok(())
    }

    fn write(&mut self, record: &Record) -> io::Result<()> {
        let bytes = record.encode()?;
        self.reserve.charge(self.file.get_ref(), bytes.len() as u64)?;
        self.file.write_all(&bytes)
    }
}

impl Sink for Journal<'_> {
    fn put(&mut self, record: Record) -> io::Result<()> {
        if let Record::Entry(change, entry) = &record {
            self.check(*change, entry).map_err(|error| at(&entry.path, &error))?;
            self.new_entries += u64::from(*change == Change::Replaced);
        }
        self.write(&record)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Recovers a replica with one journal. Returns the result and the remaining journals.
    fn recover_with(file: &str, content: &[u8]) -> (io::Result<Option<StoredPoint>>, Vec<u64>) {
        let store = tempfile::tempdir().unwrap();
        let replica = Replica::new(store.path(), "data");
        replica.create().unwrap();
        fs::write(replica.journal(0), "").unwrap();
        fs::write(replica.dir.join(file), content).unwrap();
        (replica.recover(), replica.journals().unwrap())
    }

    #[test]
    fn incomplete_point_counts_as_absent() {
        for content in ["", r#"{"point":{"#, "\0\0\0\0", "{\"poi\0\0\0\0"] {
            let (result, journals) = recover_with("next", content.as_bytes());
            assert!(result.unwrap().is_none() && journals.is_empty(), "{content:?}");
        }
    }

    #[test]
    fn point_with_unknown_layout_keeps_its_journals() {
        for file in ["point", "next"] {
            let (result, journals) = recover_with(file, br#"{"points":[]}"#);
            assert_eq!(result.unwrap_err().kind(), ErrorKind::InvalidData);
            assert_eq!(journals, [0]);
        }
    }
}
