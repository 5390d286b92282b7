//! The files in a backup of a volume.

use serde::{Deserialize, Serialize};
use shoal_model::Quoted;

const PATH_BYTES_MAX: usize = 4096;

/// The digest of all entries and file contents of a recovery point.
pub type PointDigest = [u8; 32];

/// A path within a volume, without `.`, `..` and redundant slashes. The default is the root.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumePath(String);

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid path {}: expected a path within the volume, without \"..\"", Quoted(.0))]
pub struct InvalidPath(String);

impl VolumePath {
    /// Parses a path, in which a leading slash stands for the volume's root.
    ///
    /// # Errors
    /// If it has `..` or a null byte, or is too long.
    pub fn parse(text: &str) -> Result<Self, InvalidPath> {
        let names: Vec<_> = text.split('/').filter(|name| !matches!(*name, "" | ".")).collect();
        if names.contains(&"..") || text.contains('\0') || text.len() > PATH_BYTES_MAX {
            return Err(InvalidPath(text.to_owned()));
        }
        Ok(Self(names.join("/")))
    }

    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        self.0.as_bytes()
    }

    #[must_use]
    pub fn is_root(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether `path` is this path, or lies below it.
    #[must_use]
    pub fn contains(&self, path: &[u8]) -> bool {
        relative(path, self.as_bytes()).is_some()
    }

    /// Returns whether `path` is this path, or one of its parents.
    #[must_use]
    pub fn is_within(&self, path: &[u8]) -> bool {
        relative(self.as_bytes(), path).is_some()
    }
}

/// Returns the part of `path` below `directory`.
fn relative<'a>(path: &'a [u8], directory: &[u8]) -> Option<&'a [u8]> {
    let rest = path.strip_prefix(directory)?;
    if directory.is_empty() || rest.is_empty() { Some(rest) } else { rest.strip_prefix(b"/") }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileKind {
    Directory,
    File,
    Symlink,
    HardLink,
    Special,
}

/// One entry of a backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedFile {
    pub path: Vec<u8>,
    pub kind: FileKind,
    /// The target of a link. Otherwise empty.
    pub target: Vec<u8>,
    pub bytes: u64,
    /// The permission bits.
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub modified_at: shoal_model::Timestamp,
}

/// Collects the entries of a directory, or a single other entry.
#[derive(Debug, Default)]
pub struct FileListing {
    path: VolumePath,
    is_recursive: bool,
    bytes: usize,
    pub files: Vec<ListedFile>,
    /// Whether the backup has the path.
    pub is_found: bool,
    /// Whether further entries did not fit.
    pub is_truncated: bool,
}

impl FileListing {
    /// Maximum size in memory, which is enough for about 50,000 entries.
    const BYTES_MAX: usize = 6 << 20;

    #[must_use]
    pub fn new(path: VolumePath, is_recursive: bool) -> Self {
        Self { path, is_recursive, ..Self::default() }
    }

    /// Takes any entry of the backup.
    pub fn offer(&mut self, file: ListedFile) {
        let Some(rest) = relative(&file.path, self.path.as_bytes()) else { return };
        self.is_found = true;

        let is_wanted = match rest {
            [] => file.kind != FileKind::Directory,
            _ => self.is_recursive || !rest.contains(&b'/'),
        };
        if is_wanted {
            self.bytes += size_of::<ListedFile>() + file.path.len() + file.target.len();
            self.is_truncated = self.bytes > Self::BYTES_MAX;
            self.files.extend((!self.is_truncated).then_some(file));
        }
    }
}

/// Moves a restored file or directory into a volume that may be in use.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathMove {
    /// The volume that has only `path` and its parents.
    pub from: String,
    pub to: String,
    pub path: VolumePath,
    /// The name of a new volume for the data at `path` in `to`. `None` replaces nothing.
    pub replaced_name: Option<String>,
}

/// The result of a [`PathMove`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum PathOutcome {
    Created,
    Replaced,
    /// The path exists, so both volumes are unchanged.
    Exists,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_is_normalized_and_stays_within_the_volume() {
        assert_eq!(VolumePath::parse("/a/.//b/").unwrap().as_str(), "a/b");
        assert!(VolumePath::parse("./").unwrap().is_root());
        for text in ["..", "a/../b", "a\0"] {
            assert!(VolumePath::parse(text).is_err(), "{text:?}");
        }
    }

    #[test]
    fn paths_are_compared_by_whole_names() {
        let path = VolumePath::parse("ab/c").unwrap();
        assert!(path.contains(b"ab/c") && path.contains(b"ab/c/d") && !path.contains(b"ab/cd"));
        assert!(path.is_within(b"") && path.is_within(b"ab") && !path.is_within(b"a"));
    }
}
