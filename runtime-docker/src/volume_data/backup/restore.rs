//! Builds a tar archive from a backup's manifest, and from the contents that restic returns.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use shoal_state::storage::{DataReader, DataWriter, VolumePath};

use super::FilesError;
use super::content::Content;
use super::manifest::{Item, Manifest};
use super::serve::open;
use crate::volume_data::Root;
use crate::volume_data::archive::{END_OF_ARCHIVE, next_file_size, padding, write_entry};
use crate::volume_data::entry::{Entry, Kind, at, invalid};
use crate::volume_data::pipe::{self, Pipe};
use crate::volume_data::reserve::ENTRY_BYTES;

/// An amount of disk space and inodes.
#[derive(Clone, Copy)]
pub struct Footprint {
    pub entries: u64,
    pub bytes: u64,
}

/// One file or directory of a backup, with its parents.
pub struct Selection {
    manifest: Arc<Manifest>,
    path: VolumePath,
    /// restic dumps a directory as a tar archive, and a file as it is.
    is_directory: bool,
}

pub(super) fn skip(input: &mut impl Read, bytes: u64) -> io::Result<()> {
    let skipped = io::copy(&mut input.take(bytes), &mut io::sink())?;
    if skipped == bytes { Ok(()) } else { Err(ErrorKind::UnexpectedEof.into()) }
}

impl Selection {
    /// # Errors
    /// [`FilesError::NoSuchPath`] if the manifest lacks `path`.
    pub fn new(manifest: Arc<Manifest>, path: VolumePath) -> Result<Self, FilesError> {
        let index = manifest.find(path.as_bytes()).ok_or(FilesError::NoSuchPath)?;
        let is_directory = manifest.items[index].entry.kind == Kind::Directory;
        Ok(Self { manifest, path, is_directory })
    }

    fn indexes(&self) -> impl Iterator<Item = usize> {
        (0..self.manifest.items.len()).filter(|index| {
            let path = &self.manifest.items[*index].entry.path;
            self.path.contains(path) || self.path.is_within(path)
        })
    }

    /// Returns whether it has a regular file. Otherwise it needs no dump.
    #[must_use]
    pub fn has_contents(&self) -> bool {
        self.indexes().any(|index| self.manifest.items[self.manifest.resolve(index)].size().is_some())
    }

    /// Returns the most that `restic restore` needs for it.
    #[must_use]
    pub fn footprint(&self) -> Footprint {
        let sizes =
            self.indexes().filter_map(|index| self.manifest.items[self.manifest.resolve(index)].size());
        let entries = self.indexes().count() as u64;
        Footprint { entries, bytes: sizes.fold(entries * ENTRY_BYTES, u64::saturating_add) }
    }

    /// Keeps an import from timing out before the archive starts. It writes the root directory,
    /// which can be repeated.
    ///
    /// # Errors
    /// If `writer` fails.
    pub async fn keep_alive(&self, writer: &mut dyn DataWriter) -> Result<(), FilesError> {
        let root = self.manifest.items[0].entry.clone();
        Ok(pipe::run(None, Some(writer), move |pipe| write_entry(&root, &[], pipe, |_, _, _| Ok(()))).await?)
    }

    /// Writes the archive. `dump` is the output of `restic dump` for the path.
    ///
    /// # Errors
    /// If a file does not match the manifest. The archive then has no end, so its import fails.
    pub async fn write_archive(
        self,
        dump: Option<&mut dyn DataReader>,
        writer: &mut dyn DataWriter,
    ) -> Result<(), FilesError> {
        Ok(pipe::run(dump, Some(writer), move |pipe| self.write_items(None, pipe)).await?)
    }

    /// Writes the archive. `root` is the volume's directory as `restic restore` has created it.
    ///
    /// # Errors
    /// As for [`Self::write_archive`].
    pub async fn write_archive_from(
        self,
        root: PathBuf,
        writer: &mut dyn DataWriter,
    ) -> Result<(), FilesError> {
        let root = Root::private(root);
        Ok(pipe::run(None, Some(writer), move |pipe| self.write_items(Some(&root), pipe)).await?)
    }

    fn write_items(&self, restored: Option<&Root>, pipe: &mut Pipe) -> io::Result<()> {
        let mut first_names = BTreeMap::new();
        for index in self.indexes() {
            let path = &self.manifest.items[index].entry.path;
            self.write_item(index, restored, &mut first_names, pipe).map_err(|error| at(path, &error))?;
        }
        pipe.send(&END_OF_ARCHIVE)
    }

    /// `first_names` has the first selected name of each file whose own first name is not selected.
    fn write_item(
        &self,
        index: usize,
        restored: Option<&Root>,
        first_names: &mut BTreeMap<usize, usize>,
        pipe: &mut Pipe,
    ) -> io::Result<()> {
        let items = &self.manifest.items;
        let resolved = self.manifest.resolve(index);
        let item = &items[resolved];
        let is_selected = self.path.contains(&item.entry.path);
        let first = if is_selected { resolved } else { *first_names.entry(resolved).or_insert(index) };

        // The dump has the content under every name of a file. Some of its empty files are FIFOs.
        let size = item.size().filter(|_| restored.is_none()).unwrap_or(0);
        if self.is_directory && size > 0 && next_file_size(pipe)? != Some(size) {
            return Err(invalid("the backup does not match its list of files"));
        }

        let entry = Entry { path: items[index].entry.path.clone(), ..item.entry.clone() };
        if first == index {
            match restored.filter(|_| item.size().is_some()) {
                Some(root) => copy_restored(&entry, item, root, pipe)?,
                None => copy(&entry, item, pipe)?,
            }
        } else {
            let link = Entry { kind: Kind::HardLink(items[first].entry.path.clone()), ..entry };
            write_entry(&link, &[], pipe, |_, _, _| Ok(()))?;
            skip(pipe, size)?;
        }
        if self.is_directory { skip(pipe, padding(size) as u64) } else { Ok(()) }
    }
}

/// Writes a regular file with the content that it has in the directory `root`.
fn copy_restored(entry: &Entry, item: &Item, root: &Root, pipe: &mut Pipe) -> io::Result<()> {
    let file = open(root, &entry.path)?;
    let mut content = Content::new(item.size().unwrap_or(0));
    write_entry(entry, &item.extents, pipe, |_, offset, data| {
        file.read_exact_at(data, offset)?;
        content.add(offset, data);
        Ok(())
    })?;
    content.require(item.content)
}

/// Writes an entry with the next content of the dump, in which holes are zeros.
fn copy(entry: &Entry, item: &Item, pipe: &mut Pipe) -> io::Result<()> {
    let mut content = Content::new(item.size().unwrap_or(0));
    let mut consumed = 0;
    write_entry(entry, &item.extents, pipe, |pipe, offset, data| {
        skip(pipe, offset - consumed)?;
        pipe.read_exact(data)?;
        content.add(offset, data);
        consumed = offset + data.len() as u64;
        Ok(())
    })?;

    let Some(size) = item.size() else { return Ok(()) };
    skip(pipe, size - consumed)?;
    content.require(item.content)
}
