//! The entries of a volume, and access to their metadata.
//!
//! An entry is opened with `O_PATH | O_NOFOLLOW` relative to its directory, and is then accessed
//! only through that handle. Replacing it with a symbolic link or a device has no effect afterwards.

use std::collections::BTreeMap;
use std::fs::{File, Metadata, Permissions};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, Mode, OFlags, Timespec, Timestamps, XattrFlags};
use rustix::io::Errno;

pub(super) const PATH_BYTES_MAX: usize = 4096;
pub(super) const DEPTH_MAX: usize = 256;
/// Maximum number of entries in a directory and its ancestors, whose names are held in memory.
pub(super) const NAMES_MAX: usize = 1_000_000;
/// Maximum size of the names and values of one entry's extended attributes.
pub(super) const XATTR_BYTES_MAX: usize = 256 << 10;
pub(super) const NANOS_PER_SECOND: i128 = 1_000_000_000;
/// The kernel's limit for one attribute value, and for the list of names.
const XATTR_BUFFER_BYTES: usize = 64 << 10;
/// Extended attributes that belong to the host's security modules or file system. They are not
/// copied.
const HOST_XATTRS: [&[u8]; 5] = [
    b"security.selinux",
    b"security.ima",
    b"security.evm",
    b"btrfs.compression",
    super::stamp::XATTR.as_bytes(),
];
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
    pub(super) fn root(path: &Path) -> io::Result<Self> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let opened = rustix::fs::open(path, flags, Mode::empty()).map_err(io::Error::from);
        Ok(Self(opened.map_err(|error| at(path.as_os_str().as_encoded_bytes(), &error))?.into()))
    }

    /// Opens an entry of this directory. `name` must be a single path component.
    pub(super) fn child(&self, name: &[u8]) -> io::Result<Option<Self>> {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        match rustix::fs::openat(&self.0, name, flags, Mode::empty()) {
            Ok(fd) => Ok(Some(Self(fd.into()))),
            Err(Errno::NOENT) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns a path that resolves to exactly this entry, even if it is a symbolic link.
    pub(super) fn path(&self) -> PathBuf {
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
