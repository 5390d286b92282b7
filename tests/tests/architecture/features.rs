//! The tests of every package must use the same features of each dependency, or `cargo test -p`
//! compiles its own copies. See `tests/workspace-hack`.

use std::collections::BTreeSet;

use cargo_metadata::{DependencyKind, Package};

use crate::packages::{WORKSPACE_HACK, metadata};

/// Returns the third-party dependencies of `package` as `NAME`, and their features as
/// `NAME/FEATURE`.
fn requests(package: &Package) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for dependency in package.dependencies.iter().filter(|dependency| dependency.path.is_none()) {
        let name = dependency.rename.as_ref().unwrap_or(&dependency.name);
        let default = dependency.uses_default_features.then_some("default");
        let features = dependency.features.iter().map(String::as_str).chain(default);

        found.insert(name.clone());
        found.extend(features.map(|feature| format!("{name}/{feature}")));
    }
    found
}

#[test]
fn workspace_hack_has_exactly_the_dependencies_and_features_of_the_workspace() {
    let metadata = metadata();
    let (hack, others): (Vec<_>, Vec<_>) =
        metadata.workspace_packages().into_iter().partition(|package| package.name == WORKSPACE_HACK);
    let listed = requests(hack[0]);
    let used: BTreeSet<_> = others.into_iter().flat_map(requests).collect();

    let missing: Vec<_> = used.difference(&listed).collect();
    assert!(missing.is_empty(), "add these to tests/workspace-hack/Cargo.toml: {missing:?}");

    let unused: Vec<_> = listed.difference(&used).collect();
    assert!(unused.is_empty(), "remove these from tests/workspace-hack/Cargo.toml: {unused:?}");
}

#[test]
fn every_package_uses_the_workspace_hack_only_in_its_tests() {
    let metadata = metadata();
    for package in metadata.workspace_packages().iter().filter(|package| package.name != WORKSPACE_HACK) {
        let uses = package.dependencies.iter().filter(|dependency| dependency.name == WORKSPACE_HACK);
        let kinds: Vec<_> = uses.map(|dependency| dependency.kind).collect();

        assert_eq!(kinds, [DependencyKind::Development], "{} needs {WORKSPACE_HACK}", package.name);
    }
}

#[test]
fn packages_of_the_workspace_have_no_features() {
    for package in metadata().workspace_packages() {
        assert!(package.features.is_empty(), "a feature of {} would split the build cache", package.name);
    }
}
