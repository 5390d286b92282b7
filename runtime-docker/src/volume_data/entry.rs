//! The entries of a volume, and access to their metadata.
//!
//! An entry is opened with `O_PATH | O_NOFOLLOW` relative to its directory, and is then accessed
//! only through that handle. Replacing it with a symbolic link or a device has no effect afterwards.

#![allow(clippy::disallowed_methods, reason = "the paths in /proc stand for open handles")]

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{File, Metadata, Permissions};
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::{Access, AtFlags, CWD, Dir, Mode, OFlags, Timespec, Timestamps, XattrFlags};
use rustix::io::Errno;

pub(super) const PATH_BYTES_MAX: usize = 4096;
pub(super) const DEPTH_MAX: usize = 256;
/// The depth that the longest path can reach.
const REMOVED_DEPTH_MAX: usize = PATH_BYTES_MAX / 2;
/// Maximum number of entries in a directory and its ancestors, whose names are held in memory.
pub(super) const NAMES_MAX: usize = 1_000_000;
/// Maximum size of the names and values of one entry's extended attributes.
pub(super) const XATTR_BYTES_MAX: usize = 256 << 10;
pub(super) const NANOS_PER_SECOND: i128 = 1_000_000_000;
/// The kernel's limit for one attribute value, and for the list of names.
const XATTR_BUFFER_BYTES: usize = 64 << 10;
const MARK_BYTES_MAX: usize = 128;
/// The attribute with a volume's stamp. Only processes with `CAP_SYS_ADMIN` can see its namespace.
pub(super) const STAMP_XATTR: &str = "trusted.shoal";
/// Extended attributes that belong to the host's security modules or file system. They are not
/// copied.
const HOST_XATTRS: [&[u8]; 5] =
    [b"security.selinux", b"security.ima", b"security.evm", b"btrfs.compression", STAMP_XATTR.as_bytes()];
