//! Checks and cleans names and messages.

/// Maximum number of characters in a message from a node.
const TEXT_CHARS_MAX: usize = 1024;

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
