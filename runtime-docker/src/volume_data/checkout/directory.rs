//! Updates the directory of a volume from one upload to another.
//!
//! Containers can be changing the directory, so its entries are reached only through handles.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};

use rustix::fs::{AtFlags, Mode, OFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use shoal_model::{ConflictChoice, ProjectFiles};

use super::manifest::{
    self, Content, Manifest, Permissions, RECORD_FILE, ancestors, mark_origin, open_entry, path_of,
    read_private, write_private,
};
use super::plan::{Action, Comparison, Journal, Plan, adjusted};
use super::unconverted;
use crate::volume_data::entry::{Handle, at, invalid};
use crate::volume_data::root::Root;
use crate::volume_data::tree::split_last;

/// The extended attribute of the root that names its upload. Unlike the record, it follows the data
/// through moves and restores.
const UPLOAD_XATTR: &str = "trusted.shoal-upload";
/// The value of [`UPLOAD_XATTR`] during an update.
const INCOMPLETE: &str = "incomplete";
const DRAFT: &[u8] = b".shoal-draft";
/// Number of earlier uploads that a record keeps.
const HISTORY_MAX: usize = 16;
/// Number of changed entries above which the whole file system is flushed.
const FLUSHED_MAX: usize = 64;

/// The files of an upload on this node.
pub(crate) struct Source {
    /// The upload's ID.
    pub(super) upload: String,
    pub(super) root: Root,
    pub(super) manifest: Manifest,
    pub(super) is_file: bool,
}

/// What a node knows about the project's files in a volume.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Record {
    /// The value of [`UPLOAD_XATTR`]. With another one, the directory was replaced.
    mark: Option<String>,
    /// `None` if `files` did not come from an upload that this node has applied.
    upload: Option<String>,
    /// The project's version of each entry.
    files: Manifest,
    /// Whether `files` lacks the entries that the application has changed.
    is_partial: bool,
    journal: Journal,
    history: Vec<String>,
    decision: Option<Decision>,
    set_aside: BTreeMap<String, SetAside>,
}

/// The result of the latest release's check.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Decision {
    upload: String,
    choice: Option<ConflictChoice>,
}

/// An application's version of an entry, which the project's has replaced.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct SetAside {
    volume: String,
    /// The project's version that the application had changed.
    base: Option<Content>,
}

/// An update that has yet to be applied.
pub(super) struct Update {
    plan: Plan,
    /// The keys of the conflicts that the project wins.
    replaced: BTreeSet<String>,
    /// The keys of the conflicts without a decision, for which the next release needs one.
    undecided: BTreeSet<String>,
    /// The names of the volumes from which entries return, by key.
    pub(super) returning: BTreeMap<String, String>,
    /// The keys of the entries that running containers mount, or at which they mount something else.
    /// Such a mount breaks if its entry is removed or replaced.
    pub(super) mount_points: BTreeSet<String>,
}

impl Update {
    pub(super) fn replaces_anything(&self) -> bool {
        !self.replaced.is_empty()
    }
}

/// The keys of the entries for which a user has to choose.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Conflicts(pub(super) Vec<String>);

/// The volumes with replaced versions that an update needs.
#[derive(Default)]
pub(super) struct Shelves {
    /// The name and the directory of a new volume.
    pub(super) new: Option<(String, Root)>,
    pub(super) earlier: BTreeMap<String, Root>,
}

/// The directory of a volume that follows a project's path.
pub(super) struct Directory {
    root: Root,
    record: Record,
}

impl Directory {
    /// Reads the record of a directory. Returns `None` if the node has none for its present data.
    pub(super) fn open(root: &Root) -> io::Result<Option<Self>> {
        let mark = root.open()?.mark(UPLOAD_XATTR)?;
        let is_valid = |record: &Record| {
            mark == record.mark || mark.as_deref() == Some(INCOMPLETE) && !record.journal.is_empty()
        };

        let record = read_private::<Record>(root, RECORD_FILE)?.filter(is_valid);
        Ok(record.map(|record| Self { root: root.clone(), record }))
    }

