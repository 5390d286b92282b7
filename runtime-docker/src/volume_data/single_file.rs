//! Lets the engine mount a single project file without looking into its copy.
//!
//! The engine follows links in the source of a bind mount, and an upload decides what its copy
//! contains. The container therefore mounts a hard link next to the volume's data, which only the
//! daemon writes, and which is always a regular file.

use std::io;
use std::path::PathBuf;

use rustix::fs::AtFlags;
use shoal_model::ProjectFiles;

use super::entry::{Handle, invalid};
use super::root::Root;

const NAME: &str = "shoal-file";
const DRAFT: &str = "shoal-file.new";

/// Returns the source of the bind mount for a copy.
pub(crate) fn path(copy: &Root) -> PathBuf {
    copy.home().join(NAME)
}

/// Makes [`path`] the file that the copy has now.
///
/// # Errors
/// Fails unless that is a regular file.
pub(super) fn expose(copy: &Root) -> io::Result<()> {
    let file = copy.open()?.child(ProjectFiles::FILE_NAME.as_bytes())?;
    let file = file.filter(|it| it.0.metadata().is_ok_and(|it| it.is_file()));
    let file = file.ok_or_else(|| invalid("invalid upload of a project file: expected a regular file"))?;

    let home = open_home(copy)?;
    let remove_draft = || rustix::fs::unlinkat(&home.0, DRAFT, AtFlags::empty());
    let _ = remove_draft();
    file.link_into(&home, DRAFT.as_bytes())?;
    rustix::fs::renameat(&home.0, DRAFT, &home.0, NAME)?;

    // A rename does nothing if both names belong to one file.
    let _ = remove_draft();
    Ok(())
}

fn open_home(copy: &Root) -> io::Result<Handle> {
    Root::private(copy.home()).open()
}
