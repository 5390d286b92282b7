//! The list of a volume's entries, with the fingerprint and the extents of each file.
//!
//! Nodes send it, and backups store it, as [`MAGIC`] and a sequence of tagged records. Numbers are
//! little-endian.

use std::cmp::Ordering;
use std::io::{self, Read};
use std::ops::Range;
use std::sync::Arc;

use shoal_model::Timestamp;
use shoal_state::storage::{DataReader, DataWriter, FileKind, FileListing, ListedFile, PointDigest};

use super::FilesError;
use crate::volume_data::archive::{BLOCK, EXTENTS_MAX, data_bytes};
use crate::volume_data::digest::VolumeHasher;
use crate::volume_data::entry::{Attributes, Entry, Kind, at, invalid};
use crate::volume_data::pipe;
use crate::volume_data::record::{Change, Record, take};
use crate::volume_data::tree::split;

pub(super) const MAGIC: [u8; 16] = *b"shoal manifest 1";
/// Shows that the node is still reading a file.
pub(super) const KEEP_ALIVE: u8 = 0;
const ITEM: u8 = 1;
pub(super) const END: u8 = 2;

/// Maximum size of a manifest in memory, which is enough for about a million files.
const BYTES_MAX: usize = 320 << 20;
const XATTR_OVERHEAD_BYTES: usize = 512;
/// restic reads holes as zeros. It may read this many in addition to as many as there is data.
const HOLE_BYTES_MAX: u64 = 16 << 30;

pub(super) struct Item {
    pub(super) entry: Entry,
    /// The fingerprint of a regular file's content.
    pub(super) content: u128,
    /// The parts of a regular file that are not holes.
    pub(super) extents: Vec<Range<u64>>,
    /// Where its data starts if the extents of all files are concatenated. It is not encoded.
    pub(super) position: u64,
}

impl Item {
    /// Returns the size of a regular file.
    pub(super) fn size(&self) -> Option<u64> {
        if let Kind::File { size } = self.entry.kind { Some(size) } else { None }
    }

    pub(super) fn encode(&self) -> io::Result<Vec<u8>> {
        let mut out = vec![ITEM];
        out.extend(Record::Entry(Change::Replaced, self.entry.clone()).encode()?);
        if self.size().is_some() {
            out.extend(self.encode_content());
        }
        Ok(out)
    }

    pub(super) fn encode_content(&self) -> Vec<u8> {
        let mut out = self.content.to_le_bytes().to_vec();
        out.extend((self.extents.len() as u64).to_le_bytes());
        out.extend(self.extents.iter().flat_map(|it| [it.start, it.end]).flat_map(u64::to_le_bytes));
        out
    }

    /// Returns `None` at the end of the manifest.
    fn decode(input: &mut impl Read, position: u64) -> io::Result<Option<Self>> {
        loop {
            match take(input)? {
                [KEEP_ALIVE] => {}
                [ITEM] => break,
                [END] => return Ok(None),
                _ => return Err(malformed()),
            }
        }

        let Record::Entry(_, entry) = Record::decode(input)? else { return Err(malformed()) };
        let mut item = Self { entry, content: 0, extents: Vec::new(), position };
        if let Some(size) = item.size() {
            item.content = u128::from_le_bytes(take(input)?);
            item.extents = decode_extents(input, size)?;
        }
        Ok(Some(item))
    }

    fn bytes_in_memory(&self) -> usize {
        let xattrs = self.entry.attributes.xattrs.iter();
        let xattrs: usize = xattrs.map(|(name, value)| name.len() + value.len() + XATTR_OVERHEAD_BYTES).sum();
        let names = self.entry.path.len() + link_target(&self.entry).len();
        size_of::<Self>() + names + size_of_val(&self.extents[..]) + xattrs
    }
}

fn malformed() -> io::Error {
    invalid("invalid list of files")
}

