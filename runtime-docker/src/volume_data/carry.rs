//! Carries an application's changes from one copy of project files into a later copy.
//!
//! Files are hard-linked. That takes no space, and the old and the new task of an update share
//! their contents and locks. Containers can be changing both copies, so entries are reached only
//! through handles.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::Metadata;
use std::io::{self, BufReader, ErrorKind, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, percent_encode};
use rustix::fs::{AtFlags, Mode};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use shoal_model::ProjectFiles;

use super::entry::{Handle, NAMES_MAX, invalid};
use super::root::Root;
use super::tree::{split, split_last};
use super::walk::{Found, walk};
use crate::durable::replace_file;
use crate::id_map::IdMap;

/// It is next to the volume's data, where no container can reach it.
const RECORD_FILE: &str = "shoal-project-files.json";
const LINK_NAME: &str = ".shoal-carried";
/// Python rebuilds this directory, and writes it into every project.
const CACHE: &[u8] = b"__pycache__";
const SQLITE_HEADER: [u8; 16] = *b"SQLite format 3\0";
/// Suffixes of the files that belong to an SQLite database, and would corrupt any other.
const SQLITE_SUFFIXES: [&str; 3] = ["-wal", "-shm", "-journal"];
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');
/// Number of entries above which the whole file system is flushed.
const FLUSHED_MAX: usize = 64;

/// The content of an entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Content {
    Directory,
    File { size: u64, hash: String },
    Link(Vec<u8>),
    Special,
}

impl Content {
    fn of(handle: &Handle) -> io::Result<Self> {
        let status = handle.0.metadata()?;
        Ok(if status.is_dir() {
            Self::Directory
        } else if status.is_symlink() {
            Self::Link(handle.link_target()?)
        } else if status.is_file() {
            let mut hasher = blake3::Hasher::new();
            let size = io::copy(&mut handle.read()?.take(status.len()), &mut hasher)?;
            Self::File { size, hash: hasher.finalize().to_string() }
        } else {
            Self::Special
        })
    }
}

/// Identifies a file. File systems reuse the number alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Inode {
    number: u64,
    created: Option<SystemTime>,
}

impl Inode {
    fn of(status: &Metadata) -> Self {
        Self { number: status.ino(), created: status.created().ok() }
    }
}

/// The history of a copy. Its paths are percent-encoded.
#[derive(Debug, Serialize, Deserialize)]
struct Record {
    /// The entries that came from the project.
    original: BTreeMap<String, Content>,
    /// The modification time of the original files.
    filled_at: SystemTime,
    /// The application's entries that a later copy has received.
    carried: BTreeMap<String, Inode>,
}

/// An application's changes to a copy. Directories and empty files do not count, because the
/// engine creates them as mount points.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Changes {
    None,
    /// A later copy has all of them.
    Carried,
    OnlyHere,
}

/// The directory of a volume with project files.
pub(super) struct CopyDirectory {
    root: Root,
    record: Record,
}

fn key(path: &[u8]) -> String {
    percent_encode(path, ESCAPED).to_string()
}

impl CopyDirectory {
    /// Records the content of a new copy, and makes it durable.
    ///
    /// Uploads have no times. The files get the current one, so that browsers and compilers do not
    /// take a changed file for the one that they have cached.
    pub(super) fn record(root: &Root, now: SystemTime) -> io::Result<()> {
        let mut original = BTreeMap::new();
        walk(root, &IdMap::default(), |found| {
            if original.len() == NAMES_MAX {
                return Err(invalid(format!("the project files have over {NAMES_MAX} entries")));
            }
            original.insert(key(&found.entry.path), Content::of(found.handle)?);

            if found.status.is_file() || found.status.is_dir() {
                let file = found.open()?;
                file.set_modified(now)?;
                if original.len() <= FLUSHED_MAX {
                    file.sync_all()?;
                }
            }
            Ok(())
        })?;

        if original.len() > FLUSHED_MAX {
            root.open()?.sync_file_system()?;
        }
        let record = Record { original, filled_at: now, carried: BTreeMap::new() };
        Self { root: root.clone(), record }.save()
    }

    pub(super) fn open(root: &Root) -> io::Result<Self> {
        let file =
            Root::private(root.home()).open()?.child(RECORD_FILE.as_bytes())?.ok_or(ErrorKind::NotFound)?;
        let record = serde_json::from_reader(BufReader::new(file.read()?))?;
        Ok(Self { root: root.clone(), record })
    }

    fn save(&self) -> io::Result<()> {
        replace_file(&self.root.home().join(RECORD_FILE), &serde_json::to_vec(&self.record)?)
    }

