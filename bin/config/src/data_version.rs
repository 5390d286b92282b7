//! The `version` file of a node's data directory, which names the oldest Shoal version that can
//! read the directory. The Raft files also have such a version in their own headers.

use std::fs::{File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use shoal_model::version::{DATA_VERSION_FILE as FILE, ShoalVersion, UNSUPPORTED_REMEDY};

const BYTES_MAX: u64 = 32;
/// Files that versions 0.1 and 0.2, which have no `version` file, keep while the node is a member.
const CLUSTER_FILES: [&str; 4] = ["node.bin", "identity/node.key", "raft/key", "tasks.redb"];

/// Reason why this version cannot use a data directory.
#[derive(Debug, thiserror::Error)]
pub enum DataVersionError {
    #[error("it was written by Shoal 0.1 or 0.2; {UNSUPPORTED_REMEDY}")]
    Unsupported,
    #[error(
        "the file `{FILE}` is missing. If Shoal 0.3 or later has run here, copy it from another node. \
         Otherwise, the directory was written by Shoal 0.1 or 0.2; {UNSUPPORTED_REMEDY}"
    )]
    Missing,
    #[error("it requires {0}, but this is {current}: start the required version or a later one", current = ShoalVersion::CURRENT)]
    TooNew(ShoalVersion),
    #[error(
        "the file `{FILE}` is corrupt; to recover, copy it from another node that runs the same \
         version, or write the first two numbers of the version that last ran here into it"
    )]
    Corrupt,
    #[error("failed to read the file `{FILE}`: {0}")]
    Read(#[source] io::Error),
}

/// Checks that this version can use the directory, which need not exist. Changes nothing.
pub(crate) fn check(dir: &Path) -> Result<(), DataVersionError> {
    let mut bytes = Vec::new();
    match File::open(dir.join(FILE)).and_then(|file| file.take(BYTES_MAX).read_to_end(&mut bytes)) {
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let is_member = CLUSTER_FILES.iter().any(|name| dir.join(name).exists());
            return if is_member { Err(DataVersionError::Missing) } else { Ok(()) };
        }
        // Opening the directory reports these cases with their remedy.
        Err(_) if !dir.is_dir() || dir.read_dir().is_err() => return Ok(()),
        Err(error) => return Err(DataVersionError::Read(error)),
    }
    match String::from_utf8_lossy(&bytes).trim().parse::<ShoalVersion>() {
        Ok(needs) if needs < ShoalVersion::EARLIEST => Err(DataVersionError::Unsupported),
        Ok(needs) if needs > ShoalVersion::CURRENT => Err(DataVersionError::TooNew(needs)),
        Ok(_) => Ok(()),
        Err(_) => Err(DataVersionError::Corrupt),
    }
}

/// Creates the file if it is missing. It is durable before the node can write any cluster data,
/// which would otherwise be mistaken for that of an unsupported version after a crash.
pub(crate) fn record(dir: &Path) -> io::Result<()> {
    let path = dir.join(FILE);
    if path.exists() {
        return Ok(());
    }
    let partial = path.with_extension("new");
    let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&partial)?;
    writeln!(file, "{}", ShoalVersion::EARLIEST.numbers())?;
    file.sync_all()?;
    std::fs::rename(partial, path)?;
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt as _;
    use std::path::PathBuf;
    use std::process::Command;

    use super::*;
    use crate::DataDir;

    const UNSUPPORTED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/releases/unsupported");

    /// Returns the mode and the content of `path` and of everything below it.
    fn contents(path: &Path) -> BTreeMap<PathBuf, (u32, Vec<u8>)> {
        let mode = path.metadata().unwrap().permissions().mode();
        let mut all = BTreeMap::from([(path.to_owned(), (mode, std::fs::read(path).unwrap_or_default()))]);
        all.extend(path.read_dir().into_iter().flatten().flat_map(|entry| contents(&entry.unwrap().path())));
        all
    }

    /// Returns the error for `dir`, after checking that the attempt changed nothing.
    fn rejection(dir: &Path) -> String {
        // An accepted directory would be made private.
        std::fs::set_permissions(dir, Permissions::from_mode(0o755)).unwrap();
        let before = contents(dir);
        let error = DataDir::open_for_node(dir).unwrap_err().to_string();
        assert!(contents(dir) == before, "the directory was changed: {error}");
        assert!(error.contains(&dir.display().to_string()), "{error}");
        error
    }

    #[test]
    fn manager_directories_of_unsupported_versions_are_rejected_and_left_untouched() {
        for name in ["0.1-manager", "0.2-manager"] {
            let parent = tempfile::tempdir().unwrap();
            let source = Path::new(UNSUPPORTED).join(name);
            assert!(Command::new("cp").arg("-R").arg(source).arg(parent.path()).status().unwrap().success());
            let error = rejection(&parent.path().join(name));
            assert!(error.contains("Shoal 0.1 or 0.2") && error.contains(UNSUPPORTED_REMEDY), "{error}");
        }
    }

    #[test]
    fn worker_directory_of_unsupported_versions_is_rejected_and_left_untouched() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("identity")).unwrap();
        // A worker's files have no version, so only their names identify them.
        for name in ["node.bin", "reset.key", "tasks.redb", "identity/node.key", "identity/ca.crt"] {
            std::fs::write(dir.path().join(name), name).unwrap();
        }
        let error = rejection(dir.path());
        assert!(error.contains("was written by Shoal 0.1 or 0.2") && error.contains("copy it"), "{error}");
    }

    #[test]
    fn directory_of_newer_version_is_rejected_and_left_untouched() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(FILE), "250.1\n").unwrap();
        assert!(rejection(dir.path()).contains("it requires version 250.1, but this is version "));
    }

    #[test]
    fn corrupt_version_file_is_reported_with_a_remedy() {
        let dir = tempfile::tempdir().unwrap();
        for content in [&b""[..], b"0", b"\xff.3"] {
            std::fs::write(dir.path().join(FILE), content).unwrap();
            assert!(rejection(dir.path()).contains("`version` is corrupt; to recover, "));
        }
    }

    #[test]
    fn directory_of_this_version_opens_again_with_cluster_data() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("data");
        std::fs::write(DataDir::open_for_node(&path).unwrap().join("node.bin"), "member").unwrap();
        DataDir::open_for_node(&path).unwrap();
    }
}