fn decode_extents(input: &mut impl Read, size: u64) -> io::Result<Vec<Range<u64>>> {
    let mut number = || take(input).map(u64::from_le_bytes);
    let count = number()?;
    if count >= EXTENTS_MAX as u64 || i64::try_from(size).is_err() {
        return Err(malformed());
    }

    let mut extents: Vec<Range<u64>> = Vec::with_capacity(count as usize);
    for _ in 0..count {
        let extent = number()?..number()?;
        let follows = |last: &Range<u64>| {
            last.end <= extent.start && (last.end - last.start).is_multiple_of(BLOCK as u64)
        };
        if extent.is_empty() || extent.end > size || !extents.last().is_none_or(follows) {
            return Err(malformed());
        }
        extents.push(extent);
    }
    Ok(extents)
}

/// Compares paths in the order of a walk, which is also restic's.
fn walk_order(a: &[u8], b: &[u8]) -> Ordering {
    let common = a.iter().zip(b).take_while(|(a, b)| a == b).count();
    let rank = |path: &[u8]| path.get(common).map(|byte| if *byte == b'/' { 0 } else { *byte });
    rank(a).cmp(&rank(b))
}

/// Returns the path of an entry's directory.
pub(super) fn parent_of(path: &[u8]) -> &[u8] {
    &path[..path.iter().rposition(|byte| *byte == b'/').unwrap_or(0)]
}

pub(super) fn link_target(entry: &Entry) -> &[u8] {
    match &entry.kind {
        Kind::Symlink(target) | Kind::HardLink(target) => target,
        _ => &[],
    }
}

pub(super) fn listed(entry: &Entry) -> ListedFile {
    let Attributes { mode, uid, gid, modified, .. } = entry.attributes;
    let (kind, bytes) = match entry.kind {
        Kind::Directory => (FileKind::Directory, 0),
        Kind::File { size } => (FileKind::File, size),
        Kind::Symlink(_) => (FileKind::Symlink, 0),
        Kind::HardLink(_) => (FileKind::HardLink, 0),
        Kind::Fifo | Kind::Socket | Kind::Whiteout => (FileKind::Special, 0),
    };
    let modified_at = Timestamp(u64::try_from(modified / 1_000_000).unwrap_or_default());
    let target = link_target(entry).to_vec();
    ListedFile { path: entry.path.clone(), kind, target, bytes, mode, uid, gid, modified_at }
}

/// Calls `visit` with each item of an encoded manifest, and returns the size of all extents.
fn decode_each(input: &mut impl Read, mut visit: impl FnMut(Item) -> io::Result<()>) -> io::Result<u64> {
    if take(input)? != MAGIC {
        return Err(invalid("the list of files has an unknown format: upgrade this node"));
    }

    let mut position = 0u64;
    while let Some(item) = Item::decode(input, position)? {
        position = position.checked_add(data_bytes(&item.extents)).ok_or_else(malformed)?;
        visit(item)?;
    }
    Ok(position)
}

/// The entries of a volume, in the order of a walk. They form a valid tree.
#[derive(Default)]
pub struct Manifest {
    pub(super) items: Vec<Item>,
    /// The size of all extents.
    pub(super) data_bytes: u64,
    digest: PointDigest,
}

impl Manifest {
    /// Returns the digest of the entries and their contents.
    #[must_use]
    pub const fn digest(&self) -> PointDigest {
        self.digest
    }

    /// Reads a manifest, which must have one of the `digests` if there are any.
    ///
    /// # Errors
    /// [`FilesError::Differs`] for another digest. Only a manifest with the right one causes
    /// [`FilesError::TooManyFiles`].
    pub async fn read(
        reader: &mut dyn DataReader,
        digests: Option<Vec<PointDigest>>,
    ) -> Result<Arc<Self>, FilesError> {
        let decoding = pipe::run(Some(reader), None, move |pipe| Self::decode(pipe, digests.as_deref()));
        Ok(Arc::new(decoding.await?))
    }

