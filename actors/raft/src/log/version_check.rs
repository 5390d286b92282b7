//! Version check of the Raft directory, run before the node starts.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use crate::error::OpenError;
use crate::log::frame::{self, FILE_HEADER};
use crate::log::replay::segment_number;
use crate::log::snapshot;

/// Checks that this version can read the Raft files in `dir`. Only headers are read; other
/// problems are detected when the directory is opened.
///
/// # Errors
/// Returns an error naming the file that requires a newer version, or that an unsupported version
/// wrote.
pub fn check_version(dir: &Path) -> Result<(), OpenError> {
    // Workers have no Raft directory.
    let Ok(files) = std::fs::read_dir(dir) else { return Ok(()) };
    for file in files.flatten() {
        let name = file.file_name().to_string_lossy().into_owned();
        let mut header = [0; FILE_HEADER];
        let is_raft_file = segment_number(&name).is_some() || name == snapshot::FILE;
        if is_raft_file
            && File::open(file.path()).and_then(|mut file| file.read_exact(&mut header)).is_ok()
            && let Err(error @ (OpenError::TooOld { .. } | OpenError::Unsupported { .. })) =
                frame::needs(&name, &header)
        {
            return Err(error);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use shoal_model::version::ShoalVersion;

    use super::*;
    use crate::log::frame::Sealer;
    use crate::log::key::DataKey;

    #[test]
    fn files_of_unsupported_versions_are_reported() {
        let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/releases/unsupported");
        for manager in ["0.1-manager", "0.2-manager"] {
            let error = check_version(&fixtures.join(manager).join("raft")).unwrap_err().with_remedy();
            assert!(
                error.starts_with("raft/snapshot was written by Shoal 0.1 or 0.2; there is no"),
                "{error}"
            );
        }
    }

    #[test]
    fn file_from_newer_version_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let key = DataKey::new([7; 32]);
        let write = |name: &str, needs| {
            std::fs::write(dir.path().join(name), Sealer::new(&key, 1, needs).unwrap().0).unwrap();
            check_version(dir.path()).map_err(|error| error.to_string())
        };
        assert_eq!(check_version(&dir.path().join("none")).map_err(|error| error.to_string()), Ok(()));
        assert_eq!(write("log-0000000000000001", ShoalVersion::EARLIEST), Ok(()));
        assert_eq!(write("log-0000000000000002", ShoalVersion::CURRENT), Ok(()));
        assert_eq!(write("former", ShoalVersion::new(9, 9)), Ok(()), "other files are not version-checked");
        let rejected = write("snapshot", ShoalVersion::new(9, 9)).unwrap_err();
        assert!(
            rejected.starts_with("raft/snapshot requires version 9.9, but this is version "),
            "{rejected}"
        );
    }
}
