//! Checks that no code goes around the checks that protect a host from its tenants.

use crate::files::{repository, text_files};

/// Returns the files of the Docker runtime that contain `text`, without those of its tests.
fn files_with(text: &str) -> Vec<String> {
    let root = repository().join("runtime-docker/src");
    let found = text_files(&root).into_iter().filter(|(_, content)| content.contains(text));

    let names = found.filter_map(|(path, _)| Some(path.strip_prefix(&root).ok()?.to_str()?.to_owned()));
    let mut names: Vec<_> = names.filter(|name| !name.contains("tests")).collect();
    names.sort();
    names
}

#[test]
fn only_the_gate_creates_the_containers_of_tasks() {
    assert_eq!(files_with(".create_container("), ["gate.rs"]);
    assert_eq!(files_with("Docker::create_container"), [""; 0]);
    // Only administrators can create cluster containers.
    assert_eq!(files_with("/containers/create?"), ["cluster/mod.rs"]);
}

/// Clippy finds the calls. A module that is added to this list must never pass a path below a
/// volume's directory to one of them.
#[test]
fn only_modules_for_the_daemons_own_files_resolve_paths_in_volume_data() {
    let exempt = ["backup/mount", "entry", "link", "received", "replica", "root", "snapshot", "stamp"];
    let mut expected = vec!["lib.rs".to_owned()];
    expected.extend(exempt.map(|module| format!("volume_data/{module}.rs")));

    assert_eq!(files_with("allow(clippy::disallowed_methods"), expected);
    assert_eq!(files_with("expect(clippy::disallowed_methods"), [""; 0]);
    assert_eq!(files_with("deny(clippy::disallowed_methods)"), ["volume_data/mod.rs"]);
}