    /// Like [`Self::open`], but derives a missing record from the data.
    pub(super) fn open_for(root: &Root, source: &Source) -> io::Result<Self> {
        if let Some(directory) = Self::open_converting(root)? {
            return Ok(directory);
        }

        let mark = root.open()?.mark(UPLOAD_XATTR)?;
        let record = if mark.as_ref() == Some(&source.upload) {
            Record { upload: mark.clone(), files: source.manifest.clone(), mark, ..Record::default() }
        } else {
            Record { files: manifest::list_unchanged(root)?, is_partial: true, mark, ..Record::default() }
        };

        let directory = Self { root: root.clone(), record };
        directory.save()?;
        Ok(directory)
    }

    /// Like [`Self::open`], but also accepts the record with which version 0.4 has described a copy.
    pub(super) fn open_converting(root: &Root) -> io::Result<Option<Self>> {
        if let Some(directory) = Self::open(root)? {
            return Ok(Some(directory));
        }
        let Some(files) = unconverted::original_files(root)? else { return Ok(None) };

        let top = root.open()?;
        for (key, version) in &files {
            if let Some(entry) = open_entry(&top, key)? {
                mark_origin(&entry, key, &version.content)?;
            }
        }

        let record = Record { files, mark: top.mark(UPLOAD_XATTR)?, ..Record::default() };
        let directory = Self { root: root.clone(), record };
        directory.save()?;
        Ok(Some(directory))
    }

    fn save(&self) -> io::Result<()> {
        self.save_for(&self.root)
    }

    /// Stores the record for the volume that is about to get this directory.
    pub(super) fn save_for(&self, root: &Root) -> io::Result<()> {
        write_private(root, RECORD_FILE, &self.record)
    }

    /// Returns the ID of the upload that the directory has in full.
    pub(super) fn upload(&self) -> Option<&str> {
        self.record.upload.as_deref().filter(|_| self.record.journal.is_empty())
    }

    fn decision_for(&self, upload: &str) -> Option<&Decision> {
        self.record.decision.as_ref().filter(|decision| decision.upload == upload)
    }

    /// Treats an update to this upload as a return, although the record may not go back that far.
    pub(super) fn assume_earlier(&mut self, upload: &str) {
        if self.record.history.iter().all(|it| it != upload) {
            self.record.history.push(upload.to_owned());
        }
    }

    /// Returns the project's entries that would be outdated or missing if `path` came from `backup`.
    pub(super) fn outdated_by(&self, backup: &Root, path: &[u8]) -> io::Result<Journal> {
        let top = manifest::key(path);
        let is_within = |key: &str| key == top || ancestors(key).any(|it| it == top);
        let mut outdated = Journal::new();

        for (key, version) in manifest::list_unchanged(backup)? {
            if is_within(&key) && self.record.files.get(&key).is_none_or(|it| it.content != version.content) {
                outdated.insert(key, vec![version.content]);
            }
        }

        let (live, backup) = (self.root.open()?, backup.open()?);
        for key in self.record.files.keys().filter(|key| is_within(key)) {
            if open_entry(&backup, key)?.is_none() && open_entry(&live, key)?.is_some() {
                outdated.insert(key.clone(), Vec::new());
            }
        }
        Ok(outdated)
    }

    /// Makes the next update replace these entries, like those of an interrupted one.
    pub(super) fn add_outdated(&mut self, outdated: Journal) -> io::Result<()> {
        for (key, contents) in outdated {
            self.record.journal.entry(key).or_default().extend(contents);
        }
        self.save()
    }

    fn compare(&self, source: &Source) -> io::Result<Plan> {
        let (Record { files, journal, .. }, root) = (&self.record, self.root.open()?);
        Comparison { root: &root, base: files, journal, next: &source.manifest }.plan()
    }

    /// Announces a release, and stores its choice for the update. The entries stay as they are.
    pub(super) fn check(
        &mut self,
        source: &Source,
        choice: Option<ConflictChoice>,
    ) -> io::Result<Result<(), Conflicts>> {
        let conflicts = conflicts(&self.compare(source)?);
        if choice.is_none() && !conflicts.is_empty() {
            return Ok(Err(Conflicts(conflicts.into_iter().collect())));
        }

        self.record.decision = Some(Decision { upload: source.upload.clone(), choice });
        self.save().map(Ok)
    }