    fn is_original(&self, key: &str, handle: &Handle) -> io::Result<bool> {
        let status = handle.0.metadata()?;
        Ok(match self.record.original.get(key) {
            None => false,
            Some(Content::File { size, .. }) if *size != status.len() => false,
            Some(Content::File { .. }) if status.modified()? == self.record.filled_at => true,
            Some(original) if status.is_file() != matches!(original, Content::File { .. }) => false,
            Some(original) => *original == Content::of(handle)?,
        })
    }

    /// Returns whether a database has changes that are only in its write-ahead log so far.
    fn has_written_log(&self, found: &Found<'_>) -> bool {
        let Some(parent) = found.parent.filter(|_| found.status.is_file()) else { return false };
        let name = [split_last(&found.entry.path).1, b"-wal"].concat();

        let log = parent.child(&name).ok().flatten().and_then(|log| log.0.metadata().ok());
        log.is_some_and(|it| {
            it.is_file() && it.len() > 0 && it.modified().ok() != Some(self.record.filled_at)
        })
    }

    /// Removes the logs that came with the project's version of a database.
    fn remove_original_logs(&self, key: &str, parent: &Handle, name: &[u8]) -> io::Result<()> {
        for suffix in SQLITE_SUFFIXES {
            let name = [name, suffix.as_bytes()].concat();
            if let Some(log) = parent.child(&name)?
                && self.is_original(&format!("{key}{suffix}"), &log)?
            {
                rustix::fs::unlinkat(&parent.0, &name[..], AtFlags::empty())?;
            }
        }
        Ok(())
    }