/// The earliest time that ext4 stores, in 1901.
const TIME_SECONDS_MIN: i64 = -2_147_483_648;
/// The latest time that ext4 stores, in 2446.
const TIME_SECONDS_MAX: i64 = 15_032_385_535;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Kind {
    Directory,
    File {
        size: u64,
    },
    Symlink(Vec<u8>),
    /// Another name of the earlier entry with this path.
    HardLink(Vec<u8>),
    Fifo,
    Socket,
    /// The character device 0:0, with which overlay file systems mark deleted files. Other devices
    /// are never copied.
    Whiteout,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Attributes {
    /// The permission bits.
    pub(super) mode: u32,
    pub(super) uid: u32,
    pub(super) gid: u32,
    /// Nanoseconds since the Unix epoch.
    pub(super) modified: i128,
    pub(super) accessed: i128,
    pub(super) xattrs: BTreeMap<Vec<u8>, Vec<u8>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Entry {
    /// Names separated by `/`, relative to the volume. Empty for the volume's own directory.
    pub(super) path: Vec<u8>,
    pub(super) kind: Kind,
    pub(super) attributes: Attributes,
}

pub(super) fn invalid(message: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, message.into())
}

/// Adds the path of an entry to an error.
pub(super) fn at(path: &[u8], error: &io::Error) -> io::Error {
    let path: String = String::from_utf8_lossy(path).chars().take(200).collect();
    io::Error::new(error.kind(), format!("{path:?}: {error}"))
}

pub(super) fn nanos(seconds: i64, nanos: i64) -> i128 {
    i128::from(seconds) * NANOS_PER_SECOND + i128::from(nanos)
}

/// Limits a time as ext4 does. btrfs stores any time, so its copies would otherwise never match.
fn portable_time(seconds: i64, fraction: i64) -> i128 {
    let is_within = TIME_SECONDS_MIN < seconds && seconds < TIME_SECONDS_MAX;
    nanos(seconds.clamp(TIME_SECONDS_MIN, TIME_SECONDS_MAX), if is_within { fraction } else { 0 })
}

/// An open entry of any type.
pub(super) struct Handle(pub(super) File);

impl Handle {
    /// Opens a directory, and follows any link on its path. Use a [`Root`](super::Root) instead.
    pub(super) fn open_trusted(path: &Path) -> io::Result<Self> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let opened = rustix::fs::open(path, flags, Mode::empty()).map_err(io::Error::from);
        Ok(Self(opened.map_err(|error| at(path.as_os_str().as_encoded_bytes(), &error))?.into()))
    }

    pub(super) fn try_clone(&self) -> io::Result<Self> {
        self.0.try_clone().map(Self)
    }

    /// Opens an entry of this directory. Fails unless `name` is a single name.
    pub(super) fn child(&self, name: &[u8]) -> io::Result<Option<Self>> {
        let (name, flags) = (single(name)?, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC);
        match rustix::fs::openat(&self.0, name, flags, Mode::empty()) {
            Ok(fd) => Ok(Some(Self(fd.into()))),
            Err(Errno::NOENT) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Opens an entry if it is a directory, and not a link to one.
    pub(super) fn subdirectory(&self, name: &[u8]) -> io::Result<Option<Self>> {
        Ok(self.child(name)?.filter(|it| it.0.metadata().is_ok_and(|it| it.is_dir())))
    }

    /// Opens the entry that `names` lead to through directories.
    pub(super) fn descendant(&self, names: &[&[u8]]) -> io::Result<Option<Self>> {
        let Some((name, parents)) = names.split_last() else { return self.try_clone().map(Some) };

        let mut parent = self.try_clone()?;
        for name in parents {
            let Some(next) = parent.subdirectory(name)? else { return Ok(None) };
            parent = next;
        }
        parent.child(name)
    }

    /// Returns `false` if the name is taken.
    pub(super) fn create_directory(&self, name: &[u8], mode: Mode) -> io::Result<bool> {
        match rustix::fs::mkdirat(&self.0, single(name)?, mode) {
            Err(Errno::EXIST) => Ok(false),
            result => Ok(result.map(|()| true)?),
        }
    }

    /// Creates a private file. Fails if the name is taken, even by a link.
    pub(super) fn create_file(&self, name: &[u8]) -> io::Result<File> {
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        Ok(rustix::fs::openat(&self.0, single(name)?, flags, Mode::RUSR | Mode::WUSR)?.into())
    }

    /// Removes an entry of this directory with everything in it, if it exists.
    pub(super) fn remove(&self, name: &[u8]) -> io::Result<()> {
        match rustix::fs::unlinkat(&self.0, single(name)?, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => Ok(()),
            Err(Errno::ISDIR) => self.remove_tree(name),
            Err(error) => Err(error.into()),
        }
    }

    /// The standard library would recurse, and a container can nest directories until the stack overflows.
    fn remove_tree(&self, name: &[u8]) -> io::Result<()> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let top = Dir::new(rustix::fs::openat(&self.0, name, flags, Mode::empty())?)?;

        let mut open = vec![(name.to_vec(), top)];
        while let Some((name, mut directory)) = open.pop() {
            let Some(entry) = directory.read().transpose()? else {
                let parent = open.last().map_or_else(|| Ok(self.0.as_fd()), |(_, parent)| parent.fd())?;
                rustix::fs::unlinkat(parent, &name[..], AtFlags::REMOVEDIR)?;
                continue;
            };

            let inner = entry.file_name().to_bytes();
            let removed = match inner {
                b"." | b".." => Ok(()),
                _ => rustix::fs::unlinkat(directory.fd()?, inner, AtFlags::empty()),
            };
            let below = match removed {
                Ok(()) | Err(Errno::NOENT) => None,
                Err(Errno::ISDIR) if open.len() < REMOVED_DEPTH_MAX => {
                    Some(Dir::new(rustix::fs::openat(directory.fd()?, inner, flags, Mode::empty())?)?)
                }
                Err(Errno::ISDIR) => return Err(invalid("directories are nested too deeply")),
                Err(error) => return Err(error.into()),
            };

            open.push((name, directory));
            open.extend(below.map(|below| (inner.to_vec(), below)));
        }
        Ok(())
    }

    /// Gives this entry another name.
    pub(super) fn link_into(&self, parent: &Self, name: &[u8]) -> io::Result<()> {
        // This follows only the handle's own path, even if the entry is a symbolic link.
        Ok(rustix::fs::linkat(CWD, self.path(), &parent.0, single(name)?, AtFlags::SYMLINK_FOLLOW)?)
    }

    pub(super) fn link_target(&self) -> io::Result<Vec<u8>> {
        Ok(rustix::fs::readlinkat(&self.0, "", Vec::new())?.into_bytes())
    }

    /// Opens the content of this regular file or directory.
    pub(super) fn reopen(&self, flags: OFlags) -> io::Result<File> {
        Ok(rustix::fs::open(self.path(), flags | OFlags::CLOEXEC, Mode::RUSR | Mode::WUSR)?.into())
    }

    /// Like [`Self::reopen`], for reading without a change of the access time if that is permitted.
    pub(super) fn read(&self) -> io::Result<File> {
        self.reopen(OFlags::NOATIME).or_else(|_| self.reopen(OFlags::RDONLY))
    }

    pub(super) fn require_writable(&self) -> io::Result<()> {
        Ok(rustix::fs::access(self.path(), Access::WRITE_OK)?)
    }

    /// Returns whether this directory has an entry whose name is not one of `ignored`.
    pub(super) fn has_entry_except(&self, ignored: &[&str]) -> io::Result<bool> {
        let is_ignored = |name: &OsStr| ignored.iter().any(|it| name == *it);
        Ok(std::fs::read_dir(self.path())?.any(|entry| !entry.is_ok_and(|it| is_ignored(&it.file_name()))))
    }

    /// Returns a path that resolves to exactly this entry, even if it is a symbolic link.
    fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.0.as_raw_fd()).into()
    }

    /// Returns the sorted names in this directory. Fails if there are more than `most`.
    pub(super) fn names(&self, most: usize) -> io::Result<Vec<Vec<u8>>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(self.path())? {
            if names.len() == most {
                return Err(invalid(format!("the directory and its parents have over {NAMES_MAX} entries")));
            }
            names.push(entry?.file_name().into_vec());
        }
        names.sort_unstable();
        Ok(names)
    }

    /// Writes all pending changes of the file system that has this directory to disk.
    pub(super) fn sync_file_system(&self) -> io::Result<()> {
        Ok(rustix::fs::syncfs(File::open(self.path())?)?)
    }

    pub(super) fn attributes(&self, status: &Metadata) -> io::Result<Attributes> {
        let (path, mut xattrs, mut bytes) = (self.path(), BTreeMap::new(), 0);
        for name in xattr_names(&path)? {
            let mut value = vec![0; XATTR_BUFFER_BYTES];
            let length = match rustix::fs::getxattr(&path, &name[..], &mut value[..]) {
                Err(Errno::NODATA) => continue,
                length => length?,
            };
            bytes += name.len() + length;
            if bytes > XATTR_BYTES_MAX {
                return Err(invalid(format!("the extended attributes exceed {XATTR_BYTES_MAX} bytes")));
            }
            xattrs.insert(name, value[..length].to_vec());
        }
        Ok(Attributes {
            mode: status.mode() & 0o7777,
            uid: status.uid(),
            gid: status.gid(),
            modified: portable_time(status.mtime(), status.mtime_nsec()),
            accessed: nanos(status.atime(), status.atime_nsec()),
            xattrs,
        })
    }

    pub(super) fn set_attributes(&self, attributes: &Attributes) -> io::Result<()> {
        let path = self.path();
        // Changing the owner clears the set-ID bits and the file capabilities, so it comes first.
        std::os::unix::fs::chown(&path, Some(attributes.uid), Some(attributes.gid))?;
        // New entries inherit the default ACL of their directory.
        for name in xattr_names(&path)?.iter().filter(|name| !attributes.xattrs.contains_key(*name)) {
            rustix::fs::removexattr(&path, &name[..])?;
        }
        for (name, value) in attributes.xattrs.iter().filter(|(name, _)| !HOST_XATTRS.contains(&&name[..])) {
            rustix::fs::setxattr(&path, &name[..], value, XattrFlags::empty())
                .map_err(|error| at(name, &xattr_error(error)))?;
        }
        if !self.0.metadata()?.is_symlink() {
            std::fs::set_permissions(&path, Permissions::from_mode(attributes.mode & 0o7777))?;
        }
        let times = Timestamps {
            last_access: timespec(attributes.accessed)?,
            last_modification: timespec(attributes.modified)?,
        };
        Ok(rustix::fs::utimensat(CWD, &path, &times, AtFlags::empty())?)
    }

    /// Unlike [`Self::set_attributes`], keeps the times and the inherited ACLs.
    pub(super) fn set_owner_and_mode(&self, (user, group): (u32, u32), mode: u32) -> io::Result<()> {
        std::os::unix::fs::chown(self.path(), Some(user), Some(group))?;
        if self.0.metadata()?.is_symlink() {
            return Ok(());
        }
        std::fs::set_permissions(self.path(), Permissions::from_mode(mode & 0o7777))
    }

    /// Reads one of the daemon's own extended attributes.
    pub(super) fn mark(&self, name: &str) -> io::Result<Option<String>> {
        let mut value = [0; MARK_BYTES_MAX];
        match rustix::fs::getxattr(self.path(), name, &mut value[..]) {
            Ok(length) => Ok(Some(String::from_utf8_lossy(&value[..length]).into_owned())),
            Err(Errno::NODATA | Errno::NOTSUP | Errno::RANGE) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Sets one of the daemon's own extended attributes, unless the host does not support that.
    pub(super) fn set_mark(&self, name: &str, value: &str) -> io::Result<()> {
        match rustix::fs::setxattr(self.path(), name, value.as_bytes(), XattrFlags::empty()) {
            Err(Errno::NOTSUP | Errno::PERM) => Ok(()),
            result => Ok(result?),
        }
    }
}

/// The kernel would follow the links in a longer path.
fn single(name: &[u8]) -> io::Result<&[u8]> {
    if name.contains(&b'/') || matches!(name, b"" | b"." | b"..") {
        return Err(at(name, &invalid("expected a single name")));
    }
    Ok(name)
}

/// ext4 reports a full disk if the extended attributes of an entry exceed one block.
fn xattr_error(error: Errno) -> io::Error {
    match error {
        Errno::NOSPC | Errno::TOOBIG | Errno::RANGE => io::Error::other(
            "no space for this extended attribute (ext4 stores at most 4 KiB per file): remove it, or use \
             a node with free space on XFS or btrfs",
        ),
        other => other.into(),
    }
}

fn timespec(nanos: i128) -> io::Result<Timespec> {
    let tv_sec = nanos.div_euclid(NANOS_PER_SECOND).try_into().map_err(|_| invalid("invalid time"))?;
    Ok(Timespec { tv_sec, tv_nsec: nanos.rem_euclid(NANOS_PER_SECOND) as _ })
}

fn xattr_names(path: &Path) -> io::Result<Vec<Vec<u8>>> {
    // Most entries have none, so query the size before allocating a buffer.
    match rustix::fs::listxattr_query(path) {
        Ok(0) | Err(Errno::NOTSUP) => return Ok(Vec::new()),
        size => size?,
    };
    let mut list = vec![0; XATTR_BUFFER_BYTES];
    let length = rustix::fs::listxattr(path, &mut list[..])?;
    let names = list[..length].split(|byte| *byte == 0);
    Ok(names.filter(|name| !name.is_empty() && !HOST_XATTRS.contains(name)).map(<[u8]>::to_vec).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Stores attributes on a tmpfs, which keeps any time, and reads them again.
    fn stored(attributes: Attributes) -> Attributes {
        let file = Handle(tempfile::tempfile_in("/dev/shm").unwrap());
        let status = file.0.metadata().unwrap();

        file.set_attributes(&Attributes { uid: status.uid(), gid: status.gid(), ..attributes }).unwrap();
        file.attributes(&file.0.metadata().unwrap()).unwrap()
    }

    #[test]
    fn times_are_limited_to_those_of_ext4() {
        for (modified, expected) in [
            (nanos(910_692_730_085, 7), nanos(TIME_SECONDS_MAX, 0)),
            (nanos(-11_644_473_600, 7), nanos(TIME_SECONDS_MIN, 0)),
            (nanos(TIME_SECONDS_MIN, 7), nanos(TIME_SECONDS_MIN, 0)),
            (nanos(-1, 7), nanos(-1, 7)),
        ] {
            assert_eq!(stored(Attributes { modified, ..Attributes::default() }).modified, expected);
        }
    }

    #[test]
    fn attribute_that_does_not_fit_is_reported_with_its_file() {
        let error = at(b"photo", &xattr_error(Errno::NOSPC));
        let message = crate::volume_data::io_error("copy", "data", error).to_string();
        assert!(message.contains(r#""photo": no space for this extended attribute"#), "{message}");
    }

    #[test]
    fn compression_property_of_btrfs_is_not_copied() {
        let xattrs = BTreeMap::from([(b"btrfs.compression".to_vec(), b"zstd".to_vec())]);
        assert_eq!(stored(Attributes { xattrs, ..Attributes::default() }).xattrs, BTreeMap::new());
    }
}
