//! Reads the files that each release has recorded. The tests of several packages include this
//! module by its path.

use std::fs;
use std::path::{Path, PathBuf};

fn releases() -> PathBuf {
    let mut candidates =
        Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().map(|dir| dir.join("tests/releases"));
    candidates.find(|dir| dir.is_dir()).expect("the package should be in the repository")
}

/// Returns `tests/releases/X.Y/NAME` of each release that has it. There must be at least one.
pub(crate) fn released_paths(name: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(releases()).expect("failed to list the releases");
    let mut paths: Vec<_> =
        entries.flatten().map(|entry| entry.path().join(name)).filter(|path| path.exists()).collect();
    assert!(!paths.is_empty(), "no release has recorded {name}: see Releasing in CONTRIBUTING.md");
    paths.sort();
    paths
}

/// Returns the content of the file `name` in each release. With `RECORD_RELEASE=1`, it first records
/// `current` for this version.
pub(crate) fn released(name: &str, current: &[u8]) -> Vec<Vec<u8>> {
    if std::env::var("RECORD_RELEASE").is_ok_and(|value| value == "1") {
        let version = concat!(env!("CARGO_PKG_VERSION_MAJOR"), ".", env!("CARGO_PKG_VERSION_MINOR"));
        let path = releases().join(version).join(name);
        fs::create_dir_all(path.with_file_name("")).expect("failed to create the release's directory");
        fs::write(path, current).expect("failed to record a file");
    }
    released_paths(name)
        .into_iter()
        .map(|path| fs::read(path).expect("failed to read a recorded file"))
        .collect()
}