    /// Decides how the directory gets the files of `source`.
    ///
    /// An automatic rollback and the first start after a restore cannot ask a user, and have to end an
    /// outage. They keep the application's versions, except where the rollback brings back the one that
    /// its release has replaced.
    pub(super) fn prepare(&self, source: &Source) -> io::Result<Result<Update, Conflicts>> {
        let plan = self.compare(source)?;
        let (mut replaced, mut undecided) = (BTreeSet::new(), BTreeSet::new());
        let is_return = self.record.history.contains(&source.upload);

        // A single file is written in place, so a crash can leave a mixture of both versions.
        let may_be_torn = source.is_file && self.record.journal.contains_key(ProjectFiles::FILE_NAME);

        let has_earlier_version = |key: &String| {
            let wanted = source.manifest.get(key).map(|it| &it.content);
            is_return && self.record.set_aside.get(key).is_some_and(|it| it.base.as_ref() == wanted)
        };

        let conflicts = conflicts(&plan);
        match self.decision_for(&source.upload).map(|decision| decision.choice) {
            _ if conflicts.is_empty() => {}
            _ if may_be_torn => replaced = conflicts,
            Some(Some(ConflictChoice::Keep)) => {}
            Some(Some(ConflictChoice::Replace)) => replaced = conflicts,
            None if self.record.is_partial => {}
            None if is_return => (replaced, undecided) = conflicts.into_iter().partition(has_earlier_version),
            Some(None) | None => return Ok(Err(Conflicts(conflicts.into_iter().collect()))),
        }

        let returning = self.record.set_aside.iter().filter(|(key, _)| {
            has_earlier_version(key) && (plan.get(*key) == Some(&Action::Update) || replaced.contains(*key))
        });
        let returning = returning.map(|(key, set_aside)| (key.clone(), set_aside.volume.clone())).collect();
        Ok(Ok(Update { plan, replaced, undecided, returning, mount_points: BTreeSet::new() }))
    }

    /// Applies an update. After a crash, an update to any upload completes or reverts it.
    pub(super) fn apply(&mut self, source: &Source, update: &Update, shelves: &Shelves) -> io::Result<()> {
        self.begin(source, update, shelves)?;
        self.write(source, update, shelves)?;
        self.finish(source, update)
    }

    pub(super) fn write(&self, source: &Source, update: &Update, shelves: &Shelves) -> io::Result<()> {
        Writer { root: &self.root.open()?, base: &self.record.files, source, update, shelves }.run()
    }

    /// Writes the journal.
    pub(super) fn begin(&mut self, source: &Source, update: &Update, shelves: &Shelves) -> io::Result<()> {
        let record = &mut self.record;
        let updated = update.plan.iter().filter(|(_, action)| **action == Action::Update).map(|(key, _)| key);
        for key in updated.chain(&update.replaced) {
            let written = record.journal.entry(key.clone()).or_default();
            let next = source.manifest.get(key).map(|it| &it.content);
            if let Some(next) = next.filter(|next| !written.contains(next)) {
                written.push(next.clone());
            }
        }
        // The entry keeps an update without actions from looking complete.
        record.journal.entry(String::new()).or_default();

        if let Some((volume, _)) = &shelves.new {
            // After a crash, the record must still lead to the version that returns.
            for key in update.replaced.iter().filter(|key| !update.returning.contains_key(*key)) {
                let base = record.files.get(key).map(|it| it.content.clone());
                record.set_aside.insert(key.clone(), SetAside { volume: volume.clone(), base });
            }
        }

        // An earlier update can have been interrupted after it had changed the mark.
        let root = self.root.open()?;
        record.mark = root.mark(UPLOAD_XATTR)?;
        self.save()?;
        root.set_mark(UPLOAD_XATTR, INCOMPLETE)?;
        root.read()?.sync_all()
    }

