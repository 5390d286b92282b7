//! The mounts that a container really has. Its image can add volumes to those of its spec.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A mount that a container can write to, as reported by its node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WritableMount {
    pub kind: WritableKind,
    /// The engine's name of the volume, or the path on the host.
    pub source: String,
    /// The path in the container.
    pub target: String,
    pub backing: Backing,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum WritableKind {
    Named,
    Anonymous,
    Bind,
}

/// The storage behind a mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Backing {
    /// A directory on one of the node's own file systems.
    Local,
    /// A network or cluster file system, or a volume plugin.
    Shared,
    /// A single file on one of the node's own file systems.
    File,
    /// A directory of the operating system or the engine, such as `/etc`.
    System,
    /// Nothing that outlasts a reboot: a socket, a device, memory or the kernel.
    Volatile,
    /// The node could not examine the source.
    Unknown,
}

impl WritableMount {
    /// Maximum number of mounts in the status of a task.
    pub const COUNT_MAX: usize = 64;
    /// Length in bytes to which a reported source or target is cut.
    pub const PATH_BYTES_MAX: usize = 256;

    /// Returns an upper bound of the encoded size, in bytes.
    #[must_use]
    pub fn bytes_max(&self) -> usize {
        16 + self.source.len() + self.target.len()
    }
}

impl fmt::Display for WritableMount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { source, target, .. } = self;
        match self.kind {
            WritableKind::Named => write!(f, "volume {source} at {target}"),
            WritableKind::Anonymous => write!(f, "the anonymous volume at {target}"),
            WritableKind::Bind => write!(f, "the bind mount of {source}"),
        }
    }
}

/// Returns whether `name` is one that the engine generates for an anonymous volume.
#[must_use]
pub fn is_anonymous_volume(name: &str) -> bool {
    name.len() == 64 && name.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// Shows the start of a path with only letters, digits and hyphens, for the name of a volume.
#[must_use]
pub fn path_slug(path: &str) -> String {
    const CHARS_MAX: usize = 48;

    let kept = path.trim_start_matches('/').chars().take(CHARS_MAX);
    kept.map(|it| if it.is_ascii_alphanumeric() { it } else { '-' }).collect()
}

/// Distinguishes paths with equal slugs (FNV-1a). It must never change, because volumes and backups
/// are stored under the names.
#[must_use]
pub fn path_checksum(text: &str) -> u32 {
    crate::checksum::fnv1a(text.as_bytes())
}

/// Compares two absolute paths, ignoring redundant slashes and `.`.
#[must_use]
pub fn is_same_path(a: &str, b: &str) -> bool {
    let is_name = |part: &&str| !matches!(*part, "" | ".");
    a.split('/').filter(is_name).eq(b.split('/').filter(is_name))
}
