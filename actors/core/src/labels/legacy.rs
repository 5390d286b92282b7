//! Recognizes the value syntax of version 0.1. Newer syntax is accepted only once all nodes support
//! it.

/// Returns whether a valid duration uses only whole hours, minutes and seconds.
pub(super) fn is_duration(text: &str) -> bool {
    !text.contains("ms") && text.chars().all(|c| c.is_ascii_digit() || "hms".contains(c))
}

/// Returns whether version 0.1 can parse these canary steps. It rejects a space before `%`.
pub(super) fn is_steps(text: &str) -> bool {
    !text
        .split(',')
        .filter_map(|step| step.trim().strip_suffix('%'))
        .any(|it| it.ends_with(char::is_whitespace))
}

/// If version 0.1 can parse the size, returns it without the optional `+` prefix and `b` suffixes.
pub(super) fn size(text: &str) -> Option<&str> {
    let size = text.strip_prefix('+').unwrap_or(text).trim_end_matches(['b', 'B']);
    let digits = size.strip_suffix(['k', 'm', 'g', 'K', 'M', 'G']).unwrap_or(size);
    digits.bytes().all(|byte| byte.is_ascii_digit()).then_some(size)
}