    fn finish(&mut self, source: &Source, update: &Update) -> io::Result<()> {
        let root = self.root.open()?;
        root.set_mark(UPLOAD_XATTR, &source.upload)?;
        root.read()?.sync_all()?;

        let record = &mut self.record;
        let mut earlier = std::mem::replace(&mut record.files, source.manifest.clone());
        for key in &update.undecided {
            record.files.remove(key);
            record.files.extend(earlier.remove_entry(key));
        }
        record.set_aside.retain(|key, _| !update.returning.contains_key(key));

        record.history.retain(|upload| *upload != source.upload);
        record.history.insert(0, source.upload.clone());
        let previous = record.upload.take().filter(|it| !record.history.contains(it));
        record.history.splice(1..1, previous);
        record.history.truncate(HISTORY_MAX);

        record.upload = Some(source.upload.clone());
        record.mark = root.mark(UPLOAD_XATTR)?;
        record.is_partial = false;
        record.journal.clear();
        self.save()
    }
}

fn with_key<T>(key: &str, result: io::Result<T>) -> io::Result<T> {
    result.map_err(|error| at(key.as_bytes(), &error))
}

fn conflicts(plan: &Plan) -> BTreeSet<String> {
    plan.iter().filter(|(_, action)| **action == Action::Conflict).map(|(key, _)| key.clone()).collect()
}

/// Carries out the actions of an update.
struct Writer<'a> {
    root: &'a Handle,
    base: &'a Manifest,
    source: &'a Source,
    update: &'a Update,
    shelves: &'a Shelves,
}

