//! Lists the entries of an upload, and finds the entries of a volume that came from one.

use std::collections::BTreeMap;
use std::fs::Metadata;
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;

use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, percent_encode};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::durable::replace_file;
use crate::id_map::IdMap;
use crate::volume_data::entry::{Handle, NAMES_MAX, invalid};
use crate::volume_data::root::Root;
use crate::volume_data::tree::split;
use crate::volume_data::walk::walk;

/// The private file that describes the project's files in a volume.
pub(super) const RECORD_FILE: &str = "shoal-checkout.json";
/// The extended attribute of a file that came from the project. Moves, replicas and backups keep it,
/// and containers cannot see it.
const ORIGIN_XATTR: &str = "trusted.shoal-origin";
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');

/// The entries of a directory, by their [`key`].
pub(super) type Manifest = BTreeMap<String, Version>;

/// The content of an entry. Version 0.4 has stored it in this format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Content {
    Directory,
    File { size: u64, hash: String },
    Link(Vec<u8>),
    Special,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Permissions {
    pub(super) mode: u32,
    /// The user and the group.
    pub(super) owner: (u32, u32),
}

/// An entry as the project has it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Version {
    pub(super) content: Content,
    /// `None` if the upload itself was not available.
    pub(super) permissions: Option<Permissions>,
}

impl Content {
    /// Reads an entry. A file of more than `bytes_max` gets no hash, because an application can make
    /// it arbitrarily large.
    pub(super) fn of(handle: &Handle, bytes_max: u64) -> io::Result<Self> {
        let status = handle.0.metadata()?;

        Ok(if status.is_dir() {
            Self::Directory
        } else if status.is_symlink() {
            Self::Link(handle.link_target()?)
        } else if !status.is_file() {
            Self::Special
        } else if status.len() > bytes_max {
            Self::File { size: status.len(), hash: String::new() }
        } else {
            let mut hasher = blake3::Hasher::new();
            let size = io::copy(&mut handle.read()?.take(status.len()), &mut hasher)?;
            Self::File { size, hash: hasher.finalize().to_string() }
        })
    }

    /// Returns the size of a file, and 0 for anything else.
    pub(super) fn size(&self) -> u64 {
        if let Self::File { size, .. } = self { *size } else { 0 }
    }

    pub(super) fn has_same_type(&self, other: &Self) -> bool {
        std::mem::discriminant(self) == std::mem::discriminant(other)
    }

    /// Returns the value of [`ORIGIN_XATTR`]. It no longer matches once the entry is changed or renamed.
    fn origin(&self, key: &str) -> io::Result<String> {
        let digest = blake3::hash(&serde_json::to_vec(&(key, self))?);
        Ok(format!("{}:{:.32}", self.size(), digest.to_hex().as_str()))
    }
}

impl Permissions {
    pub(super) fn of(status: &Metadata) -> Self {
        Self { mode: status.mode() & 0o7777, owner: (status.uid(), status.gid()) }
    }
}

/// Returns the percent-encoded form of a path within a volume. The root has the empty key.
pub(super) fn key(path: &[u8]) -> String {
    percent_encode(path, ESCAPED).to_string()
}

/// The inverse of [`key`].
pub(super) fn path_of(key: &str) -> Vec<u8> {
    percent_decode_str(key).collect()
}

/// Returns the keys of the directories above an entry, starting with the nearest.
pub(super) fn ancestors(key: &str) -> impl Iterator<Item = &str> {
    key.rmatch_indices('/').map(|(at, _)| &key[..at]).chain((!key.is_empty()).then_some(""))
}

/// Opens an entry, unless it is missing or one of its ancestors is not a directory.
pub(super) fn open_entry(root: &Handle, key: &str) -> io::Result<Option<Handle>> {
    if key.is_empty() {
        return root.try_clone().map(Some);
    }
    root.descendant(&split(&path_of(key))?)
}

/// Lists the entries of an upload's copy.
pub(super) fn list(root: &Root) -> io::Result<Manifest> {
    let mut manifest = Manifest::new();

    walk(root, &IdMap::default(), |found| {
        if manifest.len() == NAMES_MAX {
            return Err(invalid(format!("the project files have over {NAMES_MAX} entries")));
        }

        let content = Content::of(found.handle, u64::MAX)?;
        if content != Content::Special {
            let permissions = Some(Permissions::of(&found.status));
            manifest.insert(key(&found.entry.path), Version { content, permissions });
        }
        Ok(())
    })?;
    Ok(manifest)
}

/// Records on an entry that the project has given it this content.
pub(super) fn mark_origin(handle: &Handle, key: &str, content: &Content) -> io::Result<()> {
    if *content == Content::Directory {
        return Ok(());
    }
    handle.set_mark(ORIGIN_XATTR, &content.origin(key)?)
}

/// Lists the entries of a volume that are as some upload had them.
pub(super) fn list_unchanged(root: &Root) -> io::Result<Manifest> {
    let mut manifest = Manifest::new();
    if !root.has_entries()? {
        return Ok(manifest);
    }

    manifest.insert(String::new(), Version { content: Content::Directory, permissions: None });
    walk(root, &IdMap::default(), |found| {
        let Some(origin) = found.entry.attributes.xattrs.get(ORIGIN_XATTR.as_bytes()) else { return Ok(()) };
        let origin = String::from_utf8_lossy(origin);
        let size = origin.split_once(':').and_then(|(size, _)| size.parse().ok()).unwrap_or_default();

        let (key, content) = (key(&found.entry.path), Content::of(found.handle, size)?);
        if content.origin(&key)? == origin && manifest.len() < NAMES_MAX {
            manifest.insert(key, Version { content, permissions: None });
        }
        Ok(())
    })?;
    Ok(manifest)
}

/// Reads a JSON file that is next to a volume's data, where no container can reach it.
pub(super) fn read_private<T: DeserializeOwned>(root: &Root, name: &str) -> io::Result<Option<T>> {
    let Some(file) = Root::private(root.home()).open()?.child(name.as_bytes())? else { return Ok(None) };

    let mut json = Vec::new();
    file.read()?.read_to_end(&mut json)?;
    Ok(Some(serde_json::from_slice(&json)?))
}

/// Replaces such a file atomically and durably.
pub(super) fn write_private(root: &Root, name: &str, value: &impl Serialize) -> io::Result<()> {
    replace_file(&root.home().join(name), &serde_json::to_vec(value)?)
}

/// Returns whether such a file exists.
pub(super) fn has_private(root: &Root, name: &str) -> bool {
    Root::private(root.home())
        .open()
        .and_then(|home| home.child(name.as_bytes()))
        .is_ok_and(|it| it.is_some())
}