    pub(super) fn decode(input: &mut impl Read, digests: Option<&[PointDigest]>) -> io::Result<Self> {
        let mut manifest = Self::default();
        let mut hasher = VolumeHasher::default();
        let mut bytes = 0usize;
        let mut extent_bytes = 0usize;
        manifest.data_bytes = decode_each(input, |item| {
            hasher.add_entry(&item.entry);
            if item.size().is_some() {
                hasher.add_content(item.content);
            }

            // The digest does not cover the extents, so they must not make a volume seem too large.
            extent_bytes += size_of_val(item.extents.get(1..).unwrap_or_default());
            if extent_bytes > BYTES_MAX {
                return Err(invalid("the files have too many holes"));
            }

            bytes = bytes.saturating_add(item.bytes_in_memory());
            if bytes - extent_bytes <= BYTES_MAX { manifest.push(item) } else { Ok(()) }
        })?;

        manifest.digest = hasher.finish();
        if digests.is_some_and(|digests| !digests.contains(&manifest.digest)) {
            return Err(FilesError::Differs.into());
        }
        if bytes - extent_bytes > BYTES_MAX {
            return Err(FilesError::TooManyFiles.into());
        }
        if manifest.items.is_empty() { Err(malformed()) } else { Ok(manifest) }
    }

    fn push(&mut self, item: Item) -> io::Result<()> {
        let Entry { path, kind, .. } = &item.entry;
        split(path)?;

        let kind_of = |path| self.find(path).map(|index| &self.items[index].entry.kind);
        let is_in_place = match self.items.last() {
            None => path.is_empty() && *kind == Kind::Directory,
            Some(last) => {
                walk_order(&last.entry.path, path).is_lt()
                    && kind_of(parent_of(path)) == Some(&Kind::Directory)
            }
        };
        let is_valid = match kind {
            Kind::HardLink(first) => {
                !matches!(kind_of(first), None | Some(Kind::Directory | Kind::HardLink(_)))
            }
            other => *other != Kind::Socket,
        };
        if !is_in_place || !is_valid {
            return Err(at(path, &malformed()));
        }

        self.items.push(item);
        Ok(())
    }

    /// Returns the index of the item with this path.
    pub(super) fn find(&self, path: &[u8]) -> Option<usize> {
        self.items.binary_search_by(|item| walk_order(&item.entry.path, path)).ok()
    }

    /// Returns the index of a hard link's first name, or else `index`.
    pub(super) fn resolve(&self, index: usize) -> usize {
        match &self.items[index].entry.kind {
            Kind::HardLink(first) => self.find(first).unwrap_or(index),
            _ => index,
        }
    }

    /// Returns whether reading each name as a plain file would take much longer than reading an
    /// archive, which omits holes and has the data of hard links only once.
    #[must_use]
    pub fn is_mostly_holes(&self) -> bool {
        let sizes = (0..self.items.len()).filter_map(|index| self.items[self.resolve(index)].size());
        sizes.fold(0, u64::saturating_add) > self.data_bytes.saturating_mul(2).saturating_add(HOLE_BYTES_MAX)
    }

    /// Writes the form that [`Self::read`] takes.
    ///
    /// # Errors
    /// If `writer` fails.
    pub async fn write(self: Arc<Self>, writer: &mut dyn DataWriter) -> Result<(), FilesError> {
        let encoding = pipe::run(None, Some(writer), move |pipe| {
            pipe.send(&MAGIC)?;
            self.items.iter().try_for_each(|item| pipe.send(&item.encode()?))?;
            pipe.send(&[END])
        });
        Ok(encoding.await?)
    }

    /// Offers the entries of an encoded manifest to `listing`.
    ///
    /// # Errors
    /// If `reader` fails, or has no manifest.
    pub async fn list(
        reader: &mut dyn DataReader,
        mut listing: FileListing,
    ) -> Result<FileListing, FilesError> {
        let decoding = pipe::run(Some(reader), None, move |pipe| {
            decode_each(pipe, |item| {
                listing.offer(listed(&item.entry));
                Ok(())
            })?;
            Ok(listing)
        });
        Ok(decoding.await?)
    }
}