    /// Visits the entries that the application has created or changed, with their keys.
    fn walk_changes(&self, mut visit: impl FnMut(String, &Found<'_>) -> io::Result<()>) -> io::Result<()> {
        let mut count = 0;
        walk(&self.root, &IdMap::default(), |found| {
            let (path, status) = (&found.entry.path, &found.status);
            let is_special = !(status.is_file() || status.is_dir() || status.is_symlink());
            if is_special || path.split(|byte| *byte == b'/').any(|name| name == CACHE) {
                return Ok(());
            }

            let key = key(path);
            if !self.record.carried.contains_key(&key)
                && self.is_original(&key, found.handle)?
                && !self.has_written_log(found)
            {
                return Ok(());
            }

            count += 1;
            if count > NAMES_MAX {
                return Err(invalid(format!("the application has written over {NAMES_MAX} entries")));
            }
            visit(key, found)
        })
    }

    fn is_carried(&self, key: &str, status: &Metadata) -> bool {
        self.record.carried.get(key) == Some(&Inode::of(status))
    }

    /// Disregards the directories in `covered`, which other mounts have replaced.
    pub(super) fn changes(&self, covered: &[PathBuf]) -> io::Result<Changes> {
        let mut changes = Changes::None;
        self.walk_changes(|key, Found { entry, status, .. }| {
            let path = Path::new(OsStr::from_bytes(&entry.path));
            if !status.is_dir() && status.len() > 0 && !covered.iter().any(|it| path.starts_with(it)) {
                let is_carried = self.is_carried(&key, status);
                changes = changes.max(if is_carried { Changes::Carried } else { Changes::OnlyHere });
            }
            Ok(())
        })?;
        Ok(changes)
    }

    /// Repeats in `later` what the application has done since the last call. An entry that the
    /// project or another task has changed as well stays behind.
    pub(super) fn carry_into(&mut self, later: &Self) -> io::Result<()> {
        let mut carried = self.record.carried.clone();
        let mut deleted: BTreeSet<String> = carried.keys().cloned().collect();
        self.walk_changes(|key, found| {
            deleted.remove(&key);
            if !self.is_carried(&key, &found.status) && self.carry_entry(&key, found, later)? {
                carried.insert(key, Inode::of(&found.status));
            }
            Ok(())
        })?;

        // In this order, a directory follows its entries.
        for key in deleted.iter().rev() {
            if let Some(inode) = carried.remove(key) {
                later.delete(key, inode)?;
            }
        }

        if carried == self.record.carried {
            return Ok(());
        }
        // The record allows the removal of this copy.
        later.root.open()?.sync_file_system()?;
        self.record.carried = carried;
        self.save()
    }

    /// Returns whether `later` now has the entry.
    fn carry_entry(&self, key: &str, found: &Found<'_>, later: &Self) -> io::Result<bool> {
        let names = split(&found.entry.path)?;
        if found.status.is_dir() {
            return Ok(self.mirror_directories(&names, later)?.is_some());
        }

        let Some((name, parents)) = names.split_last() else { return Ok(false) };
        let Some(parent) = self.mirror_directories(parents, later)? else { return Ok(false) };
        let Some(present) = parent.child(name)? else { return link(found.handle, &parent, name) };

        let status = present.0.metadata()?;
        if Inode::of(&status) == Inode::of(&found.status) {
            return Ok(true);
        }

        // A local run changes data files too, and its results must not replace those of the cluster.
        let is_database = is_database(found);
        let wins = is_database
            || later.record.original.contains_key(ProjectFiles::DATA_MARKER)
            || self.record.original.get(key) == later.record.original.get(key);
        let is_replaceable = self.is_carried(key, &status) || wins && later.is_original(key, &present)?;
        if status.is_dir() || !is_replaceable {
            return Ok(false);
        }
        if is_database {
            later.remove_original_logs(key, &parent, name)?;
        }

        // An interrupted attempt can have left the name behind.
        let _ = rustix::fs::unlinkat(&parent.0, LINK_NAME, AtFlags::empty());
        let is_linked = link(found.handle, &parent, LINK_NAME.as_bytes())?;
        if is_linked {
            rustix::fs::renameat(&parent.0, LINK_NAME, &parent.0, *name)?;
        }
        Ok(is_linked)
    }

    /// Opens a directory of `later`, and creates the missing ones like those of this copy. Returns
    /// `None` if something else is in the way.
    fn mirror_directories(&self, names: &[&[u8]], later: &Self) -> io::Result<Option<Handle>> {
        let (mut own, mut theirs) = (self.root.open()?, later.root.open()?);
        for name in names {
            let Some(model) = own.subdirectory(name)? else { return Ok(None) };
            let is_new = theirs.create_directory(name, Mode::RWXU)?;
            let Some(mirror) = theirs.subdirectory(name)? else { return Ok(None) };

            if is_new {
                mirror.set_attributes(&model.attributes(&model.0.metadata()?)?)?;
            }
            (own, theirs) = (model, mirror);
        }
        Ok(Some(theirs))
    }

    /// Deletes a carried file unless it has been replaced, or a carried directory if it is empty.
    fn delete(&self, key: &str, inode: Inode) -> io::Result<()> {
        let path: Vec<u8> = percent_decode_str(key).collect();
        let names = split(&path)?;
        let Some((name, parents)) = names.split_last() else { return Ok(()) };

        let parent = self.root.open()?.descendant(parents)?;
        let Some(parent) = parent.filter(|it| it.0.metadata().is_ok_and(|it| it.is_dir())) else {
            return Ok(());
        };

        let flags = match parent.child(name)?.map(|it| it.0.metadata()).transpose()? {
            Some(status) if status.is_dir() && !self.record.original.contains_key(key) => AtFlags::REMOVEDIR,
            Some(status) if Inode::of(&status) == inode => AtFlags::empty(),
            _ => return Ok(()),
        };
        match rustix::fs::unlinkat(&parent.0, *name, flags) {
            Err(Errno::NOENT | Errno::NOTEMPTY) => Ok(()),
            result => Ok(result?),
        }
    }
}

fn is_database(found: &Found<'_>) -> bool {
    let mut header = [0; SQLITE_HEADER.len()];
    found.status.is_file()
        && found.open().and_then(|mut file| file.read_exact(&mut header)).is_ok()
        && header == SQLITE_HEADER
}

/// Returns `false` if the entry has just been deleted, or the name taken.
fn link(entry: &Handle, parent: &Handle, name: &[u8]) -> io::Result<bool> {
    match entry.link_into(parent, name) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::AlreadyExists) => Ok(false),
        result => result.map(|()| true),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use tempfile::TempDir;

    use super::*;

    struct Fixture(TempDir);

    impl Fixture {
        fn new(files: &[(&str, &str)]) -> Self {
            let copy = Self(tempfile::tempdir().unwrap());
            fs::create_dir(copy.root()).unwrap();
            files.iter().for_each(|(path, text)| copy.write(path, text));

            CopyDirectory::record(&Root::private(copy.root()), SystemTime::UNIX_EPOCH).unwrap();
            copy
        }

        fn root(&self) -> PathBuf {
            self.0.path().join("_data")
        }

        fn write(&self, path: &str, text: &str) {
            let path = self.root().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }

        fn replace(&self, path: &str, text: &str) {
            self.write("draft", text);
            fs::rename(self.root().join("draft"), self.root().join(path)).unwrap();
        }

        fn read(&self, path: &str) -> String {
            fs::read_to_string(self.root().join(path)).unwrap_or_else(|_| "missing".into())
        }

