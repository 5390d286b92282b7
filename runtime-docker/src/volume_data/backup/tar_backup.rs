//! Lists and filters a backup that is one tar archive, as all backups of version 0.3 are.

use std::collections::BTreeMap;
use std::io::{self, Read as _};

use shoal_state::storage::{DataReader, DataWriter, FileListing, VolumePath};

use super::FilesError;
use super::manifest::listed;
use super::restore::skip;
use crate::volume_data::archive::{END_OF_ARCHIVE, Member, data_bytes, next_member, padding, write_entry};
use crate::volume_data::entry::{Entry, Kind, invalid};
use crate::volume_data::pipe::{self, Pipe};

/// Maximum memory for the hard links that wait for the second pass.
const LINK_BYTES_MAX: usize = 128 << 20;
const LINK_OVERHEAD_BYTES: usize = 128;

/// Offers the entries of an archive to `listing`.
///
/// # Errors
/// If `reader` fails, or the archive is invalid.
pub async fn list_archive(
    reader: &mut dyn DataReader,
    mut listing: FileListing,
) -> Result<FileListing, FilesError> {
    let reading = pipe::run(Some(reader), None, move |pipe| {
        while let Some(member) = next_member(pipe)? {
            listing.offer(listed(&member.entry));
            skip_data(&member, pipe)?;
        }
        Ok(listing)
    });
    Ok(reading.await?)
}

fn skip_data(member: &Member, pipe: &mut Pipe) -> io::Result<()> {
    let bytes = data_bytes(&member.extents);
    skip(pipe, bytes.saturating_add(padding(bytes) as u64))
}

fn copy(member: &Member, pipe: &mut Pipe) -> io::Result<()> {
    write_entry(&member.entry, &member.extents, pipe, |pipe, _, data| pipe.read_exact(data))?;
    skip(pipe, padding(data_bytes(&member.extents)) as u64)
}

/// Reduces an archive to one file or directory, with its parents.
pub struct ArchiveFilter {
    path: VolumePath,
    /// The selected hard links by their first name, if that is not selected. Its data has already
    /// passed when they are found.
    links: BTreeMap<Vec<u8>, Vec<Vec<u8>>>,
}

impl ArchiveFilter {
    #[must_use]
    pub fn new(path: VolumePath) -> Self {
        Self { path, links: BTreeMap::new() }
    }

    /// Reads the archive once. Returns a filter if a second pass has to complete the output.
    ///
    /// # Errors
    /// [`FilesError::NoSuchPath`] if the archive lacks the path. After any error, the output has no
    /// end.
    pub async fn pass(
        mut self,
        reader: &mut dyn DataReader,
        writer: &mut dyn DataWriter,
    ) -> Result<Option<Self>, FilesError> {
        let filtering = pipe::run(Some(reader), Some(writer), move |pipe| {
            if self.links.is_empty() { self.copy_selected(pipe) } else { self.copy_links(pipe) }?;
            if self.links.is_empty() { pipe.send(&END_OF_ARCHIVE).map(|()| None) } else { Ok(Some(self)) }
        });
        Ok(filtering.await?)
    }

    fn copy_selected(&mut self, pipe: &mut Pipe) -> io::Result<()> {
        let mut is_found = false;
        let mut link_bytes = 0;
        while let Some(member) = next_member(pipe)? {
            let Entry { path, kind, .. } = &member.entry;
            let is_selected = self.path.contains(path);
            is_found |= is_selected;

            match kind {
                Kind::HardLink(first) if is_selected && !self.path.contains(first) => {
                    link_bytes += first.len() + path.len() + LINK_OVERHEAD_BYTES;
                    if link_bytes > LINK_BYTES_MAX {
                        return Err(invalid(
                            "the directory has too many hard links: restore the whole volume",
                        ));
                    }
                    self.links.entry(first.clone()).or_default().push(path.clone());
                }
                Kind::Directory if self.path.is_within(path) => copy(&member, pipe)?,
                _ if is_selected => copy(&member, pipe)?,
                _ => skip_data(&member, pipe)?,
            }
        }
        if is_found { Ok(()) } else { Err(FilesError::NoSuchPath.into()) }
    }

    fn copy_links(&mut self, pipe: &mut Pipe) -> io::Result<()> {
        while let Some(mut member) = next_member(pipe)? {
            let mut names = self.links.remove(&member.entry.path).unwrap_or_default().into_iter();
            let Some(first) = names.next() else {
                skip_data(&member, pipe)?;
                continue;
            };

            member.entry.path.clone_from(&first);
            copy(&member, pipe)?;
            for path in names {
                let entry = Entry { path, kind: Kind::HardLink(first.clone()), ..member.entry.clone() };
                copy(&Member { entry, extents: Vec::new() }, pipe)?;
            }
        }
        if self.links.is_empty() { Ok(()) } else { Err(invalid("the target of a hard link does not exist")) }
    }
}
