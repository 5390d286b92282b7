//! Checks that read all files of the repository.

use std::fs;
use std::path::{Path, PathBuf};

const LINES_MAX: usize = 1_000;

/// Extensions of source files. A file that starts with `#!` is a source file too.
const SOURCE_EXTENSIONS: [&str; 9] = ["css", "html", "js", "py", "rs", "sh", "toml", "yaml", "yml"];

/// Directories with version control data, build output or fuzzer data.
const SKIPPED_DIRECTORIES: [&str; 4] = [".git", "target", "fuzz/artifacts", "fuzz/corpus"];

pub(crate) fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the package should be in the repository")
}

/// Returns the path and content of each text file under `directory`. Does not follow symlinks.
pub(crate) fn text_files(directory: &Path) -> Vec<(PathBuf, String)> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).expect("failed to list a directory") {
        let entry = entry.expect("failed to read a directory entry");
        let (path, kind) = (entry.path(), entry.file_type().expect("failed to read a file's type"));
        if kind.is_file() {
            found.extend(fs::read_to_string(&path).ok().map(|text| (path, text)));
        } else if kind.is_dir()
            && !SKIPPED_DIRECTORIES.iter().any(|name| path.ends_with(name))
            // Cargo marks its output with this file, whatever the name of the directory.
            && !path.join("CACHEDIR.TAG").exists()
        {
            found.extend(text_files(&path));
        }
    }
    found
}

/// Returns `PATH: COUNT lines` for each source file under `root` that exceeds [`LINES_MAX`].
fn long_files(root: &Path) -> Vec<String> {
    let mut found = Vec::new();
    for (path, text) in text_files(root) {
        let extension = path.extension().and_then(|extension| extension.to_str()).unwrap_or_default();
        let lines = text.lines().count();
        if lines > LINES_MAX && (SOURCE_EXTENSIONS.contains(&extension) || text.starts_with("#!")) {
            found.push(format!("{}: {lines} lines", path.strip_prefix(root).unwrap_or(&path).display()));
        }
    }
    found.sort();
    found
}

#[test]
fn source_files_have_at_most_1000_lines() {
    let found = long_files(repository());
    assert!(found.is_empty(), "split these files, which exceed {LINES_MAX} lines: {found:#?}");
}

#[test]
fn long_source_files_are_reported() {
    let root = tempfile::tempdir().unwrap();
    let write = |name: &str, line: &str, count: usize| {
        let path = root.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, line.repeat(count)).unwrap();
    };
    for name in ["a/src/long.rs", "page.html", "Cargo.lock", "openapi.json", "cli.md", "target/built.rs"] {
        write(name, "\n", LINES_MAX + 1);
    }
    write("a/src/full.rs", "\n", LINES_MAX);
    write(".ci/run", "#!/bin/sh\n", LINES_MAX + 2);
    let expected = [".ci/run: 1002 lines", "a/src/long.rs: 1001 lines", "page.html: 1001 lines"];
    assert_eq!(long_files(root.path()), expected);
}

#[test]
fn tests_do_not_skip_themselves() {
    let sources = rust_sources(repository());
    // Split in two, so that this test does not find itself.
    let printed = sources.split(concat!("println", "!(")).skip(1);
    let texts = printed.filter_map(|arguments| arguments.split('"').nth(1));
    let notices: Vec<_> = texts.filter(|text| text.to_lowercase().contains("skipped")).collect();

    assert!(notices.is_empty(), "these would count as passed: use #[ignore = \"needs ...\"]: {notices:#?}");
}

/// `Debug` for strings ignores a precision. Those with one digit are the decimals of durations.
#[test]
fn no_format_truncates_text_with_a_debug_precision() {
    let sources = rust_sources(repository());
    let is_length =
        |precision: &str| precision.parse::<u32>().is_ok_and(|it| it >= 10) || precision.ends_with('$');

    let specifications = sources.split("?}").filter_map(|before| before.rsplit_once('{'));
    let found: Vec<_> = specifications
        .map(|(_, specification)| specification)
        .filter(|it| it.split_once(":.").is_some_and(|(_, precision)| is_length(precision)))
        .collect();

    assert!(found.is_empty(), "these truncate nothing: use shoal_model::Quoted: {found:#?}");
}

/// Returns the concatenated content of all Rust files under `root`.
fn rust_sources(root: &Path) -> String {
    let is_rust = |path: &Path| path.extension().is_some_and(|extension| extension == "rs");
    text_files(root).into_iter().filter(|(path, _)| is_rust(path)).map(|(_, text)| text).collect()
}

#[test]
fn threat_model_cites_only_existing_tests() {
    let root = repository();
    let page = fs::read_to_string(root.join("docs/internals/threat-model.md")).unwrap();
    let sources = rust_sources(root);

    let tables = page.split(" | Tests |\n").skip(1);
    let rows = tables.flat_map(|rest| rest.lines().skip(1).take_while(|line| line.starts_with('|')));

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
