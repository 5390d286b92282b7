//! Line-by-line comparison of two texts.

use serde_json::Value;
use shoal_api_types::terms;

use super::blocks::empty_state;
use super::html::{Html, markup};

/// Number of unchanged lines shown before and after a change.
const CONTEXT_LINES: usize = 2;
/// Maximum size of the comparison table. Larger changes are shown as a complete replacement.
const CELLS_MAX: usize = 1 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Line<'a> {
    Same(&'a str),
    Removed(&'a str),
    Added(&'a str),
}

/// Renders the lines that differ between two texts, with some context.
pub(crate) fn diff(old: &str, new: &str) -> Html {
    let lines = compare(&old.lines().collect::<Vec<_>>(), &new.lines().collect::<Vec<_>>());
    let is_change = |line: &Line<'_>| !matches!(line, Line::Same(_));
    if !lines.iter().any(is_change) {
        return empty_state("No differences", "Both versions are the same.");
    }
    let render = |(at, line): (usize, &Line<'_>)| {
        let mut nearby = lines.iter().take(at + CONTEXT_LINES + 1).skip(at.saturating_sub(CONTEXT_LINES));
        match *line {
            Line::Removed(text) => markup!("<del>- {}</del>", text),
            Line::Added(text) => markup!("<ins>+ {}</ins>", text),
            Line::Same(text) if nearby.any(is_change) => markup!("<span>  {}</span>", text),
            Line::Same(_) => Html::default(),
        }
    };
    let mut rendered: Vec<Html> = lines.iter().enumerate().map(render).collect();
    rendered.dedup_by(|a, b| a.is_empty() && b.is_empty());
    let or_gap = |line: Html| if line.is_empty() { markup!("<span>  …</span>") } else { line };
    markup!(r#"<pre class="diff">{}</pre>"#, rendered.into_iter().map(or_gap).collect::<Html>())
}

fn compare<'a>(old: &[&'a str], new: &[&'a str]) -> Vec<Line<'a>> {
    let prefix = old.iter().zip(new).take_while(|(a, b)| a == b).count();
    let (head, old, new) = (&old[..prefix], &old[prefix..], &new[prefix..]);
    let suffix = old.iter().rev().zip(new.iter().rev()).take_while(|(a, b)| a == b).count();
    let ((old, tail), new) = (old.split_at(old.len() - suffix), &new[..new.len() - suffix]);
    let same = |lines: &[&'a str]| lines.iter().copied().map(Line::Same).collect::<Vec<_>>();
    [same(head), align(old, new), same(tail)].concat()
}

/// Aligns two texts along their longest common subsequence.
fn align<'a>(old: &[&'a str], new: &[&'a str]) -> Vec<Line<'a>> {
    let (mut lines, mut i, mut j) = (Vec::new(), 0, 0);
    if old.len().saturating_mul(new.len()) <= CELLS_MAX {
        // `common[a][b]` is the length of the longest common subsequence of `old[a..]` and `new[b..]`.
        let mut common = vec![vec![0u32; new.len() + 1]; old.len() + 1];
        for a in (0..old.len()).rev() {
            for b in (0..new.len()).rev() {
                let skipping = common[a + 1][b].max(common[a][b + 1]);
                common[a][b] = if old[a] == new[b] { common[a + 1][b + 1] + 1 } else { skipping };
            }
        }
        while i < old.len() && j < new.len() {
            let line;
            (line, i, j) = if old[i] == new[j] {
                (Line::Same(old[i]), i + 1, j + 1)
            } else if common[i + 1][j] >= common[i][j + 1] {
                (Line::Removed(old[i]), i + 1, j)
            } else {
                (Line::Added(new[j]), i, j + 1)
            };
            lines.push(line);
        }
    }
    lines.extend(old[i..].iter().copied().map(Line::Removed));
    lines.extend(new[j..].iter().copied().map(Line::Added));
    lines
}

/// Formats a service's spec as one `stack.file.key: value` line per value, so that each line of a
/// [`diff`] can be read on its own.
pub(crate) fn flatten(value: &Value) -> String {
    fn lines(path: &str, value: &Value) -> String {
        let child = |name: &str| if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") };
        match value {
            Value::Null => String::new(),
            Value::Object(fields) => fields.iter().map(|(name, value)| lines(&child(name), value)).collect(),
            Value::Array(items) => items.iter().map(|item| lines(path, item)).collect(),
            Value::String(text) if !text.contains('\n') => format!("{}: {text}\n", terms::key(path)),
            Value::Number(nanos) if path.ends_with(".NanoCPUs") => {
                format!("{}: {}\n", terms::key(path), nanos.as_f64().unwrap_or_default() / 1e9)
            }
            other => format!("{}: {other}\n", terms::key(path)),
        }
    }
    lines("", value)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn diff_elides_distant_unchanged_lines() {
        assert_eq!(
            diff("a\nb\nc\nd\ne", "a\nb\nc\nd\nf").as_str(),
            "<pre class=\"diff\"><span>  …</span><span>  c</span><span>  d</span>\
             <del>- e</del><ins>+ f</ins></pre>"
        );
    }

    proptest! {
        #[test]
        fn comparison_contains_both_texts(old in "[a-c ]{0,24}", new in "[a-c ]{0,24}") {
            let (old, new): (Vec<_>, Vec<_>) = (old.split(' ').collect(), new.split(' ').collect());
            let (mut before, mut after) = (Vec::new(), Vec::new());
            for line in compare(&old, &new) {
                if let Line::Same(text) | Line::Removed(text) = line {
                    before.push(text);
                }
                if let Line::Same(text) | Line::Added(text) = line {
                    after.push(text);
                }
            }
            prop_assert_eq!((before, after), (old, new));
        }
    }
}
