//! The modules of a package must not import each other in a cycle. Test code is exempt.

use std::fs;
use std::path::Path;

use cargo_metadata::Target;

use crate::files::repository;
use crate::imports::Imports;
use crate::modules::{Crate, is_within};
use crate::packages::metadata;

/// Modules in which no two files may be part of a cycle, with the roots of their crates.
const ACYCLIC_FILES: [(&str, &str); 3] = [
    ("actors/core/control/src/lib.rs", "crate::orchestrator"),
    ("actors/raft/src/lib.rs", "crate"),
    ("actors/src/lib.rs", "crate::node"),
];

/// Crates that also have no cycles between the modules of any directory. A module may use its
/// parent.
const ACYCLIC_SIBLINGS: [&str; 6] = [
    "actors/raft/src/lib.rs",
    "bin/api-types/src/lib.rs",
    "bin/consul/src/lib.rs",
    "bin/src/lib.rs",
    "net/wire/src/lib.rs",
    "runtime-docker/src/lib.rs",
];

/// Reads the crate whose root file is `root`, relative to the repository.
fn read_crate(root: &Path) -> Crate {
    Crate::read(root, &|file| fs::read_to_string(repository().join(file)).ok())
}

/// Returns the root file and the modules of each library and binary in the workspace.
fn workspace_crates() -> Vec<(String, Crate)> {
    let metadata = metadata();
    let is_production = |it: &&Target| !(it.is_test() || it.is_bench() || it.is_example());
    let mut crates = Vec::new();
    for package in metadata.workspace_packages() {
        let known = crates.len();
        for target in package.targets.iter().filter(is_production) {
            let root = target.src_path.strip_prefix(&metadata.workspace_root).unwrap_or(&target.src_path);
            crates.push((root.to_string(), read_crate(root.as_std_path())));
        }
        assert!(crates.len() > known, "expected a library or a binary in {}", package.name);
    }
    crates
}

#[test]
fn top_level_modules_have_no_import_cycles() {
    let mut report = String::new();
    for (root, source) in workspace_crates() {
        if let Some(cycle) = Imports::between_children(&source, "crate").shortest_cycle() {
            report += &format!("\nimport cycle in {root}:\n{cycle}\n");
        }
    }
    assert!(report.is_empty(), "{report}\nMove the shared items to the lower module, or below both.");
}

#[test]
fn listed_directories_have_no_import_cycles() {
    for (root, scope) in ACYCLIC_FILES {
        let source = read_crate(Path::new(root));
        let count = source.modules.keys().filter(|module| is_within(module, scope)).count();
        assert!(count > 10, "expected to find more than 10 modules in {scope} of {root}");
        let cycle = Imports::between_files(&source, scope).shortest_cycle();
        assert!(cycle.is_none(), "import cycle in {root}:\n{}", cycle.unwrap_or_default());
    }
}

#[test]
fn listed_crates_have_no_import_cycles_between_siblings() {
    for root in ACYCLIC_SIBLINGS {
        let source = read_crate(Path::new(root));
        for parent in source.modules.keys() {
            let cycle = Imports::between_children(&source, parent).shortest_cycle();
            assert!(cycle.is_none(), "import cycle in {root}:\n{}", cycle.unwrap_or_default());
        }
    }
}

/// Reads a crate from the names and contents of its files.
fn example(files: &[(&str, &str)]) -> Crate {
    let read = |path: &Path| files.iter().find(|(name, _)| path == *name).map(|(_, text)| (*text).to_owned());
    Crate::read(Path::new("lib.rs"), &read)
}

#[test]
fn import_cycle_between_files_is_reported() {
    let cycles = |source: &str| {
        let source = example(&[
            ("lib.rs", "mod a; mod b; mod c; pub use a::A;"),
            ("a.rs", "use super::{b::{B, new}, c};"),
            ("b.rs", source),
            ("c.rs", ""),
        ]);
        let imports = Imports::between_files(&source, "crate");
        imports.cyclic_edges().iter().map(|(from, to, _)| format!("{from} -> {to}")).collect::<Vec<_>>()
    };
    for source in ["use crate::a::A;", "use super::{c, a};", "use super::a::*;", "fn f() { super::a::f() }"] {
        assert_eq!(cycles(source), ["crate::a -> crate::b", "crate::b -> crate::a"], "{source}");
    }
    assert_eq!(cycles("use crate::A;"), ["crate -> crate::a", "crate::a -> crate::b", "crate::b -> crate"]);
    let test_code = "#[cfg(test)]\nmod tests {\nuse crate::a::A;\n}";
    for source in ["use super::c;", "use other::a::A;", "// crate::a::A", test_code] {
        assert!(cycles(source).is_empty(), "{source}");
    }
}