impl Writer<'_> {
    fn run(&self) -> io::Result<()> {
        let Update { plan, replaced, .. } = self.update;
        let is_kept = |key: &str| plan.get(key) == Some(&Action::Conflict) && !replaced.contains(key);
        let keys = plan.keys().filter(|key| !is_kept(key) && !ancestors(key).any(is_kept));

        // A directory takes its entries along.
        for key in replaced.iter().filter(|key| ancestors(key).all(|it| !replaced.contains(it))) {
            with_key(key, self.set_aside(key))?;
        }
        if let Some((_, shelf)) = &self.shelves.new {
            shelf.open()?.sync_file_system()?;
        }

        // In this order, a directory follows its entries.
        for key in keys.clone().rev().filter(|key| !self.source.manifest.contains_key(*key)) {
            with_key(key, self.remove(key))?;
        }
        let mut returned = BTreeSet::new();
        for key in keys {
            if ancestors(key).any(|it| returned.contains(it)) {
                continue;
            }
            if with_key(key, self.return_directory(key))? {
                returned.insert(key.as_str());
                continue;
            }

            let result = match plan.get(key) {
                Some(Action::Adjust) => self.adjust(key),
                _ => self.write(key),
            };
            with_key(key, result)?;
        }
        self.flush()
    }

    fn flush(&self) -> io::Result<()> {
        if self.update.plan.len() > FLUSHED_MAX {
            return self.root.sync_file_system();
        }

        let keys = self.update.plan.keys().flat_map(|key| ancestors(key).take(1).chain([key.as_str()]));
        for key in keys.collect::<BTreeSet<_>>() {
            let Some(entry) = open_entry(self.root, key)? else { continue };
            let status = entry.0.metadata()?;
            if status.is_file() || status.is_dir() {
                entry.read()?.sync_all()?;
            }
        }
        Ok(())
    }

    /// Returns the directory of an entry, and its name there.
    fn place(&self, key: &str) -> io::Result<Option<(Handle, Vec<u8>)>> {
        let Some(directory) = ancestors(key).next() else { return Ok(None) };

        let parent =
            open_entry(self.root, directory)?.filter(|it| it.0.metadata().is_ok_and(|it| it.is_dir()));
        Ok(parent.map(|parent| (parent, split_last(&path_of(key)).1.to_vec())))
    }

    /// Moves the application's version to the same path in the new volume.
    fn set_aside(&self, key: &str) -> io::Result<()> {
        let Some(((parent, name), (_, shelf))) = self.place(key)?.zip(self.shelves.new.as_ref()) else {
            return Err(invalid("the replaced version cannot be kept"));
        };

        // The application has deleted it.
        if parent.child(&name)?.is_none() {
            return Ok(());
        }

        let mut directory = shelf.open()?;
        for outer in ancestors(key).collect::<Vec<_>>().into_iter().rev().skip(1) {
            let name = split_last(&path_of(outer)).1.to_vec();
            directory.create_directory(&name, Mode::RWXU)?;
            directory = directory.subdirectory(&name)?.ok_or(ErrorKind::NotFound)?;
        }

        let Some(file) = self.mounted_file(key, &parent, &name)? else {
            return Ok(rustix::fs::renameat(&parent.0, &name[..], &directory.0, &name[..])?);
        };
        let copy = Handle(directory.create_file(&name)?);
        io::copy(&mut file.read()?, &mut &copy.0)?;
        set_permissions(&copy, Permissions::of(&file.0.metadata()?))
    }

    /// Returns a file that has to keep its inode, because containers mount it or something over it.
    fn mounted_file(&self, key: &str, parent: &Handle, name: &[u8]) -> io::Result<Option<Handle>> {
        let is_mounted = self.source.is_file && key == ProjectFiles::FILE_NAME;
        let file = regular(parent.child(name)?).ok();
        Ok(file.filter(|_| is_mounted || self.update.mount_points.contains(key)))
    }

    fn remove(&self, key: &str) -> io::Result<()> {
        let place = self.place(key)?.filter(|_| !self.update.mount_points.contains(key));
        let Some((parent, name)) = place else { return Ok(()) };

        match unlink(&parent, &name) {
            Err(Errno::NOTEMPTY | Errno::BUSY) => Ok(()),
            result => Ok(result?),
        }
    }

    fn adjust(&self, key: &str) -> io::Result<()> {
        let (Some(entry), Some(next)) = (open_entry(self.root, key)?, self.source.manifest.get(key)) else {
            return Ok(());
        };
        let found = Permissions::of(&entry.0.metadata()?);

        // The engine has created the root of a new volume.
        let wanted = match self.base.get(key) {
            None if key.is_empty() => next.permissions.unwrap_or(found),
            base => adjusted(found, base.and_then(|it| it.permissions), next.permissions),
        };
        if wanted != found {
            set_permissions(&entry, wanted)?;
        }
        mark_origin(&entry, key, &next.content)
    }

    /// Returns the volume with the application's version of an entry that an earlier update has replaced.
    fn shelf_of(&self, key: &str) -> Option<&Root> {
        self.update.returning.get(key).and_then(|volume| self.shelves.earlier.get(volume))
    }

    /// Moves such a version back with all of its entries, and returns `true`, if it is a directory.
    fn return_directory(&self, key: &str) -> io::Result<bool> {
        let Some((shelf, outer)) = self.shelf_of(key).zip(ancestors(key).next()) else { return Ok(false) };
        let Some((from, (parent, name))) = open_entry(&shelf.open()?, outer)?.zip(self.place(key)?) else {
            return Ok(false);
        };
        if from.subdirectory(&name)?.is_none() {
            return Ok(false);
        }

        unlink(&parent, &name)?;
        rustix::fs::renameat(&from.0, &name[..], &parent.0, &name[..])?;
        Ok(true)
    }

    /// Returns such a version, if it is a file.
    fn returning(&self, key: &str) -> io::Result<Option<Handle>> {
        let Some(shelf) = self.shelf_of(key) else { return Ok(None) };

        Ok(regular(open_entry(&shelf.open()?, key)?).ok())
    }

    fn write(&self, key: &str) -> io::Result<()> {
        let (next, returning) = (self.source.manifest.get(key), self.returning(key)?);
        if next.is_none() && returning.is_none() {
            return Ok(());
        }
        let (parent, name) = self.place(key)?.ok_or_else(|| invalid("its directory has disappeared"))?;

        if let Some(file) = returning {
            return self.put_file(key, &parent, &name, &file, Permissions::of(&file.0.metadata()?)).map(drop);
        }
        let Some(next) = next else { return Ok(()) };

        let permissions = self.permissions(key, parent.child(&name)?.as_ref())?;
        let entry = match &next.content {
            Content::Directory => {
                if parent.subdirectory(&name)?.is_none() {
                    unlink(&parent, &name)?;
                    parent.create_directory(&name, Mode::RWXU)?;
                }
                let directory = parent.subdirectory(&name)?.ok_or(ErrorKind::NotFound)?;
                set_permissions(&directory, permissions)?;
                directory
            }
            Content::Link(target) => {
                remove_draft(&parent)?;
                rustix::fs::symlinkat(&target[..], &parent.0, DRAFT)?;
                let link = parent.child(DRAFT)?.filter(|it| it.0.metadata().is_ok_and(|it| it.is_symlink()));
                let link = link.ok_or(ErrorKind::NotFound)?;
                set_permissions(&link, permissions)?;
                publish(&parent, &name)?;
                link
            }
            Content::File { .. } | Content::Special => {
                let file = regular(open_entry(&self.source.root.open()?, key)?)?;
                self.put_file(key, &parent, &name, &file, permissions)?
            }
        };
        mark_origin(&entry, key, &next.content)
    }

    fn put_file(
        &self,
        key: &str,
        parent: &Handle,
        name: &[u8],
        from: &Handle,
        permissions: Permissions,
    ) -> io::Result<Handle> {
        let mounted = self.mounted_file(key, parent, name)?;
        let file = match &mounted {
            Some(file) => Handle(file.reopen(OFlags::WRONLY)?),
            None => {
                remove_draft(parent)?;
                Handle(parent.create_file(DRAFT)?)
            }
        };

        let size = io::copy(&mut from.read()?, &mut &file.0)?;
        file.0.set_len(size)?;
        set_permissions(&file, permissions)?;

        if mounted.is_none() {
            // Otherwise, a power failure could leave a content that looks like the application's.
            if self.base.contains_key(key) {
                file.0.sync_data()?;
            }
            publish(parent, name)?;
        }
        Ok(file)
    }

    /// Returns the permissions of an entry that replaces `found`.
    fn permissions(&self, key: &str, found: Option<&Handle>) -> io::Result<Permissions> {
        let (base, next) = (self.base.get(key), self.source.manifest.get(key));
        let own = next.and_then(|it| it.permissions).ok_or_else(|| invalid("the upload lacks it"))?;

        let kept = base.zip(next).filter(|(base, next)| base.content.has_same_type(&next.content));
        if let Some(((base, _), found)) = kept.zip(found) {
            let found = Permissions::of(&found.0.metadata()?);
            return Ok(match base.permissions {
                Some(_) => adjusted(found, base.permissions, Some(own)),
                None => Permissions { mode: found.mode & !0o111 | own.mode & 0o111, ..found },
            });
        }

        // The owner of the checkout stands for the owner of the volume, regardless of who deploys it.
        let top = self.source.manifest.get("").and_then(|it| it.permissions);
        let is_of_checkout = top.is_some_and(|top| top.owner == own.owner);
        let owner = if is_of_checkout { Permissions::of(&self.root.0.metadata()?).owner } else { own.owner };
        Ok(Permissions { owner, ..own })
    }
}