        fn carry_into(&self, later: &Self) -> Changes {
            let open = |copy: &Self| CopyDirectory::open(&Root::private(copy.root())).unwrap();
            open(self).carry_into(&open(later)).unwrap();
            open(self).changes(&[]).unwrap()
        }
    }

    #[test]
    fn created_and_changed_files_pass_through_later_copies() {
        let first = Fixture::new(&[("code", "1"), ("db", "a"), ("old/code", "1")]);
        let [second, third] = ["2", "3"].map(|code| Fixture::new(&[("code", code), ("db", "a")]));
        first.write("db", "b");
        first.write("old/100% é", "photo");

        assert_eq!([first.carry_into(&second), second.carry_into(&third)], [Changes::Carried; 2]);
        let found = ["code", "db", "old/100% é", "old/code"].map(|path| third.read(path));
        assert_eq!(found, ["3", "b", "photo", "missing"]);
    }

    #[test]
    fn project_wins_a_conflict_and_a_rollback_returns_the_file() {
        let [first, second, reverted] = ["1", "2", "1"].map(|text| Fixture::new(&[("settings", text)]));
        first.write("settings", "mine");

        assert_eq!(first.carry_into(&second), Changes::OnlyHere);
        assert_eq!(first.carry_into(&reverted), Changes::Carried);
        assert_eq!([second.read("settings"), reverted.read("settings")], ["2", "mine"]);
    }

    #[test]
    fn data_file_follows_the_project_only_until_the_application_changes_it() {
        let [first, second, third] =
            ["1", "2", "3"].map(|text| Fixture::new(&[("content", text), (ProjectFiles::DATA_MARKER, "")]));
        first.carry_into(&second);
        assert_eq!(second.read("content"), "2");

        second.write("content", "mine");
        second.carry_into(&third);
        assert_eq!(third.read("content"), "mine");
    }

    #[test]
    fn database_and_its_log_are_never_mixed_with_those_of_the_project() {
        let old = Fixture::new(&[("db", "SQLite format 3\0seed")]);
        let new = Fixture::new(&[("db", "SQLite format 3\0local"), ("db-wal", "local"), ("db-shm", "local")]);
        old.write("db-wal", "rows");

        assert_eq!(old.carry_into(&new), Changes::Carried);
        let found = ["db", "db-wal", "db-shm"].map(|path| new.read(path));
        assert_eq!(found, ["SQLite format 3\0seed", "rows", "missing"]);
    }

    #[test]
    fn writes_of_the_old_task_follow_without_undoing_those_of_the_new_one() {
        let (old, new) = (Fixture::new(&[]), Fixture::new(&[]));
        let paths = ["edited", "replaced", "journal", "taken", "deleted", "both"];
        paths.iter().for_each(|path| old.write(path, "1"));
        old.carry_into(&new);

        old.write("edited", "old");
        old.replace("replaced", "old");
        old.replace("both", "old");
        new.replace("both", "new");
        new.replace("taken", "new");
        for (copy, path) in [(&old, "journal"), (&old, "taken"), (&new, "deleted")] {
            fs::remove_file(copy.root().join(path)).unwrap();
        }

        assert_eq!(old.carry_into(&new), Changes::OnlyHere);
        assert_eq!(paths.map(|path| new.read(path)), ["old", "old", "missing", "new", "missing", "new"]);
    }

    #[test]
    fn rewritten_files_mount_points_and_caches_are_not_changes() {
        let (old, new) = (Fixture::new(&[("code", "1")]), Fixture::new(&[("code", "2")]));
        old.write("code", "1");
        old.write("mounts/file", "");
        old.write("__pycache__/code.pyc", "1");

        assert_eq!(old.carry_into(&new), Changes::None);
    }

    #[test]
    fn directory_that_has_become_a_volume_is_not_reported() {
        let copy = Fixture::new(&[]);
        copy.write("uploads/photo", "1");

        let changes = |covered: &str| {
            CopyDirectory::open(&Root::private(copy.root())).unwrap().changes(&[covered.into()])
        };
        assert_eq!(["uploads", "up"].map(|it| changes(it).unwrap()), [Changes::None, Changes::OnlyHere]);
    }

    #[test]
    fn links_are_never_followed() {
        let (old, new, host) = (Fixture::new(&[]), Fixture::new(&[]), Fixture::new(&[("secret", "1")]));
        old.write("directory/planted", "1");
        symlink(host.root(), new.root().join("directory")).unwrap();
        symlink(host.root().join("secret"), old.root().join("link")).unwrap();

        assert_eq!(old.carry_into(&new), Changes::OnlyHere);
        assert_eq!(host.read("planted"), "missing");
        assert!(new.root().join("link").is_symlink());
    }
}
