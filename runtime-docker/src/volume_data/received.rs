//! Records the host directories into which this node has written data from another node or a
//! backup.
//!
//! Each record is a symbolic link in `shoal-received` in the engine's data directory. It is never
//! removed, because the files stay when their volume is gone.
//!
//! `shoal-binds` has the sources of bind mounts that led out of such a directory before it was
//! filled. They may still lead to the same place, so that a restore does not break a working
//! service.
//!
//! `shoal-pairs` has the directories that were filled from one source. A link can lead from one
//! into the other, as those of Certbot do from `live` into `archive`.

#![allow(clippy::disallowed_methods, reason = "only the daemon writes these records")]

use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt as _, symlink};
use std::path::{Path, PathBuf};

use super::host_path::{DataDirectories, UntrustedLink, resolve};
use crate::durable::sync_path;

const RECORDS: &str = "shoal-received";
const BINDS: &str = "shoal-binds";
const PAIRS: &str = "shoal-pairs";

fn name_of(path: &Path) -> String {
    blake3::hash(path.as_os_str().as_encoded_bytes()).to_string()
}

/// Durably creates the link `name` in one of the engine's directories, unless it exists.
fn store(engine: &Path, directory: &str, name: &str, target: &Path) -> io::Result<()> {
    let directory = engine.join(directory);
    DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;

    match symlink(target, directory.join(name)) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
        _ => [&directory, engine].into_iter().try_for_each(sync_path),
    }
}

/// Records a directory. Its path must have no links.
pub(super) fn record(engine: &Path, directory: &Path) -> io::Result<()> {
    store(engine, RECORDS, &name_of(directory), directory)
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
            store(engine, BINDS, &name_of(source), &found.real)?;
        }
    }
    Ok(())
}

/// Returns whether a source still leads to where [`keep_binds`] has found it.
pub(super) fn is_kept_bind(engine: &Path, source: &Path) -> bool {
    fs::read_link(engine.join(BINDS).join(name_of(source)))
        .is_ok_and(|real| resolve(source, &DataDirectories::default()).is_ok_and(|found| found.real == real))
}

fn pair_name(from: &Path, to: &Path) -> String {
    format!("{}-{}", name_of(from), name_of(to))
}

/// Records that one source decides the content of all of these directories.
pub(super) fn record_group(engine: &Path, directories: &[PathBuf]) -> io::Result<()> {
    for from in directories {
        let mut others = directories.iter().filter(|to| *to != from);
        others.try_for_each(|to| store(engine, PAIRS, &pair_name(from, to), to))?;
    }
    Ok(())
}

/// Returns whether a source that leaves the directory `from` ends in another one of its group.
pub(super) fn stays_in_group(engine: &Path, source: &Path, from: &Path) -> bool {
    let is_paired = |to: &Path| fs::read_link(engine.join(PAIRS).join(pair_name(from, to))).is_ok();
    resolve(source, &DataDirectories::default()).is_ok_and(|found| found.real.ancestors().any(is_paired))
}

/// Returns the recorded directories, and the engine's volumes, which also receive data.
pub(super) fn directories(engine: &Path) -> io::Result<DataDirectories> {
    let directories = match fs::read_dir(engine.join(RECORDS)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        entries => entries?.map(|entry| fs::read_link(entry?.path())).collect::<io::Result<_>>()?,
    };
    Ok(DataDirectories { directories, volumes: engine.join("volumes").canonicalize().ok() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_may_end_only_in_a_directory_that_came_with_its_own() {
        let dir = tempfile::tempdir().unwrap();
        let top = dir.path().canonicalize().unwrap();
        let [live, archive, other] = ["live", "archive", "other"].map(|it| top.join(it));
        for directory in [&live, &archive, &other] {
            fs::create_dir(directory).unwrap();
            fs::write(directory.join("key"), "").unwrap();
            record(&top, directory).unwrap();
        }
        symlink("../other", archive.join("onward")).unwrap();
        record_group(&top, &[live.clone(), archive]).unwrap();

        let targets =
            ["../archive/key", "../other/key", "../archive/onward/key", "../archive/new/../../other"];
        let allowed = targets.map(|target| {
            let source = live.join(name_of(Path::new(target)));
            symlink(target, &source).unwrap();
            stays_in_group(&top, &source, &live)
        });
        assert_eq!(allowed, [true, false, false, false]);
    }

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

        fs::remove_file(&old).unwrap();
        symlink(&etc, &old).unwrap();
        keep_binds(&top, &app, &sources).unwrap();
        assert!(!is_kept_bind(&top, &old));
    }
}
