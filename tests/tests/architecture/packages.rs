//! Only the listed dependencies may exist between Shoal's packages, and the core must not depend on
//! crates that do IO, read clocks or run threads.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use cargo_metadata::{DependencyKind, Metadata, MetadataCommand, TargetKind};

/// The development dependency of every package that makes Cargo select the same features for all.
pub(crate) const WORKSPACE_HACK: &str = "shoal-workspace-hack";

/// The packages of the core, from the bottom up.
const CORE: [&str; 5] = ["shoal-faults", "shoal-model", "shoal-state", "shoal-agent", "shoal-control"];

/// Each package, the highest layer of the core that it may depend on, and its other allowed
/// dependencies. See ARCHITECTURE.md for the reasons.
const ALLOWED_DEPENDENCIES: &[(&str, Option<&str>, &[&str])] = &[
    ("shoal-faults", None, &[]),
    ("shoal-model", None, &[]),
    ("shoal-state", Some("shoal-model"), &[]),
    ("shoal-agent", Some("shoal-state"), &[]),
    ("shoal-control", Some("shoal-agent"), &[]),
    ("shoal-wire", Some("shoal-agent"), &[]),
    ("shoal-net", Some("shoal-agent"), &["shoal-wire"]),
    ("shoal-raft", Some("shoal-agent"), &["shoal-net", "shoal-wire"]),
    ("shoal-actors", Some("shoal-control"), &["shoal-raft", "shoal-net", "shoal-wire"]),
    ("shoal-image-archive", Some("shoal-model"), &[]),
    ("shoal-runtime-docker", Some("shoal-agent"), &["shoal-image-archive"]),
    ("shoal-runtime-process", Some("shoal-agent"), &[]),
    ("shoal-sim", Some("shoal-control"), &["shoal-actors", "shoal-raft", "shoal-net", "shoal-wire"]),
    ("shoal-tests", None, &[]),
    (WORKSPACE_HACK, None, &[]),
    ("shoal-http-proxy", None, &[]),
    ("shoal-api-types", None, &[]),
    ("shoal-config", Some("shoal-model"), &[]),
    ("shoal-stack", Some("shoal-model"), &["shoal-api-types"]),
    (
        "shoal-cli",
        Some("shoal-model"),
        &["shoal-api-types", "shoal-config", "shoal-http-proxy", "shoal-image-archive", "shoal-stack"],
    ),
    // The API package depends on the CLI only in its tests.
    (
        "shoal-api",
        Some("shoal-control"),
        &["shoal-api-types", "shoal-actors", "shoal-net", "shoal-wire", "shoal-runtime-docker", "shoal-cli"],
    ),
    ("shoal-consul", Some("shoal-control"), &["shoal-api", "shoal-actors", "shoal-net"]),
    (
        "shoal-dashboard",
        Some("shoal-control"),
        &["shoal-api", "shoal-api-types", "shoal-stack", "shoal-actors", "shoal-net"],
    ),
    (
        "shoal",
        Some("shoal-control"),
        &[
            "shoal-api",
            "shoal-api-types",
            "shoal-config",
            "shoal-consul",
            "shoal-dashboard",
            "shoal-http-proxy",
            "shoal-actors",
            "shoal-raft",
            "shoal-net",
            "shoal-wire",
            "shoal-runtime-docker",
            "shoal-runtime-process",
        ],
    ),
];

/// The packages that may depend on any other. No package depends on them.
const UNRESTRICTED_PACKAGES: [&str; 2] = ["shoal-attacks", "shoal-benchmarks"];

/// Allowed external dependencies of the core. Additions must not do IO, read clocks or run threads.
const CORE_MAY_USE: [&str; 9] =
    ["croner", "imbl", "ipnet", "jiff", "rand", "regex-lite", "serde", "strsim", "thiserror"];

/// Crates that the core must not depend on, even transitively.
const CORE_MUST_NOT_REACH: [&str; 12] = [
    "actix",
    "actix-rt",
    "async-std",
    "bollard",
    "chitchat",
    "hyper",
    "openraft",
    "quinn",
    "redb",
    "rustls",
    "time",
    "tokio",
];

/// Direct dependencies by package name.
type Graph = BTreeMap<String, BTreeSet<String>>;

/// Returns a message for each package, or dependency between packages, that `ALLOWED_DEPENDENCIES`
/// does not list.
fn unlisted_dependencies(graph: &Graph) -> Vec<String> {
    let allowed = |&(package, highest, others): &(&'static str, Option<&str>, &[&'static str])| {
        let layers = CORE.iter().position(|layer| Some(*layer) == highest).map_or(0, |at| at + 1);
        (package, [&CORE[..layers], others, &[WORKSPACE_HACK]].concat())
    };
    let named: BTreeMap<&str, Vec<&str>> = ALLOWED_DEPENDENCIES.iter().map(allowed).collect();
    let mut found = Vec::new();
    for (package, dependencies) in
        graph.iter().filter(|(package, _)| !UNRESTRICTED_PACKAGES.contains(&package.as_str()))
    {
        let Some(may) = named.get(package.as_str()) else {
            found.push(format!("package {package} is not listed in the architecture"));
            continue;
        };
        for dependency in dependencies.iter().filter(|d| graph.contains_key(*d) && !may.contains(&d.as_str()))
        {
            found.push(format!("{package} -> {dependency}"));
        }
    }
    found
}

/// Returns the transitive dependencies of `from`.
fn transitive_dependencies(graph: &Graph, from: &str) -> BTreeSet<String> {
    let mut seen = BTreeSet::new();
    let mut open = vec![from.to_owned()];
    while let Some(package) = open.pop() {
        for next in graph.get(&package).into_iter().flatten() {
            if seen.insert(next.clone()) {
                open.push(next.clone());
            }
        }
    }
    seen
}

