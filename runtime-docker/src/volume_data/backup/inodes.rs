//! Gives the entries of a manifest the inode numbers and the attributes that restic sees.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use fuser::{FileAttr, FileType, INodeNo};

use super::manifest::{Item, Manifest, link_target, parent_of};
use crate::volume_data::entry::Kind;
use crate::volume_data::index::fingerprint;

/// The properties of each item, by its index.
pub(super) struct Inodes {
    numbers: Vec<u64>,
    links: Vec<u32>,
    by_number: BTreeMap<u64, usize>,
    children: BTreeMap<usize, Vec<usize>>,
}

/// restic skips a file that has the same size, times and inode number as in the previous backup.
/// The number therefore depends on the content, and on nothing that differs between backups.
fn number_of(item: &Item) -> u64 {
    fingerprint(&[&item.encode_content(), &item.entry.path]) as u64
}

/// Limits a time to those that restic can store. The manifest has the exact one.
fn time_of(nanos: i128) -> SystemTime {
    let distance = Duration::from_nanos(nanos.unsigned_abs().min(i64::MAX as u128) as u64);
    if nanos < 0 { UNIX_EPOCH - distance } else { UNIX_EPOCH + distance }
}

impl Inodes {
    pub(super) fn new(manifest: &Manifest) -> Self {
        let mut numbers = Vec::with_capacity(manifest.items.len());
        let mut links = vec![0; manifest.items.len()];
        let mut by_number = BTreeMap::new();
        let mut children = BTreeMap::<_, Vec<_>>::new();

        for (index, item) in manifest.items.iter().enumerate() {
            let mut number = number_of(item);
            while number <= INodeNo::ROOT.0 || by_number.contains_key(&number) {
                number = number.wrapping_add(1);
            }
            numbers.push(number);
            by_number.insert(number, index);

            links[manifest.resolve(index)] += 1;
            if let Some(parent) = manifest.find(parent_of(&item.entry.path)).filter(|it| *it != index) {
                children.entry(parent).or_default().push(index);
            }
        }
        Self { numbers, links, by_number, children }
    }

    pub(super) fn index(&self, inode: INodeNo) -> Option<usize> {
        self.by_number.get(&inode.0).copied()
    }

    /// Returns the items in a directory, sorted by name.
    pub(super) fn children(&self, index: usize) -> &[usize] {
        self.children.get(&index).map_or(&[], Vec::as_slice)
    }

    pub(super) fn attributes(&self, manifest: &Manifest, index: usize) -> FileAttr {
        let index = manifest.resolve(index);
        let item = &manifest.items[index];
        let attributes = &item.entry.attributes;
        let size = item.size().unwrap_or_else(|| link_target(&item.entry).len() as u64);
        let time = time_of(attributes.modified);

        FileAttr {
            ino: INodeNo(self.numbers[index]),
            size,
            blocks: size.div_ceil(512),
            atime: time,
            mtime: time,
            ctime: time,
            crtime: time,
            kind: match item.entry.kind {
                Kind::Directory => FileType::Directory,
                Kind::File { .. } | Kind::HardLink(_) => FileType::RegularFile,
                Kind::Symlink(_) => FileType::Symlink,
                Kind::Fifo => FileType::NamedPipe,
                Kind::Socket => FileType::Socket,
                Kind::Whiteout => FileType::CharDevice,
            },
            perm: (attributes.mode & 0o7777) as u16,
            nlink: self.links[index],
            uid: attributes.uid,
            gid: attributes.gid,
            rdev: 0,
            blksize: 4096,
            flags: 0,
        }
    }
}
