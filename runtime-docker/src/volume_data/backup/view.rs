//! The read-only file system that restic backs up. Its root has one directory, with the name and
//! the entries of the volume.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::sync::Arc;
use std::time::Duration;

use fuser::{
    Errno, FileAttr, FileHandle, Filesystem, FopenFlags, Generation, INodeNo, InitFlags, KernelConfig,
    LockOwner, OpenFlags, ReplyAttr, ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyOpen,
    ReplyXattr, Request,
};
use parking_lot::Mutex;

use super::inodes::Inodes;
use super::manifest::link_target;
use super::remote::{OpenFile, RemoteFiles};
use crate::volume_data::entry::{Entry, Kind};

/// How long the kernel may cache entries. They never change.
const TTL: Duration = Duration::from_secs(24 * 3600);

pub(super) struct View {
    volume: String,
    files: Arc<RemoteFiles>,
    inodes: Inodes,
    /// By file handle.
    open: Mutex<BTreeMap<u64, OpenFile>>,
}

impl View {
    pub(super) fn new(volume: String, files: Arc<RemoteFiles>) -> Self {
        Self { volume, inodes: Inodes::new(&files.manifest), files, open: Mutex::default() }
    }

    fn entry(&self, inode: INodeNo) -> Option<&Entry> {
        self.files.touch();
        Some(&self.files.manifest.items[self.inodes.index(inode)?].entry)
    }

    fn attributes(&self, index: usize) -> FileAttr {
        self.files.touch();
        self.inodes.attributes(&self.files.manifest, index)
    }

    fn name(&self, index: usize) -> &OsStr {
        let name = self.files.manifest.items[index].entry.path.rsplit(|byte| *byte == b'/').next();
        OsStr::from_bytes(name.filter(|name| !name.is_empty()).unwrap_or(self.volume.as_bytes()))
    }

    fn children(&self, inode: INodeNo) -> &[usize] {
        match self.inodes.index(inode) {
            Some(index) => self.inodes.children(index),
            None => &[0],
        }
    }
}

/// restic changes other names of extended attributes, or fails to dump their files. The manifest
/// has them all.
fn is_storable(name: &[u8]) -> bool {
    str::from_utf8(name).is_ok_and(|name| !name.contains('='))
}

fn reply_xattr(reply: ReplyXattr, size: u32, value: &[u8]) {
    match size as usize {
        0 => reply.size(value.len() as u32),
        size if size < value.len() => reply.error(Errno::ERANGE),
        _ => reply.data(value),
    }
}

impl Filesystem for View {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        // It would let the kernel reorder the parts of a large read.
        config.remove_capabilities(InitFlags::FUSE_ASYNC_DIO);
        Ok(())
    }

    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let children = self.children(parent);
        match children.binary_search_by_key(&name, |index| self.name(*index)) {
            Ok(position) => reply.entry(&TTL, &self.attributes(children[position]), Generation(0)),
            Err(_) => reply.error(Errno::ENOENT),
        }
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        // The root looks like the volume's directory.
        reply.attr(&TTL, &FileAttr { ino, ..self.attributes(self.inodes.index(ino).unwrap_or(0)) });
    }

    fn readlink(&self, _: &Request, inode: INodeNo, reply: ReplyData) {
        reply.data(self.entry(inode).map(link_target).unwrap_or_default());
    }

    fn readdir(&self, _: &Request, inode: INodeNo, _: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        for (position, index) in self.children(inode).iter().enumerate().skip(offset as usize) {
            let FileAttr { ino, kind, .. } = self.attributes(*index);
            let is_full = reply.add(ino, position as u64 + 1, kind, self.name(*index));
            if is_full {
                break;
            }
        }
        reply.ok();
    }

    fn open(&self, _: &Request, inode: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        let Some(index) = self.inodes.index(inode) else { return reply.error(Errno::EISDIR) };
        let mut open = self.open.lock();
        let handle = open.last_key_value().map_or(0, |(last, _)| last + 1);
        open.insert(handle, self.files.open(index));

        // The page cache would reorder the reads, and displace the data of the leader's tasks.
        reply.opened(FileHandle(handle), FopenFlags::FOPEN_DIRECT_IO);
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let mut open = self.open.lock();
        // Only a file that is read in order can be verified.
        let Some(file) = open.get_mut(&handle.0).filter(|file| file.offset == offset) else {
            return reply.error(Errno::ESPIPE);
        };

        match self.files.read(file, size.into()) {
            Ok(data) => reply.data(&data),
            Err(error) => {
                self.files.fail(error);
                reply.error(Errno::EIO);
            }
        }
    }

    fn release(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        self.open.lock().remove(&handle.0);
        reply.ok();
    }

    fn getxattr(&self, _: &Request, inode: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        match self.entry(inode).and_then(|entry| entry.attributes.xattrs.get(name.as_bytes())) {
            Some(value) => reply_xattr(reply, size, value),
            None => reply.error(Errno::ENODATA),
        }
    }

    fn listxattr(&self, _: &Request, inode: INodeNo, size: u32, reply: ReplyXattr) {
        // Old versions of restic restore the attributes of a symbolic link to its target.
        let entry = self.entry(inode).filter(|entry| !matches!(entry.kind, Kind::Symlink(_)));
        let names = entry.into_iter().flat_map(|entry| entry.attributes.xattrs.keys());
        let list = names.filter(|name| is_storable(name)).flat_map(|name| name.iter().copied().chain([0]));
        reply_xattr(reply, size, &Vec::from_iter(list));
    }
}
