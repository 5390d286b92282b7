//! Enforces the architecture: only the listed dependencies may exist between Shoal's packages, and
//! the core must not depend on crates that do IO, read clocks or run threads. The largest
//! modules must also be free of import cycles.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use cargo_metadata::{DependencyKind, Metadata, MetadataCommand, TargetKind};

/// Allowed dependencies of each package. See ARCHITECTURE.md for the reasons.
const ALLOWED_DEPENDENCIES: &[(&str, &[&str])] = &[
    ("shoal-core", &[]),
    ("shoal-wire", &["shoal-core"]),
    ("shoal-net", &["shoal-wire", "shoal-core"]),
    ("shoal-raft", &["shoal-net", "shoal-wire", "shoal-core"]),
    ("shoal-actors", &["shoal-raft", "shoal-net", "shoal-wire", "shoal-core"]),
    ("shoal-runtime-docker", &["shoal-core"]),
    ("shoal-runtime-process", &["shoal-core"]),
    ("shoal-sim", &["shoal-actors", "shoal-raft", "shoal-net", "shoal-wire", "shoal-core"]),
    ("shoal-api-types", &[]),
    ("shoal-config", &["shoal-core"]),
    ("shoal-stack", &["shoal-api-types", "shoal-core"]),
    ("shoal-cli", &["shoal-api-types", "shoal-config", "shoal-stack", "shoal-core"]),
    // The API package depends on the CLI only in its tests.
    (
        "shoal-api",
        &[
            "shoal-api-types",
            "shoal-actors",
            "shoal-net",
            "shoal-wire",
            "shoal-core",
            "shoal-runtime-docker",
            "shoal-cli",
        ],
    ),
    ("shoal-consul", &["shoal-api", "shoal-actors", "shoal-net", "shoal-core"]),
    (
        "shoal-dashboard",
        &["shoal-api", "shoal-api-types", "shoal-stack", "shoal-actors", "shoal-net", "shoal-core"],
    ),
    (
        "shoal",
        &[
            "shoal-api",
            "shoal-api-types",
            "shoal-cli",
            "shoal-config",
            "shoal-consul",
            "shoal-dashboard",
            "shoal-actors",
            "shoal-raft",
            "shoal-net",
            "shoal-wire",
            "shoal-core",
            "shoal-runtime-docker",
            "shoal-runtime-process",
        ],
    ),
];

/// The package of the end-to-end tests may depend on any other.
const UNRESTRICTED_PACKAGE: &str = "shoal-tests";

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

/// Directories whose files must not import each other in a cycle, with their module paths.
const ACYCLIC: [(&str, &str); 3] = [
    ("actors/core/src/orchestrator", "crate::orchestrator"),
    ("actors/raft/src", "crate"),
    ("actors/src/node", "crate::node"),
];

/// Direct dependencies by package or module name.
type Graph = BTreeMap<String, BTreeSet<String>>;

