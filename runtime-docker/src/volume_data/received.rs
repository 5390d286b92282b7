//! Records the host directories into which this node has written data from another node or a
//! backup.
//!
//! Each record is a symbolic link in `shoal-received` in the engine's data directory. It is never
//! removed, because the files stay when their volume is gone.
//!
//! `shoal-binds` has the sources of bind mounts that led out of such a directory before it was
//! filled. They may still pass through the same links, so that a restore does not break a working
//! service.
//!
//! `shoal-groups` has a directory of records for each set that was filled from one source.

#![allow(clippy::disallowed_methods, reason = "only the daemon writes these records")]

use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt as _, symlink};
use std::path::{Path, PathBuf};

use super::host_path::{DataDirectories, Resolved, UntrustedLink, resolve};
use crate::durable::sync_path;

const RECORDS: &str = "shoal-received";
const BINDS: &str = "shoal-binds";
const GROUPS: &str = "shoal-groups";

fn name_of<'a>(paths: impl IntoIterator<Item = &'a Path>) -> String {
    let mut hasher = blake3::Hasher::new();
    for path in paths {
        hasher.update(path.as_os_str().as_encoded_bytes()).update(b"\0");
    }
    hasher.finalize().to_string()
}

/// Durably creates the link `name`, unless it exists. `directory` is relative to the engine's.
fn store(engine: &Path, directory: impl AsRef<Path>, name: &str, target: &Path) -> io::Result<()> {
    let directory = engine.join(directory);
    DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;

    match symlink(target, directory.join(name)) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
        _ => directory.ancestors().take_while(|it| it.starts_with(engine)).try_for_each(sync_path),
    }
}

/// Returns the paths of a directory's entries. A missing directory has none.
fn entries(directory: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries?.map(|entry| Ok(entry?.path())).collect(),
    }
}

fn targets(directory: &Path) -> io::Result<Vec<PathBuf>> {
    entries(directory)?.into_iter().map(fs::read_link).collect()
}

/// Records a directory. Its path must have no links.
pub(super) fn record(engine: &Path, directory: &Path) -> io::Result<()> {
    store(engine, RECORDS, &name_of([directory]), directory)
}

/// Identifies a source together with all links on its way.
fn route_name(source: &Path, found: &Resolved) -> String {
    let links = found.links.iter().flat_map(|(link, text)| [link.as_path(), text]);
    name_of(links.chain([source]))
}

/// Records where those of `sources` lead that the filling of `directory` would forbid.
pub(super) fn keep_binds(engine: &Path, directory: &Path, sources: &[PathBuf]) -> io::Result<()> {
    let before = directories(engine)?;
    let mut after = before.clone();
    after.directories.push(directory.to_owned());

    for source in sources {
        if resolve(source, &after).is_err_and(|error| UntrustedLink::is_cause_of(&error))
            && let Ok(found) = resolve(source, &before)
        {
            store(engine, BINDS, &route_name(source, &found), source)?;
        }
    }
    Ok(())
}

/// Returns whether a source has exactly the links that [`keep_binds`] has found.
pub(super) fn is_kept_bind(engine: &Path, source: &Path) -> bool {
    let found = resolve(source, &DataDirectories::default());
    found.is_ok_and(|found| engine.join(BINDS).join(route_name(source, &found)).is_symlink())
}

/// Records that one source decides the content of all of these directories.
pub(super) fn record_group(engine: &Path, directories: &[PathBuf]) -> io::Result<()> {
    if directories.len() < 2 {
        return Ok(());
    }

    let group = Path::new(GROUPS).join(name_of(directories.iter().map(PathBuf::as_path)));
    directories.iter().try_for_each(|it| store(engine, &group, &name_of([it.as_path()]), it))
}

/// Returns the recorded directories, and the engine's volumes, which also receive data.
pub(super) fn directories(engine: &Path) -> io::Result<DataDirectories> {
    Ok(DataDirectories {
        directories: targets(&engine.join(RECORDS))?,
        volumes: engine.join("volumes").canonicalize().ok(),
        groups: entries(&engine.join(GROUPS))?
            .iter()
            .map(|group| targets(group))
            .collect::<io::Result<_>>()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_link_from_before_the_filling_keeps_its_target() {
        let dir = tempfile::tempdir().unwrap();
        let top = dir.path().canonicalize().unwrap();
        let [app, disk, etc, old, new] = ["app", "disk", "etc", "app/old", "app/new"].map(|it| top.join(it));
        [&app, &disk, &etc].into_iter().for_each(|directory| fs::create_dir(directory).unwrap());
        symlink(&disk, &old).unwrap();

        let sources = [old.clone(), new.clone()];
        keep_binds(&top, &app, &sources).unwrap();
        record(&top, &app).unwrap();
        symlink(&disk, &new).unwrap();
        keep_binds(&top, &app, &sources).unwrap();
        assert_eq!(sources.each_ref().map(|source| is_kept_bind(&top, source)), [true, false]);

        for target in [etc, format!("/proc/self/root{}", disk.display()).into()] {
            fs::remove_file(&old).unwrap();
            symlink(target, &old).unwrap();
            keep_binds(&top, &app, &sources).unwrap();
            assert!(!is_kept_bind(&top, &old));
        }
    }
}