/// Returns the cycle in a crate whose module `high` imports `low`, if `low/inner.rs` is `source`.
fn top_level_cycle(source: &str) -> Option<String> {
    let root = "
        mod high; mod low; mod other; #[cfg(test)] mod tests;
        pub use high::{High, High as Alias};
        pub use self::high::globbed::*;
        pub use other::*;
        const LIMIT: usize = 1;
        pub struct Holder(High);
        pub struct Plain;
        pub struct Extended;
        impl<T> From<T> for Extended { fn from(_: T) -> Self { high::make() } }
        fn even() { odd(LIMIT) }
        fn odd() { even() }";
    let high = "
        use crate::low::Low;
        pub struct High;
        pub mod globbed { pub struct Globbed; object! { Generated {} } struct Other; }
        #[macro_export] macro_rules! shout { () => {} }";
    let source = example(&[
        ("lib.rs", root),
        ("high.rs", high),
        ("low/mod.rs", "mod inner; pub struct Low;"),
        ("low/inner.rs", source),
        ("other.rs", "pub struct Other;"),
    ]);
    Imports::between_children(&source, "crate").shortest_cycle()
}

#[test]
fn top_level_cycle_is_reported_with_its_files_and_names() {
    let expected = "crate::high -> crate::low: high.rs (Low)\n\
                    crate::low -> Holder in the crate root: low/inner.rs (Holder)\n\
                    Holder in the crate root -> crate::high: lib.rs (High)";
    let cycle = top_level_cycle("use crate::Holder;").unwrap();
    let (mut lines, mut expected): (Vec<_>, Vec<_>) = (cycle.lines().collect(), expected.lines().collect());
    lines.sort_unstable();
    expected.sort_unstable();
    assert_eq!(lines, expected);
}

#[test]
fn every_form_of_import_closes_a_cycle() {
    for source in [
        "use crate::high::High;",
        "use crate::{other, high::{self}};",
        "use super::super::high::*;",
        "use crate::High;",
        "use crate::Alias as Renamed;",
        "use crate::Globbed;",
        "use crate::Generated;",
        "use crate::Extended;",
        "use crate::*; fn f(_: High) {}",
        "use crate::*; fn f() { high::make() }",
        "use crate as root; fn f() { root::high::make() }",
        "fn f() { use crate::high; }",
        "fn f() { crate::shout!() }",
        "fn f<'a>(_: &'a str) { ('\"', '}', r#\"\"\"#, \"\\\"//\", 0..crate::high::MAX) }",
        "mod inline { type T = super::super::super::High; }",
        "#[derive(Args)] struct S { #[arg(value_parser = crate::high::parse)] field: u8 }",
        "#[cfg(test)] mod tests {} use crate::High;",
        "struct S { #[cfg(test)] first: u8, second: crate::High }",
        "#[cfg(not(test))] use crate::High;",
    ] {
        assert!(top_level_cycle(source).is_some(), "{source}");
    }
}

#[test]
fn test_code_comments_and_unrelated_names_close_no_cycle() {
    for source in [
        "use crate::{LIMIT, Other, Plain, even};",
        "use super::Low;",
        "use external::high::High;",
        "use crate::*; fn f(high: u8) -> Other { high.High }",
        "/// [`crate::High`]\nfn f() { /* crate::High */ \"crate::High\" }",
        "#[cfg(test)] use crate::{High, Holder};",
        "#[cfg(test)] fn f() -> Result<u8, crate::High> { crate::high::make() }",
        "#[path = \"missing.rs\"] #[cfg(test)] mod tests;",
    ] {
        assert_eq!(top_level_cycle(source), None, "{source}");
    }
}

#[test]
fn siblings_may_use_their_parent_but_not_its_re_exports_of_each_other() {
    let cycle = |source: &str| {
        let source = example(&[
            ("lib.rs", "mod parent;"),
            ("parent.rs", "mod a; mod b; pub use a::A; struct Shared(A);"),
            ("parent/a.rs", "use super::b::B; pub struct A;"),
            ("parent/b.rs", source),
        ]);
        Imports::between_children(&source, "crate::parent").shortest_cycle()
    };
    assert_eq!(cycle("use super::Shared;"), None);
    let expected = "crate::parent::a -> crate::parent::b: parent/a.rs (B)\n\
                    crate::parent::b -> crate::parent::a: parent/b.rs (A)";
    assert_eq!(cycle("use super::A;").as_deref(), Some(expected));
}