pub(crate) fn metadata() -> Metadata {
    static METADATA: LazyLock<Metadata> = LazyLock::new(read_metadata);
    METADATA.clone()
}

fn read_metadata() -> Metadata {
    let manifest = concat!(env!("CARGO_MANIFEST_DIR"), "/../Cargo.toml");
    // Use only the lock file, and skip dependencies of other platforms, which are not downloaded.
    let platform = format!("{}-unknown-linux-gnu", std::env::consts::ARCH);
    let options = ["--locked".to_owned(), "--filter-platform".to_owned(), platform];
    MetadataCommand::new()
        .manifest_path(manifest)
        .other_options(options)
        .exec()
        .expect("failed to run cargo metadata")
}

/// Returns the declared dependencies of the workspace packages, including dev and build
/// dependencies.
fn workspace(metadata: &Metadata) -> Graph {
    let packages = metadata.workspace_packages().into_iter();
    packages.map(|p| (p.name.to_string(), p.dependencies.iter().map(|d| d.name.clone()).collect())).collect()
}

/// Returns the resolved graph of linked dependencies, excluding proc macros and dev and build
/// dependencies.
fn linked(metadata: &Metadata) -> Graph {
    let is_macro =
        |p: &cargo_metadata::Package| p.targets.iter().any(|t| t.kind.contains(&TargetKind::ProcMacro));
    let names: BTreeMap<_, _> = metadata
        .packages
        .iter()
        .filter(|p| !is_macro(p))
        .map(|p| (p.id.clone(), p.name.to_string()))
        .collect();
    let mut graph = Graph::new();
    for node in metadata.resolve.iter().flat_map(|resolve| &resolve.nodes) {
        let Some(name) = names.get(&node.id) else { continue };
        let links =
            node.deps.iter().filter(|dep| dep.dep_kinds.iter().any(|k| k.kind == DependencyKind::Normal));
        let links = links.filter_map(|dep| names.get(&dep.pkg).cloned());
        graph.entry(name.clone()).or_default().extend(links);
    }
    graph
}

#[test]
fn workspace_has_only_allowed_dependencies() {
    let found = unlisted_dependencies(&workspace(&metadata()));
    assert!(found.is_empty(), "dependencies that ARCHITECTURE.md does not allow: {found:#?}");
}

#[test]
fn all_listed_packages_exist() {
    let workspace = workspace(&metadata());
    for &(package, ..) in ALLOWED_DEPENDENCIES {
        assert!(
            workspace.contains_key(package),
            "{package} is in ALLOWED_DEPENDENCIES but not in the workspace"
        );
    }
}

#[test]
fn core_has_no_io_or_clock_dependencies() {
    let metadata = metadata();
    let (packages, linked) = (metadata.workspace_packages(), linked(&metadata));
    for layer in CORE {
        let package =
            packages.iter().find(|p| p.name == layer).expect("the layer should be in the workspace");
        for dependency in package.dependencies.iter().filter(|d| d.kind != DependencyKind::Development) {
            let name = dependency.name.as_str();
            let is_allowed = CORE_MAY_USE.contains(&name) || CORE.contains(&name);
            assert!(is_allowed, "{layer} depends on {name}, which is not in CORE_MAY_USE");
        }
        let reached = transitive_dependencies(&linked, layer);
        for forbidden in CORE_MUST_NOT_REACH {
            assert!(!reached.contains(forbidden), "{layer} depends transitively on {forbidden}");
        }
    }
    let reached = transitive_dependencies(&linked, "shoal-control");
    assert!(reached.contains("imbl"), "the dependency graph is incomplete: shoal-control should reach imbl");
}

fn violations_after_adding(package: &str, dependency: &str) -> Vec<String> {
    let mut graph = workspace(&metadata());
    graph.entry(package.to_owned()).or_default().insert(dependency.to_owned());
    unlisted_dependencies(&graph)
}

#[test]
fn forbidden_dependency_is_reported_by_name() {
    for (package, dependency) in [
        ("shoal-model", "shoal-state"),
        ("shoal-state", "shoal-agent"),
        ("shoal-agent", "shoal-control"),
        ("shoal-control", "shoal-wire"),
        ("shoal-wire", "shoal-control"),
        ("shoal-net", "shoal-control"),
        ("shoal-raft", "shoal-control"),
        ("shoal-runtime-docker", "shoal-control"),
        ("shoal-cli", "shoal-control"),
        ("shoal-wire", "shoal-net"),
        ("shoal-runtime-docker", "shoal-net"),
        ("shoal-actors", "shoal-runtime-docker"),
        ("shoal-api", "shoal-dashboard"),
        ("shoal-dashboard", "shoal-cli"),
        ("shoal", "shoal-sim"),
        ("shoal-sim", "shoal"),
        ("shoal", "shoal-cli"),
        ("shoal-tests", "shoal-model"),
    ] {
        assert_eq!(violations_after_adding(package, dependency), [format!("{package} -> {dependency}")]);
    }
}

#[test]
fn unlisted_package_is_reported() {
    let expected = "package shoal-extra is not listed in the architecture";
    assert_eq!(violations_after_adding("shoal-extra", "serde"), [expected]);
}

#[test]
fn transitive_dependencies_are_found() {
    let graph = Graph::from([
        ("a".into(), BTreeSet::from(["b".into()])),
        ("b".into(), BTreeSet::from(["tokio".into(), "a".into()])),
    ]);
    assert!(transitive_dependencies(&graph, "a").contains("tokio"));
}