fn regular(entry: Option<Handle>) -> io::Result<Handle> {
    let file = entry.filter(|it| it.0.metadata().is_ok_and(|it| it.is_file()));
    file.ok_or_else(|| invalid("expected a regular file"))
}

fn set_permissions(entry: &Handle, Permissions { mode, owner }: Permissions) -> io::Result<()> {
    entry.set_owner_and_mode(owner, mode)
}

/// Removes a file, a link or an empty directory, if it exists.
fn unlink(parent: &Handle, name: &[u8]) -> Result<(), Errno> {
    match rustix::fs::unlinkat(&parent.0, name, AtFlags::empty()) {
        Err(Errno::NOENT) => Ok(()),
        Err(Errno::ISDIR) => rustix::fs::unlinkat(&parent.0, name, AtFlags::REMOVEDIR),
        result => result,
    }
}

/// Removes what an interrupted update has left. A directory with that name is the application's.
fn remove_draft(parent: &Handle) -> io::Result<()> {
    unlink(parent, DRAFT).map_err(|error| at(DRAFT, &error.into()))
}

/// Gives the draft its name, in place of a file, a link or an empty directory.
fn publish(parent: &Handle, name: &[u8]) -> io::Result<()> {
    if parent.subdirectory(name)?.is_some() {
        unlink(parent, name)?;
    }
    Ok(rustix::fs::renameat(&parent.0, DRAFT, &parent.0, name)?)
}
