//! Serializes a tree as YAML for `stack config`.

use super::scalar;
use super::tree::{Data, Node};

pub(crate) fn write(node: &Node) -> String {
    let mut out = String::new();
    put(node, 0, &mut out);
    out
}

fn put(node: &Node, depth: usize, out: &mut String) {
    let indent = "  ".repeat(depth);
    match &node.data {
        Data::Map(entries) if !entries.is_empty() => {
            for entry in entries {
                out.push_str(&format!("{indent}{}:", quoted(&entry.key, false)));
                value(&entry.value, depth + 1, out);
            }
        }
        Data::List(items) if !items.is_empty() => {
            for item in items {
                out.push_str(&format!("{indent}-"));
                if matches!(&item.data, Data::Map(entries) if !entries.is_empty()) {
                    // Put the map's first key on the same line as the dash.
                    let mut inner = String::new();
                    put(item, depth + 1, &mut inner);
                    out.push(' ');
                    out.push_str(inner.trim_start());
                } else {
                    value(item, depth + 1, out);
                }
            }
        }
        _ => value(node, depth, out),
    }
}

fn value(node: &Node, depth: usize, out: &mut String) {
    match &node.data {
        Data::Null => out.push('\n'),
        Data::Text { text, is_plain } => {
            out.push_str(&format!(" {}\n", quoted(&text.replace('$', "$$"), *is_plain)))
        }
        Data::List(items) if items.is_empty() => out.push_str(" []\n"),
        Data::Map(entries) if entries.is_empty() => out.push_str(" {}\n"),
        _ => {
            out.push('\n');
            put(node, depth, out);
        }
    }
}

/// Leaves a scalar unquoted if it parses back unchanged. Otherwise quotes it as JSON, which is
/// valid YAML.
fn quoted(text: &str, is_plain: bool) -> String {
    let is_word = !text.is_empty()
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "._-/@+$".contains(c))
        && text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '/');
    let parses_as_non_string = matches!(
        text.to_ascii_lowercase().as_str(),
        "true" | "false" | "yes" | "no" | "on" | "off" | "y" | "n" | "null"
    );
    if (is_word && !parses_as_non_string)
        || (is_plain && (scalar::to_string(text).is_some() || parses_as_non_string))
    {
        return text.to_owned();
    }
    serde_json::Value::from(text).to_string()
}
