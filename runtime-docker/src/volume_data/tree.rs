//! Writes untrusted entries into a directory that no container uses.
//!
//! Paths are resolved one name at a time, and only through real directories. No entry can therefore
//! reach anything outside, whatever links the earlier entries have created.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};

use rustix::fs::{FileType, Mode, OFlags};

use super::entry::{Attributes, DEPTH_MAX, Entry, Handle, Kind, NAMES_MAX, PATH_BYTES_MAX, invalid};
use super::reserve::{ENTRY_BYTES, Reserve};
use super::root::Root;

/// Number of changed files and directories above which the whole file system is flushed instead.
const FLUSHED_MAX: usize = 256;
/// Maximum memory for the extended attributes of a directory and its ancestors.
const HELD_XATTR_BYTES_MAX: usize = 8 << 20;
const XATTR_OVERHEAD_BYTES: usize = 128;

/// A directory that is being written.
struct Directory {
    name: Vec<u8>,
    handle: Handle,
    /// Applied last, because creating entries changes the modification time.
    attributes: Attributes,
    /// Names from an earlier pass that have not appeared again.
    obsolete: BTreeSet<Vec<u8>>,
    /// Whether entries have been created or removed.
    is_changed: bool,
}

impl Directory {
    fn open(name: &[u8], handle: Handle) -> io::Result<Self> {
        let attributes = handle.attributes(&handle.0.metadata()?)?;
        Ok(Self { name: name.to_vec(), handle, attributes, obsolete: BTreeSet::new(), is_changed: false })
    }

    fn close(&self, changed: &mut Changed) -> io::Result<()> {
        self.obsolete.iter().try_for_each(|name| self.handle.remove(name))?;
        let present = self.handle.attributes(&self.handle.0.metadata()?)?;
        let is_same = Attributes { accessed: self.attributes.accessed, ..present } == self.attributes;
        if is_same && !self.is_changed && self.obsolete.is_empty() {
            return Ok(());
        }
        self.handle.set_attributes(&self.attributes)?;
        changed.add(|| self.handle.reopen(OFlags::RDONLY))
    }
}

/// The files and directories that have to be flushed, or `None` for the whole file system.
struct Changed(Option<Vec<File>>);

impl Changed {
    fn add(&mut self, open: impl FnOnce() -> io::Result<File>) -> io::Result<()> {
        self.0.take_if(|files| files.len() >= FLUSHED_MAX);
        self.0.as_mut().map_or(Ok(()), |files| open().map(|file| files.push(file)))
    }
}

pub(super) struct Tree {
    root: Directory,
    /// The directories from below the root to the latest entry.
    open: Vec<Directory>,
    /// Whether an entry for a directory deletes its contents that do not follow.
    prunes: bool,
    /// The user and group of directories that have no entry: those that the engine gave the volume.
    owner: (u32, u32),
    reserve: Reserve,
    changed: Changed,
}

impl Tree {
    pub(super) fn new(root: &Root, prunes: bool) -> io::Result<Self> {
        let root = Directory::open(&[], root.open_to_fill()?)?;
        let owner = (root.attributes.uid, root.attributes.gid);
        Ok(Self { root, open: Vec::new(), prunes, owner, reserve: Reserve::COPY, changed: Changed(None) })
    }

    pub(super) fn with_reserve(self, reserve: Reserve) -> Self {
        Self { reserve, ..self }
    }

    /// Flushes only changed entries, to avoid delaying other users of the file system. The present
    /// content must be durable.
    pub(super) fn flushing_changes(self) -> Self {
        Self { changed: Changed(Some(Vec::new())), ..self }
    }

    /// Leaves an existing entry as it is.
    pub(super) fn keep(&mut self, path: &[u8]) -> io::Result<()> {
        self.enter_parent(path).map(drop)
    }

