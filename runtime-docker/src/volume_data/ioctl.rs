//! The requests to XFS and btrfs for which `rustix` has no safe function. The structures are those
//! of the kernel's `linux/fs.h`, `linux/fiemap.h` and `linux/btrfs.h`.

#![allow(unsafe_code)]

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd as _;

use rustix::ioctl::{Opcode, Updater, ioctl, opcode};

use super::record::take;

const BTRFS: u8 = 0x94;
const EXTENTS_PER_CALL: usize = 256;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FileSystem {
    Btrfs,
    Xfs,
    Other,
}

impl FileSystem {
    pub(super) fn of(file: &File) -> Self {
        match rustix::fs::fstatfs(file).map(|status| status.f_type as u32) {
            Ok(0x9123_683e) => Self::Btrfs,
            Ok(0x5846_5342) => Self::Xfs,
            _ => Self::Other,
        }
    }
}

/// Shares `length` bytes at `offset` with `to`. A length of 0 reaches to the end of `from`.
pub(super) fn clone_range(from: &File, to: &File, offset: u64, length: u64) -> io::Result<()> {
    #[repr(C)]
    struct Request {
        source: i64,
        source_offset: u64,
        length: u64,
        target_offset: u64,
    }
    const FICLONERANGE: Opcode = opcode::write::<Request>(BTRFS, 13);

    let mut request =
        Request { source: from.as_raw_fd().into(), source_offset: offset, length, target_offset: offset };
    // SAFETY: `Request` is `file_clone_range`, which has no pointers.
    Ok(unsafe { ioctl(to, Updater::<FICLONERANGE, _>::new(&mut request)) }?)
}

#[repr(C)]
#[derive(Clone, Copy, Default)]
pub(super) struct MappedExtent {
    pub(super) logical: u64,
    pub(super) physical: u64,
    pub(super) length: u64,
    reserved: [u64; 2],
    pub(super) flags: u32,
    padding: [u32; 3],
}

/// Writes out a file's dirty pages, and returns its next extents from `start`.
pub(super) fn map_extents(file: &File, start: u64) -> io::Result<Vec<MappedExtent>> {
    #[repr(C)]
    struct Header {
        start: u64,
        length: u64,
        flags: u32,
        mapped: u32,
        capacity: u32,
        reserved: u32,
    }
    #[repr(C)]
    struct Request {
        header: Header,
        extents: [MappedExtent; EXTENTS_PER_CALL],
    }
    const FIEMAP: Opcode = opcode::read_write::<Header>(b'f', 11);
    const SYNC: u32 = 1;

    let capacity = EXTENTS_PER_CALL as u32;
    let header = Header { start, length: u64::MAX, flags: SYNC, mapped: 0, capacity, reserved: 0 };
    let mut request = Request { header, extents: [MappedExtent::default(); EXTENTS_PER_CALL] };
    // SAFETY: `Request` is `fiemap`, followed by room for `capacity` extents.
    unsafe { ioctl(file, Updater::<FIEMAP, _>::new(&mut request)) }?;
    Ok(request.extents.into_iter().take(request.header.mapped as usize).collect())
}

/// The types of items that btrfs stores for an inode.
#[derive(Clone, Copy)]
pub(super) enum ItemKind {
    Inode = 1,
    Extent = 108,
}

pub(super) struct Item {
    pub(super) offset: u64,
    /// In the format on disk.
    pub(super) data: Vec<u8>,
}

/// Returns the next items from `offset` of an inode in the btrfs subvolume of `file`. It needs
/// `CAP_SYS_ADMIN`.
pub(super) fn search_items(file: &File, inode: u64, kind: ItemKind, offset: u64) -> io::Result<Vec<Item>> {
    /// Each pair is a minimum and a maximum.
    #[repr(C)]
    struct Request {
        tree: u64,
        objects: [u64; 2],
        offsets: [u64; 2],
        transactions: [u64; 2],
        kinds: [u32; 2],
        count: u32,
        reserved: [u32; 9],
        items: [u8; 3992],
    }
    const TREE_SEARCH: Opcode = opcode::read_write::<Request>(BTRFS, 17);

    let mut request = Request {
        tree: 0,
        objects: [inode; 2],
        offsets: [offset, u64::MAX],
        transactions: [0, u64::MAX],
        kinds: [kind as u32; 2],
        count: u32::MAX,
        reserved: [0; _],
        items: [0; _],
    };
    // SAFETY: `Request` is `btrfs_ioctl_search_args`, which has no pointers.
    unsafe { ioctl(file, Updater::<TREE_SEARCH, _>::new(&mut request)) }?;

    let mut input = &request.items[..];
    (0..request.count).map(|_| take_item(&mut input)).collect()
}

fn take_item(input: &mut &[u8]) -> io::Result<Item> {
    let _transaction_and_object: [u8; 16] = take(input)?;
    let offset = u64::from_ne_bytes(take(input)?);
    let _kind: [u8; 4] = take(input)?;
    let length = u32::from_ne_bytes(take(input)?);

    let data = input.split_off(..length as usize).ok_or(ErrorKind::UnexpectedEof)?;
    Ok(Item { offset, data: data.to_vec() })
}

fn padded<const N: usize>(name: &str) -> [u8; N] {
    std::array::from_fn(|at| name.as_bytes().get(at).copied().unwrap_or(0))
}

/// Creates a read-only snapshot of a btrfs subvolume in its own root directory.
pub(super) fn create_snapshot(subvolume: &File, name: &str) -> io::Result<()> {
    #[repr(C)]
    struct Request {
        source: i64,
        transaction: u64,
        flags: u64,
        reserved: [u64; 4],
        name: [u8; 4040],
    }
    const SNAP_CREATE_V2: Opcode = opcode::write::<Request>(BTRFS, 23);
    const READ_ONLY: u64 = 2;

    let source = subvolume.as_raw_fd().into();
    let mut request =
        Request { source, transaction: 0, flags: READ_ONLY, reserved: [0; _], name: padded(name) };
    // SAFETY: `Request` is `btrfs_ioctl_vol_args_v2`, which has no pointers with these flags.
    Ok(unsafe { ioctl(subvolume, Updater::<SNAP_CREATE_V2, _>::new(&mut request)) }?)
}

/// Deletes a snapshot in the directory `parent`.
pub(super) fn delete_snapshot(parent: &File, name: &str) -> io::Result<()> {
    #[repr(C)]
    struct Request {
        reserved: i64,
        name: [u8; 4088],
    }
    const SNAP_DESTROY: Opcode = opcode::write::<Request>(BTRFS, 15);

    let mut request = Request { reserved: 0, name: padded(name) };
    // SAFETY: `Request` is `btrfs_ioctl_vol_args`, which has no pointers.
    Ok(unsafe { ioctl(parent, Updater::<SNAP_DESTROY, _>::new(&mut request)) }?)
}
