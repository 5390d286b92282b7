//! Examines the paths of a project on this machine.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use shoal_stack::compose::{Host, Project};
use shoal_stack::deploy::paths::{Found, UsedPath};

use crate::git::{Git, repository_of};
use crate::platform;

/// Files that do not make a directory worth deploying.
const PLACEHOLDERS: [&str; 7] =
    [".DS_Store", ".empty", ".gitignore", ".gitkeep", ".keep", ".keepme", ".placeholder"];

/// The directory of a project.
pub(super) struct Checkout {
    pub(super) directory: PathBuf,
    /// The resolved directory of the repository or else the project, which links must not leave.
    boundary: PathBuf,
    build_contexts: Vec<PathBuf>,
    pub(super) host: Host,
}

impl Checkout {
    pub(super) fn open(project: &Project) -> io::Result<Self> {
        let builds = project.services.iter().filter_map(|service| service.build.as_ref());
        let build_contexts = builds.map(|build| PathBuf::from(&build.context)).collect();
        Ok(Self { build_contexts, host: project.host.clone(), ..Self::at(&project.directory)? })
    }

    pub(super) fn at(directory: &Path) -> io::Result<Self> {
        let boundary = repository_of(directory).unwrap_or(directory).canonicalize()?;
        Ok(Self { directory: directory.to_owned(), boundary, build_contexts: Vec::new(), host: Host::Local })
    }

    pub(super) fn examine(&self, local: &Path) -> io::Result<Found> {
        let content =
            local.metadata().and_then(|it| if it.is_dir() { content(local) } else { Ok(Found::File) });
        match content {
            Ok(Found::Untracked) if self.has_source(local)? => Ok(Found::Tracked),
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                Ok(Found::Missing)
            }
            // A local database makes its directory private.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(Found::Untracked),
            found => found,
        }
    }

    /// Returns whether a path is or contains a build context, or has a file that Git tracks.
    pub(super) fn has_source(&self, local: &Path) -> io::Result<bool> {
        if self.build_contexts.iter().chain([&self.directory]).any(|it| it.starts_with(local)) {
            return Ok(true);
        }

        // An application can keep its data in a repository of its own.
        let (Some(parent), Some(name)) = (local.parent(), local.file_name()) else { return Ok(false) };
        let Some(git) = Git::in_repository(parent) else { return Ok(false) };

        Ok(git.tracked(&name.to_string_lossy())?.keys().any(|path| is_source(path)))
    }

    /// Returns whether a resolved path belongs to the project.
    pub(super) fn contains(&self, resolved: &Path) -> bool {
        resolved.starts_with(&self.boundary)
    }

    /// Returns whether the Compose file itself names a path outside the project.
    pub(super) fn is_outside(&self, used: &UsedPath) -> bool {
        let top = repository_of(&self.directory).unwrap_or(&self.directory);
        used.path.starts_with('~') || !used.local.starts_with(top)
    }

    /// Fails if a link in the project leads a mounted path out of it.
    pub(super) fn require_inside(&self, used: &UsedPath) -> io::Result<()> {
        if !self.is_outside(used) && !self.contains(&used.local.canonicalize()?) {
            return Err(io::Error::other(
                "a link leads it out of the project: mount the link's target instead",
            ));
        }
        Ok(())
    }
}

/// Returns whether a file that Git keeps does more than make its directory exist. A writable
/// directory with one is sent without a question, so its ignore rules must apply.
pub(super) fn is_source(path: &str) -> bool {
    let name = path.rsplit('/').next().unwrap_or(path);
    !PLACEHOLDERS.contains(&name) && !name.starts_with("README")
}

/// Describes a directory without asking Git.
fn content(directory: &Path) -> io::Result<Found> {
    let mut found = Found::Empty;
    for entry in directory.read_dir()? {
        let entry = entry?;
        if entry.file_type()?.is_dir() && content(&entry.path()).is_ok_and(|it| it != Found::Untracked) {
            found = Found::Skeleton;
        } else if is_source(&entry.file_name().to_string_lossy()) {
            return Ok(Found::Untracked);
        }
    }
    Ok(found)
}

/// Returns whether a directory is writable by more users than a new volume.
pub(super) fn has_own_permissions(directory: &Path) -> bool {
    directory.metadata().is_ok_and(|status| {
        platform::file_owner(&status).is_some_and(|(user, _)| user != 0)
            || platform::file_mode(&status).is_some_and(|mode| mode & 0o022 != 0)
    })
}
