//! Checks and cleans names and messages.

use std::fmt;

/// Maximum number of characters in a message from a node.
const TEXT_CHARS_MAX: usize = 1024;
/// Maximum number of characters of an input that an error repeats.
const QUOTED_CHARS_MAX: usize = 200;

/// Displays the start of an input in quotes, with escapes. A precision in a format string cannot do
/// this, because `Debug` for strings ignores it.
#[derive(Debug, Clone, Copy)]
pub struct Quoted<'a>(pub &'a str);

impl fmt::Display for Quoted<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.char_indices().nth(QUOTED_CHARS_MAX) {
            Some((end, _)) => write!(f, "{:?}...", &self.0[..end]),
            None => write!(f, "{:?}", self.0),
        }
    }
}

/// Truncates a node's message and replaces control characters, which could control a terminal.
#[must_use]
pub fn sanitize_text(text: &str) -> String {
    text.chars().take(TEXT_CHARS_MAX).map(|it| if it.is_control() { ' ' } else { it }).collect()
}

/// Returns whether `text` is a host name that is short enough to be followed by a zone.
#[must_use]
pub fn is_host_name(text: &str) -> bool {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && !label.starts_with('-')
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
    };
    text.len() <= 160 && text.split('.').all(is_label)
}

/// Returns whether `name` can name a datacenter: up to 63 lowercase letters, digits, `-` and `_`.
/// The words that have a meaning in `.consul` names are excluded.
#[must_use]
pub fn is_datacenter_name(name: &str) -> bool {
    is_word(name)
        && name.len() <= 63
        && !name.contains(char::is_uppercase)
        && !name.starts_with(['-', '_'])
        && !["addr", "node", "query", "service"].contains(&name)
}

/// Returns whether `text` is not empty, and has only ASCII letters, digits, `-` and `_`.
#[must_use]
pub fn is_word(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
}

/// Returns whether a name would not be a plain argument in a command that a message suggests.
#[must_use]
pub fn has_shell_syntax(name: &str) -> bool {
    name.starts_with('-') || !name.chars().all(|it| it.is_alphanumeric() || matches!(it, '-' | '_' | '.'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_input_is_escaped_and_truncated() {
        assert_eq!(Quoted("a\n").to_string(), r#""a\n""#);

        let longest = "é".repeat(QUOTED_CHARS_MAX);
        assert_eq!(Quoted(&longest).to_string(), format!("\"{longest}\""));
        assert_eq!(Quoted(&format!("{longest}é")).to_string(), format!("\"{longest}\"..."));
    }
}
