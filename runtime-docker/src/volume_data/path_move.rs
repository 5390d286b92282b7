//! Moves a restored file or directory into a volume that containers are using.
//!
//! It appears with one rename. Its parents are opened without following links, so a container
//! cannot redirect it to a place outside the volume.

use std::io::{self, ErrorKind};

use rustix::fs::{Mode, RenameFlags};
use shoal_state::storage::{PathMove, PathOutcome, VolumeError, VolumeStore as _};

use super::entry::{at, invalid};
use super::receive::copy_tree;
use super::root::Root;
use super::stamp::random_number;
use super::tree::split;
use super::{VolumeData, blocking, checkout};

/// Carries out a move, and removes or renames the volume that had the restored data.
pub(super) async fn run(data: VolumeData, request: PathMove) -> Result<PathOutcome, VolumeError> {
    let PathMove { from, to, path, replaced_name } = request;
    let restored = data.require(&from).await?.root()?;
    let live = data.require(&to).await?.root()?;
    data.require_unused(&from, false).await?;
    if let Some(name) = &replaced_name {
        data.require_absent(name).await?;
    }
    if let Some(real) = live.host_directory() {
        data.keep_binds(&to, real.to_owned()).await?;
    }

    let replaces = replaced_name.is_some();
    let lock = data.lock_checkout(&to).await;
    let moving = move || {
        let (_lock, path) = (lock, path.as_bytes());
        checkout::restore_path(&restored, &live, path, || move_path(&restored, &live, path, replaces))
    };
    let outcome = blocking("restore into", &to, moving).await?;
    data.request_sweep();

    match (outcome, replaced_name) {
        (PathOutcome::Created, _) => data.remove_staging(&from).await,
        (PathOutcome::Replaced, Some(name)) => data.retire(&from, &name).await.map_err(|mut error| {
            error.add_context(&format!("the path was replaced, and its earlier data is in volume {from}"));
            error
        })?,
        _ => {}
    }
    Ok(outcome)
}

/// Moves `path` from one directory to another. Replaced data takes its place in `from`.
pub(super) fn move_path(from: &Root, to: &Root, path: &[u8], replaces: bool) -> io::Result<PathOutcome> {
    let outcome = match rename(from, to, path, replaces) {
        Err(error) if error.kind() == ErrorKind::CrossesDevices => copy_and_rename(from, to, path, replaces),
        result => result,
    }?;

    [to, from].into_iter().try_for_each(|root| root.open()?.sync_file_system())?;
    Ok(outcome)
}

/// Changes nothing if it fails, so the caller may then delete `from`.
fn rename(from: &Root, to: &Root, path: &[u8], replaces: bool) -> io::Result<PathOutcome> {
    let mut from = from.open()?;
    let mut to = to.open_to_fill()?;
    let names = split(path)?;

    for (depth, name) in names.iter().enumerate() {
        let (flags, outcome) = match to.child(name)? {
            // A missing parent is restored too.
            None => (RenameFlags::NOREPLACE, PathOutcome::Created),
            Some(parent) if depth + 1 < names.len() => {
                if !parent.0.metadata()?.is_dir() {
                    return Err(at(name, &invalid("a parent of the path is no longer a directory")));
                }
                from = from.child(name)?.ok_or(ErrorKind::NotFound)?;
                to = parent;
                continue;
            }
            Some(_) if replaces => (RenameFlags::EXCHANGE, PathOutcome::Replaced),
            Some(_) => return Ok(PathOutcome::Exists),
        };

        rustix::fs::renameat_with(&from.0, *name, &to.0, *name, flags)?;
        return Ok(outcome);
    }
    Err(invalid("the path is empty"))
}

/// Goes through a temporary directory in `to`, which is on another file system.
pub(super) fn copy_and_rename(
    from: &Root,
    to: &Root,
    path: &[u8],
    replaces: bool,
) -> io::Result<PathOutcome> {
    let root = to.open_to_fill()?;
    let name = format!(".shoal-restore-{:032x}", random_number()?);
    rustix::fs::mkdirat(&root.0, &name, Mode::RWXU)?;
    let temporary = Root::of_handle(root.subdirectory(name.as_bytes())?.ok_or(ErrorKind::NotFound)?);

    let result = copy_tree(from, &temporary, || Ok(())).and_then(|()| rename(&temporary, to, path, replaces));
    if matches!(result, Ok(PathOutcome::Replaced)) {
        copy_tree(&temporary, from, || Ok(())).map_err(|error| {
            io::Error::other(format!("the path was replaced, but its earlier data stays in {name}: {error}"))
        })?;
    }

    root.remove(name.as_bytes())?;
    result
}

#[cfg(test)]
mod tests {
    use std::fs;

    use tempfile::TempDir;

    use super::*;

    fn tree(files: &[&str], content: &str) -> TempDir {
        let dir = tempfile::tempdir().unwrap();
        for file in files.iter().map(|file| dir.path().join(file)) {
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, content).unwrap();
        }
        dir
    }

    fn read(dir: &TempDir, path: &str) -> String {
        fs::read_to_string(dir.path().join(path)).unwrap()
    }

    #[test]
    fn missing_path_is_created_with_its_parents() {
        for run in [rename, copy_and_rename] {
            let (from, to) = (tree(&["a/b/c"], "restored"), tree(&["a/other"], "live"));
            assert_eq!(
                run(&Root::private(from.path()), &Root::private(to.path()), b"a/b/c", false).unwrap(),
                PathOutcome::Created
            );
            assert_eq!([read(&to, "a/b/c"), read(&to, "a/other")], ["restored", "live"]);
            assert_eq!(fs::read_dir(&to).unwrap().count(), 1);
        }
    }

    #[test]
    fn existing_path_is_replaced_only_on_request_and_is_kept() {
        for run in [rename, copy_and_rename] {
            let (from, to) = (tree(&["a/b"], "restored"), tree(&["a/b", "a/new"], "live"));
            assert_eq!(
                run(&Root::private(from.path()), &Root::private(to.path()), b"a", false).unwrap(),
                PathOutcome::Exists
            );
            assert_eq!(read(&to, "a/b"), "live");

            assert_eq!(
                run(&Root::private(from.path()), &Root::private(to.path()), b"a", true).unwrap(),
                PathOutcome::Replaced
            );
            assert_eq!(
                [read(&to, "a/b"), read(&from, "a/b"), read(&from, "a/new")],
                ["restored", "live", "live"]
            );
        }
    }

    #[test]
    fn symbolic_link_in_the_volume_is_not_followed() {
        let (from, to, outside) = (tree(&["a/b"], "restored"), tree(&[], ""), tree(&["b"], "host"));
        std::os::unix::fs::symlink(&outside, to.path().join("a")).unwrap();

        assert!(move_path(&Root::private(from.path()), &Root::private(to.path()), b"a/b", true).is_err());
        assert_eq!(read(&outside, "b"), "host");
    }
}
