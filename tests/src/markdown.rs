//! Reads the subset of Markdown that the documentation uses: fenced code blocks, `#` headings, code
//! spans and inline links.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// Start of the HTML comment that excludes the following code block from the tests.
const NOT_TESTED: &str = "<!-- not tested: ";

/// Returns the root directory of the repository.
pub fn repository() -> &'static Path {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    package.parent().unwrap_or(package)
}

/// Returns the Markdown files below `dir` in sorted order, except in hidden and build directories.
pub fn files(dir: &Path) -> std::io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if entry.file_type()?.is_dir() && !name.starts_with('.') && name != "target" {
            found.extend(files(&entry.path())?);
        } else if name.ends_with(".md") {
            found.push(entry.path());
        }
    }
    found.sort();
    Ok(found)
}

/// Returns the pages of "Getting started" in reading order.
pub fn tutorial_pages() -> std::io::Result<Vec<PathBuf>> {
    let docs = repository().join("docs");
    let links = Document::parse(&std::fs::read_to_string(docs.join("SUMMARY.md"))?).links();
    Ok(links.iter().filter(|link| link.starts_with("getting-started/")).map(|link| docs.join(link)).collect())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Prose,
    /// A line of a shell block that is tested.
    Shell,
    /// A code fence line, or a line of a code block that is not tested.
    Code,
}

/// A Markdown document.
#[derive(Debug)]
pub struct Document<'text> {
    lines: Vec<(Kind, &'text str)>,
}

impl<'text> Document<'text> {
    pub fn parse(text: &'text str) -> Self {
        let mut lines: Vec<(Kind, &str)> = Vec::new();
        let (mut kind, mut indent) = (Kind::Prose, "");
        for line in text.lines() {
            let Some(language) = line.trim_start().strip_prefix("```") else {
                lines.push((kind, line.strip_prefix(indent).unwrap_or(line)));
                continue;
            };
            let is_excluded =
                lines.last().is_some_and(|(_, previous)| previous.trim().starts_with(NOT_TESTED));
            let spaces = &line[..line.len() - line.trim_start().len()];
            (kind, indent) = match (kind, language) {
                (Kind::Prose, "sh" | "bash" | "shell") if !is_excluded => (Kind::Shell, spaces),
                (Kind::Prose, _) => (Kind::Code, spaces),
                _ => (Kind::Prose, ""),
            };
            lines.push((Kind::Code, line));
        }
        Self { lines }
    }

    /// Returns the tested shell blocks as one script. All other lines are left empty, so that line
    /// numbers match the document.
    pub fn script(&self) -> String {
        self.only(Kind::Shell)
    }

    /// Returns the contents of the code spans.
    pub fn code_spans(&self) -> Vec<String> {
        self.only(Kind::Prose).split('`').skip(1).step_by(2).map(str::to_owned).collect()
    }

    /// Returns the destinations of the links and images.
    pub fn links(&self) -> Vec<String> {
        let prose: String = self.only(Kind::Prose).split('`').step_by(2).collect();
        let destinations = prose.split("](").skip(1).filter_map(|rest| rest.split([')', ' ']).next());
        destinations.map(str::to_owned).collect()
    }

    /// Returns the anchors that GitHub and mdBook generate for the headings.
    pub fn anchors(&self) -> BTreeSet<String> {
        let mut anchors = BTreeSet::new();
        for heading in self.only(Kind::Prose).lines().filter(|line| line.starts_with('#')) {
            let title = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
            let base: String = title.chars().filter(|c| c.is_alphanumeric() || "-_".contains(*c)).collect();
            let (mut anchor, mut repetition) = (base.clone(), 0);
            while !anchors.insert(anchor) {
                repetition += 1;
                anchor = format!("{base}-{repetition}");
            }
        }
        anchors
    }

    /// Returns the document with every line that is not of kind `wanted` replaced by an empty line.
    fn only(&self, wanted: Kind) -> String {
        self.lines.iter().flat_map(|(kind, line)| [if *kind == wanted { line } else { "" }, "\n"]).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn script_has_only_tested_shell_blocks_at_their_line_numbers() {
        let text = "text\n```sh\none\n```\n<!-- not tested: reason -->\n```sh\ntwo\n```\n\
                    ```text\nthree\n```\n  ```sh\n  four\n  ```\n";
        let script = Document::parse(text).script();
        let lines: Vec<_> = (1..).zip(script.lines()).filter(|(_, line)| !line.is_empty()).collect();
        assert_eq!(lines, [(3, "one"), (13, "four")]);
    }

    #[test]
    fn links_and_headings_in_code_are_ignored() {
        let text = "# The `a.b` key\n[`x`](x.md#y) ![i](i.png) `[no](no.md)`\n```sh\n# no [no](no)\n```\n\
                    ## The a.b key\n";
        let document = Document::parse(text);
        assert_eq!(document.links(), ["x.md#y", "i.png"]);
        assert_eq!(Vec::from_iter(document.anchors()), ["the-ab-key", "the-ab-key-1"]);
        assert_eq!(document.code_spans(), ["a.b", "x", "[no](no.md)"]);
    }
}
