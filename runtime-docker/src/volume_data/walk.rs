//! Reads a volume that a container may be changing.

use std::collections::BTreeMap;
use std::fs::{File, Metadata};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, FileTypeExt as _, MetadataExt as _};

use rustix::fs::SeekFrom;
use rustix::io::Errno;

use super::entry::{DEPTH_MAX, Entry, Handle, Kind, NAMES_MAX, PATH_BYTES_MAX, at, invalid};
use super::owners;
use super::root::Root;
use crate::id_map::IdMap;

/// Maximum memory for the paths of files whose other hard links have not been found yet.
const LINK_BYTES_MAX: usize = 128 << 20;
const LINK_OVERHEAD_BYTES: usize = 64;

pub(super) struct Found<'a> {
    pub(super) entry: Entry,
    pub(super) status: Metadata,
    pub(super) handle: &'a Handle,
}

impl Found<'_> {
    /// Returns the disk space that the entry uses.
    pub(super) fn bytes(&self) -> u64 {
        let is_counted = matches!(self.entry.kind, Kind::File { .. });
        if is_counted { self.status.blocks().saturating_mul(512) } else { 0 }
    }

    /// Returns whether an index has the entry. The others are sent in every pass.
    pub(super) fn is_indexed(&self) -> bool {
        !matches!(self.entry.kind, Kind::Directory | Kind::HardLink(_))
    }

    /// Opens a regular file for reading, without changing its access time if that is permitted.
    pub(super) fn open(&self) -> io::Result<File> {
        self.handle.read()
    }
}

type Visit<'a> = dyn FnMut(&Found<'_>) -> io::Result<()> + 'a;

struct Walk<'a> {
    visit: &'a mut Visit<'a>,
    ids: &'a IdMap,
    devices: Devices,
    /// The first path and the number of remaining names, by device and inode.
    links: BTreeMap<(u64, u64), (Vec<u8>, u64)>,
    link_bytes: usize,
}

/// Visits each directory before its entries, and those in the order of their names. Entries that
/// disappear are skipped, and so are device files. The owners are those that containers see.
pub(super) fn walk(
    root: &Root,
    ids: &IdMap,
    visit: impl FnMut(&Found<'_>) -> io::Result<()>,
) -> io::Result<()> {
    walk_with(root, ids, Devices::Skip, visit)
}

/// The treatment of device files, which no node may create for another.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Devices {
    Skip,
    Reject,
}

pub(super) fn walk_with(
    root: &Root,
    ids: &IdMap,
    devices: Devices,
    mut visit: impl FnMut(&Found<'_>) -> io::Result<()>,
) -> io::Result<()> {
    let mut walk = Walk { visit: &mut visit, ids, devices, links: BTreeMap::new(), link_bytes: 0 };
    walk.descend(&root.open()?, &[], 0, NAMES_MAX)
}

impl Walk<'_> {
    fn descend(&mut self, handle: &Handle, path: &[u8], depth: usize, names_max: usize) -> io::Result<()> {
        let names = self.report(handle, path, depth, names_max).map_err(|error| at(path, &error))?;
        for name in &names {
            let path = if path.is_empty() { name.clone() } else { [path, &b"/"[..], &name[..]].concat() };
            if let Some(child) = handle.child(name).map_err(|error| at(&path, &error))? {
                self.descend(&child, &path, depth + 1, names_max - names.len())?;
            }
        }
        Ok(())
    }

    /// Visits one entry, and returns its names if it is a directory.
    fn report(
        &mut self,
        handle: &Handle,
        path: &[u8],
        depth: usize,
        most: usize,
    ) -> io::Result<Vec<Vec<u8>>> {
        if depth > DEPTH_MAX || path.len() > PATH_BYTES_MAX {
            return Err(invalid(format!("the path exceeds {DEPTH_MAX} levels or {PATH_BYTES_MAX} bytes")));
        }
        let status = handle.0.metadata()?;
        if status.file_type().is_block_device() || status.file_type().is_char_device() && status.rdev() != 0 {
            return match self.devices {
                Devices::Skip => Ok(Vec::new()),
                Devices::Reject => Err(invalid("device files are not copied: remove it from the volume")),
            };
        }
        let (is_directory, kind) = (status.is_dir(), self.kind(handle, path, &status)?);
        let attributes = owners::to_container(handle.attributes(&status)?, self.ids)?;
        let entry = Entry { path: path.to_vec(), kind, attributes };
        (self.visit)(&Found { entry, status, handle })?;
        match is_directory.then(|| handle.names(most)) {
            Some(Err(error)) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
            names => names.unwrap_or_else(|| Ok(Vec::new())),
        }
    }

    fn kind(&mut self, handle: &Handle, path: &[u8], status: &Metadata) -> io::Result<Kind> {
        let kind = status.file_type();
        if kind.is_dir() {
            return Ok(Kind::Directory);
        }
        if status.nlink() > 1
            && let Some(first) = self.first_path(path, status)?
        {
            return Ok(Kind::HardLink(first));
        }
        Ok(match kind {
            _ if kind.is_file() => Kind::File { size: status.len() },
            _ if kind.is_symlink() => Kind::Symlink(handle.link_target()?),
            _ if kind.is_fifo() => Kind::Fifo,
            _ if kind.is_socket() => Kind::Socket,
            _ => Kind::Whiteout,
        })
    }

    /// Returns the path at which the inode was found before, or records this one.
    fn first_path(&mut self, path: &[u8], status: &Metadata) -> io::Result<Option<Vec<u8>>> {
        let inode = (status.dev(), status.ino());
        let Some((first, remaining)) = self.links.get_mut(&inode) else {
            self.link_bytes += path.len() + LINK_OVERHEAD_BYTES;
            self.links.insert(inode, (path.to_vec(), status.nlink() - 1));
            let is_full = self.link_bytes > LINK_BYTES_MAX;
            return if is_full { Err(invalid("the volume has too many hard links")) } else { Ok(None) };
        };
        let first = first.clone();
        *remaining -= 1;
        if *remaining == 0 {
            self.links.remove(&inode);
            self.link_bytes -= first.len() + LINK_OVERHEAD_BYTES;
        }
        Ok(Some(first))
    }
}

/// Returns the first range within `from..size` that is not a hole.
pub(super) fn next_extent(file: &File, from: u64, size: u64) -> io::Result<Option<Range<u64>>> {
    if from >= size {
        return Ok(None);
    }
    let find = |position| match rustix::fs::seek(file, position) {
        Err(Errno::NXIO) => Ok(size),
        found => found.map(|offset| offset.min(size)),
    };
    let start = find(SeekFrom::Data(from))?;
    // The data can turn into a hole between the two calls.
    (start < size).then(|| Ok(start..find(SeekFrom::Hole(start))?.max(start + 1))).transpose()
}

/// Fills `buffer` from `offset`, with zeros where the file has been truncated in the meantime.
pub(super) fn read_at(file: &File, mut buffer: &mut [u8], mut offset: u64) -> io::Result<()> {
    while !buffer.is_empty() {
        let count = file.read_at(buffer, offset)?;
        if count == 0 {
            buffer.fill(0);
            break;
        }
        buffer = &mut buffer[count..];
        offset += count as u64;
    }
    Ok(())
}