    /// Leaves the entries from `first` to `last_name` of the same directory as they are.
    pub(super) fn keep_run(&mut self, first: &[u8], last_name: &[u8]) -> io::Result<()> {
        let first_name = self.enter_parent(first)?.to_vec();
        let obsolete = &mut self.current().obsolete;

        let kept: Vec<_> =
            obsolete.range(first_name..).take_while(|it| it[..] <= *last_name).cloned().collect();
        for name in kept {
            obsolete.remove(&name);
        }
        Ok(())
    }

    /// Opens an existing file to change parts of it.
    pub(super) fn reopen(&mut self, path: &[u8], size: u64) -> io::Result<Handle> {
        let name = self.enter_parent(path)?;
        let handle =
            self.current().handle.child(name)?.filter(|it| it.0.metadata().is_ok_and(|it| it.is_file()));
        let handle = handle.ok_or_else(|| invalid("the file from the previous pass is missing"))?;
        let file = handle.reopen(OFlags::RDWR)?;
        file.set_len(size)?;
        self.changed.add(|| file.try_clone())?;
        Ok(Handle(file))
    }

    /// Creates or replaces an entry. A regular file is returned, and the caller has to write its data
    /// and then set its attributes.
    pub(super) fn create(&mut self, entry: &Entry) -> io::Result<Option<Handle>> {
        self.charge(ENTRY_BYTES)?;
        if entry.kind == Kind::Directory {
            return self.create_directory(entry).map(|()| None);
        }
        let name = self.enter_parent(&entry.path)?;
        if let Kind::HardLink(first) = &entry.kind {
            return self.link(first, name).map(|()| None);
        }
        let parent = self.change_current();
        parent.remove(name)?;
        let private = Mode::RUSR | Mode::WUSR;
        match &entry.kind {
            Kind::File { size } => {
                let file = parent.create_file(name)?;
                file.set_len(*size)?;
                self.changed.add(|| file.try_clone())?;
                return Ok(Some(Handle(file)));
            }
            Kind::Symlink(target) => rustix::fs::symlinkat(&target[..], &parent.0, name)?,
            Kind::Fifo => rustix::fs::mknodat(&parent.0, name, FileType::Fifo, private, 0)?,
            Kind::Socket => rustix::fs::mknodat(&parent.0, name, FileType::Socket, private, 0)?,
            Kind::Whiteout => rustix::fs::mknodat(&parent.0, name, FileType::CharacterDevice, private, 0)?,
            Kind::Directory | Kind::HardLink(_) => {}
        }
        parent.child(name)?.ok_or(ErrorKind::NotFound)?.set_attributes(&entry.attributes)?;
        Ok(None)
    }

    pub(super) fn write(&mut self, file: &Handle, data: &[u8], offset: u64) -> io::Result<()> {
        self.charge((data.len() as u64).max(ENTRY_BYTES))?;
        file.0.write_all_at(data, offset)
    }

    /// Completes all directories and makes the tree durable.
    pub(super) fn finish(mut self) -> io::Result<()> {
        self.enter(&[])?;
        self.root.close(&mut self.changed)?;
        match self.changed.0 {
            Some(files) => files.iter().try_for_each(File::sync_all),
            None => self.root.handle.sync_file_system(),
        }
    }

    /// Returns the current directory, in which an entry is about to be created.
    fn change_current(&mut self) -> &Handle {
        let current = self.current();
        current.is_changed = true;
        &current.handle
    }

    fn current(&mut self) -> &mut Directory {
        self.open.last_mut().unwrap_or(&mut self.root)
    }

    fn create_directory(&mut self, entry: &Entry) -> io::Result<()> {
        if !entry.path.is_empty() {
            let name = self.enter_parent(&entry.path)?;
            let parent = &self.current().handle;
            if parent.child(name)?.is_some_and(|it| it.0.metadata().is_ok_and(|it| !it.is_dir())) {
                parent.remove(name)?;
            }
        }
        self.enter(&split(&entry.path)?)?;
        if self.prunes {
            let held: usize = self.open.iter().chain([&self.root]).map(|it| it.obsolete.len()).sum();
            let current = self.current();
            current.obsolete = current.handle.names(NAMES_MAX.saturating_sub(held))?.into_iter().collect();
        }
        self.current().attributes = entry.attributes.clone();
        self.check_held_xattrs()
    }