/// Returns a message for each package, or dependency between packages, that `ALLOWED_DEPENDENCIES`
/// does not list.
fn unlisted_dependencies(graph: &Graph) -> Vec<String> {
    let named: BTreeMap<&str, &[&str]> = ALLOWED_DEPENDENCIES.iter().copied().collect();
    let mut found = Vec::new();
    for (package, dependencies) in graph.iter().filter(|(package, _)| *package != UNRESTRICTED_PACKAGE) {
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

fn metadata() -> Metadata {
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
    for &(package, _) in ALLOWED_DEPENDENCIES {
        assert!(
            workspace.contains_key(package),
            "{package} is in ALLOWED_DEPENDENCIES but not in the workspace"
        );
    }
}

#[test]
fn core_has_no_io_or_clock_dependencies() {
    let metadata = metadata();
    let core = metadata
        .workspace_packages()
        .into_iter()
        .find(|p| p.name == "shoal-core")
        .expect("shoal-core should be in the workspace");
    for dependency in core.dependencies.iter().filter(|d| d.kind != DependencyKind::Development) {
        let name = dependency.name.as_str();
        assert!(CORE_MAY_USE.contains(&name), "shoal-core depends on {name}, which is not in CORE_MAY_USE");
    }
    let reached = transitive_dependencies(&linked(&metadata), "shoal-core");
    assert!(reached.contains("imbl"), "the dependency graph is incomplete: shoal-core should reach imbl");
    for forbidden in CORE_MUST_NOT_REACH {
        assert!(!reached.contains(forbidden), "shoal-core depends transitively on {forbidden}");
    }
}

fn violations_after_adding(package: &str, dependency: &str) -> Vec<String> {
    let mut graph = workspace(&metadata());
    graph.entry(package.to_owned()).or_default().insert(dependency.to_owned());
    unlisted_dependencies(&graph)
}

#[test]
fn forbidden_dependency_is_reported_by_name() {
    for (package, dependency) in [
        ("shoal-core", "shoal-wire"),
        ("shoal-wire", "shoal-net"),
        ("shoal-runtime-docker", "shoal-net"),
        ("shoal-actors", "shoal-runtime-docker"),
        ("shoal-api", "shoal-dashboard"),
        ("shoal-dashboard", "shoal-cli"),
        ("shoal", "shoal-sim"),
        ("shoal-sim", "shoal"),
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

/// Returns the source of each module under `directory` by module path, excluding test modules.
fn modules(directory: &Path, module: &str) -> BTreeMap<String, String> {
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir(directory).expect("failed to list the source directory") {
        let path = entry.expect("failed to read a directory entry").path();
        let read = || std::fs::read_to_string(&path).expect("failed to read a source file");
        match path.file_stem().and_then(|stem| stem.to_str()).expect("the file name should be UTF-8") {
            "tests" => {}
            "mod" | "lib" => found.extend([(module.to_owned(), read())]),
            name if path.is_dir() => found.extend(modules(&path, &format!("{module}::{name}"))),
            name => found.extend([(format!("{module}::{name}"), read())]),
        }
    }
    found
}

/// Returns the qualified paths in `source` outside comments and tests, with `use` groups expanded.
fn qualified_paths(source: &str) -> Vec<String> {
    let lines = source.lines().take_while(|line| *line != "mod tests {");
    let code = lines.flat_map(|line| line.split("//").next().unwrap_or(line).chars().chain([' ']));
    let (mut found, mut groups, mut word) = (Vec::new(), Vec::<String>::new(), String::new());
    for c in code {
        if c.is_alphanumeric() || c == '_' || c == ':' {
            word.push(c);
            continue;
        }
        let path = format!("{}{word}", groups.last().map_or("", String::as_str));
        if c == '{' && word.ends_with("::") {
            groups.push(path);
        } else if !word.is_empty() && path.contains("::") {
            found.push(path);
        }
        if c == '}' {
            groups.pop();
        }
        word.clear();
    }
    found
}

/// Returns the imports that are part of a cycle. A re-export counts as an import, so a path through
/// it cannot hide a cycle.
fn cyclic_imports(modules: &BTreeMap<String, String>) -> Vec<String> {
    let resolve = |from: &str, path: &str| {
        let mut module = from.to_owned();
        for segment in path.split("::") {
            match segment {
                "self" => {}
                "crate" => module = segment.to_owned(),
                "super" => module.truncate(module.rfind("::").unwrap_or(0)),
                _ if modules.contains_key(&format!("{module}::{segment}")) => {
                    module += &format!("::{segment}")
                }
                _ => break,
            }
        }
        module
    };
    let mut graph = Graph::new();
    for (from, source) in modules {
        let imports = qualified_paths(source).into_iter().map(|path| resolve(from, &path));
        graph.insert(from.clone(), imports.filter(|to| to != from).collect());
    }
    let edges = graph.iter().flat_map(|(from, imports)| imports.iter().map(move |to| (from, to)));
    let cyclic = edges.filter(|(from, to)| transitive_dependencies(&graph, to).contains(*from));
    cyclic.map(|(from, to)| format!("{from} -> {to}")).collect()
}

#[test]
fn listed_directories_have_no_import_cycles() {
    for (directory, module) in ACYCLIC {
        let modules = modules(&Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(directory), module);
        assert!(modules.len() > 10, "expected to find more than 10 modules in {directory}");
        let found = cyclic_imports(&modules);
        assert!(found.is_empty(), "import cycle in {directory}: {found:#?}");
    }
}

#[test]
fn import_cycle_is_reported() {
    let cycles = |source: &str| {
        let modules = [
            ("crate", "mod a; mod b; mod c; pub use a::A;"),
            ("crate::a", "use super::{b::{B, new}, c};"),
            ("crate::b", source),
            ("crate::c", ""),
        ];
        cyclic_imports(&modules.map(|(module, source)| (module.to_owned(), source.to_owned())).into())
    };
    for source in ["use crate::a::A;", "use super::{c, a};", "use super::a::*;", "fn f() { super::a::f() }"] {
        assert_eq!(cycles(source), ["crate::a -> crate::b", "crate::b -> crate::a"], "{source}");
    }
    assert_eq!(cycles("use crate::A;"), ["crate -> crate::a", "crate::a -> crate::b", "crate::b -> crate"]);
    for source in ["use super::c;", "use other::a::A;", "// crate::a::A", "mod tests {\nuse crate::a::A;\n}"]
    {
        assert!(cycles(source).is_empty(), "{source}");
    }
}

/// Returns the concatenated content of all Rust files under `dir`.
fn sources(dir: &Path) -> String {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let is_ours = |path: &std::path::PathBuf| !path.ends_with("target") && !path.ends_with(".git");
    let texts = entries.filter(is_ours).map(|path| match path.extension() {
        _ if path.is_dir() => sources(&path),
        Some(extension) if extension == "rs" => std::fs::read_to_string(&path).unwrap_or_default(),
        _ => String::new(),
    });
    texts.collect()
}

#[test]
fn threat_model_cites_only_existing_tests() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let page = std::fs::read_to_string(root.join("docs/internals/threat-model.md")).unwrap();
    let table = page.split_once("| It can | It cannot | Tests |").unwrap().1.split_once("\n\n").unwrap().0;
    let (rows, sources) = (table.trim().lines().skip(1), sources(root));
    let mut count = 0;
    for row in rows {
        let tests = row.trim_end_matches(" |").rsplit_once(" | ").unwrap().1;
        let names: Vec<_> = tests.split(", ").map(|name| name.trim_matches('`')).collect();
        for name in names {
            // The name must be a test function or an end-to-end scenario.
            let is_test = [format!("fn {name}("), format!("ours(\"{name}\",")]
                .iter()
                .any(|text| sources.contains(text));
            assert!(is_test, "the threat model cites {name}, which is not a test: {row}");
        }
        count += 1;
    }
    assert!(count >= 8, "expected at least 8 rows in the threat model, found {count}");
}
