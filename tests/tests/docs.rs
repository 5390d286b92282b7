//! Checks that the links and paths in the documentation exist, and that it stays short.

use std::fs::read_to_string;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use shoal_tests::markdown::{self, Document, repository};

/// Fragments of generated pages. Their links are checked in the generated page.
const FRAGMENTS: [&str; 1] = ["introduction.md"];

fn check_link(page: &Path, link: &str) -> Result<()> {
    if link.contains("://") || link.starts_with("mailto:") {
        return Ok(());
    }
    let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = if path.is_empty() { page.to_owned() } else { page.with_file_name(path) };
    ensure!(target.exists(), "the link target does not exist");
    if !anchor.is_empty() {
        let text = read_to_string(&target).context("failed to read the target")?;
        ensure!(
            Document::parse(&text).anchors().contains(anchor),
            "the link target has no heading #{anchor}"
        );
    }
    Ok(())
}

/// Returns whether a code span looks like a path in the repository, but does not exist.
fn is_missing_path(page: &Path, span: &str) -> bool {
    let is_plain = span.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c));
    let Some((first, _)) = span.split_once('/').filter(|(first, _)| is_plain && !first.is_empty()) else {
        return false;
    };
    let root = repository();
    // The code map defines `core/<layer>/` as an abbreviation for that layer's source directory.
    if let Some(rest) = span.strip_prefix("core/") {
        return !root.join("actors/core").join(rest.replacen('/', "/src/", 1)).exists();
    }
    let mut bases = vec![root.to_owned(), page.with_file_name("")];
    if page.ends_with("simulator.md") {
        bases.push(root.join("sim/src"));
    }
    let is_path = span.ends_with(".rs") || bases.iter().any(|base| base.join(first).is_dir());
    is_path && !bases.iter().any(|base| base.join(span).exists())
}

fn assert_no_problems(problems: &[String]) {
    assert!(problems.is_empty(), "\n{}", problems.join("\n"));
}

#[test]
fn relative_links_resolve() -> Result<()> {
    let mut problems = Vec::new();
    for page in markdown::files(repository())? {
        if FRAGMENTS.iter().any(|name| page.ends_with(name)) {
            continue;
        }
        for link in Document::parse(&read_to_string(&page)?).links() {
            if let Err(error) = check_link(&page, &link) {
                problems.push(format!("{}: {link}: {error}", page.display()));
            }
        }
    }
    assert_no_problems(&problems);
    Ok(())
}

#[test]
fn summary_and_index_list_every_page() -> Result<()> {
    let docs = repository().join("docs");
    let mut problems = Vec::new();
    for index in ["SUMMARY.md", "README.md"] {
        let links = Document::parse(&read_to_string(docs.join(index))?).links();
        let listed: Vec<PathBuf> = links
            .iter()
            .map(String::as_str)
            .chain([index, "SUMMARY.md"])
            .map(|link| docs.join(link))
            .collect();
        for page in markdown::files(&docs)?.iter().filter(|page| !listed.contains(page)) {
            problems.push(format!("docs/{index} does not list {}", page.display()));
        }
    }
    assert_no_problems(&problems);
    Ok(())
}

#[test]
fn tutorial_and_guides_stay_within_their_budgets() -> Result<()> {
    let budgets = [("getting-started", 10, 8_000), ("guides", 12, 15_000), ("operations", 10, 11_000)];
    for (section, pages_max, words_max) in budgets {
        let pages = markdown::files(&repository().join("docs").join(section))?;
        ensure!(pages.len() <= pages_max, "docs/{section} has more than {pages_max} pages: merge some");

        let mut words = 0;
        for page in pages {
            words += read_to_string(page)?.split_whitespace().count();
        }
        ensure!(
            words <= words_max,
            "docs/{section} has {words} words, more than {words_max}: move rare cases to the reference"
        );
    }
    Ok(())
}

#[test]
fn paths_in_developer_documentation_exist() -> Result<()> {
    let root = repository();
    let ignored = read_to_string(root.join(".gitignore"))?;
    let is_generated = |span: &str| {
        ignored.lines().filter_map(|line| line.strip_prefix('/')).any(|dir| Path::new(span).starts_with(dir))
    };
    let mut pages = markdown::files(&root.join("docs/internals"))?;
    pages.extend(["ARCHITECTURE.md", "CONTRIBUTING.md", "tests/README.md"].map(|name| root.join(name)));
    let mut problems = Vec::new();
    for page in pages {
        for span in Document::parse(&read_to_string(&page)?).code_spans() {
            if !is_generated(&span) && is_missing_path(&page, &span) {
                problems.push(format!("{}: {span} does not exist", page.display()));
            }
        }
    }
    assert_no_problems(&problems);
    Ok(())
}

#[test]
fn broken_links_and_paths_are_detected() {
    let page = repository().join("README.md");
    assert!(check_link(&page, "docs/README.md#guides").is_ok());
    for link in ["docs/missing.md", "docs/README.md#missing", "#missing"] {
        assert!(check_link(&page, link).is_err(), "the broken link {link} was not detected");
    }
    for span in ["docs/missing", "core/missing", "missing/file.rs"] {
        assert!(is_missing_path(&page, span), "the missing path {span} was not detected");
    }
    for span in ["docs/guides", "core/model/lib.rs", "text/plain", "/var/lib/shoal"] {
        assert!(!is_missing_path(&page, span), "{span} was wrongly reported as missing");
    }
}