    fn check_held_xattrs(&self) -> io::Result<()> {
        let held = self.open.iter().chain([&self.root]).flat_map(|it| &it.attributes.xattrs);
        let bytes: usize = held.map(|(name, value)| name.len() + value.len() + XATTR_OVERHEAD_BYTES).sum();
        if bytes > HELD_XATTR_BYTES_MAX {
            return Err(invalid("the directory and its parents have over 8 MiB of extended attributes"));
        }
        Ok(())
    }

    fn link(&mut self, first: &[u8], name: &[u8]) -> io::Result<()> {
        let missing = || invalid("the target of the hard link does not exist");
        let target = self.root.handle.descendant(&split(first)?)?.ok_or_else(missing)?;
        let inode = target.0.metadata()?.ino();
        let parent = &self.current().handle;
        if parent.child(name)?.is_some_and(|it| it.0.metadata().is_ok_and(|it| it.ino() == inode)) {
            return Ok(());
        }
        let parent = self.change_current();
        parent.remove(name)?;
        target.link_into(parent, name)
    }

    /// Makes the parent of `path` the current directory, and returns the last name.
    fn enter_parent<'a>(&mut self, path: &'a [u8]) -> io::Result<&'a [u8]> {
        let mut names = split(path)?;
        let name = names.pop().ok_or_else(|| invalid("the root must be a directory"))?;
        self.enter(&names)?;
        self.current().obsolete.remove(name);
        Ok(name)
    }

    /// Closes and opens directories until `names` is the current one. Missing ones are created.
    fn enter(&mut self, names: &[&[u8]]) -> io::Result<()> {
        let common = self.open.iter().zip(names).take_while(|(open, name)| open.name == **name).count();
        self.open.drain(common..).rev().try_for_each(|directory| directory.close(&mut self.changed))?;
        for name in &names[common..] {
            self.charge(ENTRY_BYTES)?;
            let parent = &self.current().handle;
            let is_new = parent.create_directory(name, Mode::RWXU)?;
            let handle = parent.subdirectory(name)?;
            let handle = handle.ok_or_else(|| invalid("a parent of the path is not a directory"))?;
            let mut directory = Directory::open(name, handle)?;
            if is_new {
                (directory.is_changed, self.current().is_changed) = (true, true);
                directory.attributes.mode = 0o755;
                (directory.attributes.uid, directory.attributes.gid) = self.owner;
            }
            self.open.push(directory);
            self.check_held_xattrs()?;
        }
        Ok(())
    }

    fn charge(&mut self, bytes: u64) -> io::Result<()> {
        self.reserve.charge(&self.root.handle.0, bytes)
    }
}

pub(super) fn split(path: &[u8]) -> io::Result<Vec<&[u8]>> {
    if path.is_empty() {
        return Ok(Vec::new());
    }
    let names: Vec<&[u8]> = path.split(|byte| *byte == b'/').collect();
    if path.len() > PATH_BYTES_MAX || names.len() > DEPTH_MAX {
        return Err(invalid(format!("the path exceeds {DEPTH_MAX} levels or {PATH_BYTES_MAX} bytes")));
    }
    if path.contains(&0) || names.iter().any(|name| matches!(*name, b"" | b"." | b"..")) {
        return Err(invalid("invalid path: expected a relative path without \"..\""));
    }
    Ok(names)
}

/// Splits a path before its last name.
pub(super) fn split_last(path: &[u8]) -> (&[u8], &[u8]) {
    path.split_at(path.iter().rposition(|byte| *byte == b'/').map_or(0, |at| at + 1))
}
