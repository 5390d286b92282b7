//! The ways in which servers read the path of a request.
//!
//! Routes are matched against a path's normal form, but the task gets the client's spelling.

use std::borrow::Cow;
use std::fmt::Write as _;

/// Maximum number of readings of one path.
const READINGS_MAX: usize = 64;

const fn is_unreserved(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_' | b'~')
}

fn escaped_byte(digits: &[u8]) -> Option<u8> {
    let digit = |at: usize| char::from(*digits.get(at)?).to_digit(16);
    u8::try_from(digit(0)? * 16 + digit(1)?).ok()
}

/// Returns whether a path has none of the spellings about which servers disagree.
#[must_use]
pub fn is_plain_path(path: &str) -> bool {
    let mut previous = 0;
    for &byte in path.as_bytes() {
        if matches!((previous, byte), (b'/', b'/' | b'.') | (_, ..=b' ' | b'%' | b';' | b'\\' | 0x7F..)) {
            return false;
        }
        previous = byte;
    }
    true
}

/// Returns the normal form of a path (RFC 3986, section 6.2.2), with repeated slashes merged.
/// Escaped delimiters such as `%2F` stay escaped.
///
/// Returns `None` if the path does not start with `/`, or has an invalid escape or `%00`.
#[must_use]
pub fn normalize_path(path: &str) -> Option<Cow<'_, str>> {
    if !path.starts_with('/') {
        return None;
    }
    if is_plain_path(path) {
        return Some(Cow::Borrowed(path));
    }

    let is_valid = |rest: &str| escaped_byte(rest.as_bytes()).is_some_and(|byte| byte != 0);
    if path.contains('\0') || !path.split('%').skip(1).all(is_valid) {
        return None;
    }
    Some(Cow::Owned(remove_dot_segments(&decode_unreserved(path))))
}

/// Returns the first byte that a text stands for, and the length of its spelling.
fn first_byte(text: &[u8]) -> Option<(u8, usize)> {
    match text {
        [] => None,
        [b'%', digits @ ..] => Some(escaped_byte(digits).map_or((b'%', 1), |byte| (byte, 3))),
        [byte, ..] => Some((*byte, 1)),
    }
}

/// Decodes the escapes that `is_decoded` selects, given the text after them. The others, and all
/// bytes that are not visible ASCII, become escapes in uppercase.
fn decode(path: &str, is_decoded: impl Fn(u8, &[u8]) -> bool) -> String {
    let mut text = String::with_capacity(path.len());
    let mut rest = path.as_bytes();
    while let Some((byte, length)) = first_byte(rest) {
        rest = &rest[length..];
        if byte.is_ascii_graphic() && (length == 1 || is_decoded(byte, rest)) {
            text.push(byte.into());
        } else {
            let _ = write!(text, "%{byte:02X}");
        }
    }
    text
}

fn decode_unreserved(path: &str) -> String {
    decode(path, |byte, _| is_unreserved(byte))
}

/// Removes one layer of escapes. A `%25` that starts no further escape stays, as it does in rules.
fn decode_layer(path: &str) -> String {
    decode(path, |byte, rest| byte != b'%' || escaped_byte(rest).is_some())
}

/// Removes all layers of escapes, in linear time.
fn decode_fully(path: &str) -> Vec<u8> {
    let mut decoded = Vec::with_capacity(path.len());
    for &byte in path.as_bytes() {
        decoded.push(byte);
        while let &[.., b'%', high, low] = decoded.as_slice()
            && let Some(byte) = escaped_byte(&[high, low])
        {
            decoded.truncate(decoded.len() - 3);
            decoded.push(byte);
        }
    }
    decoded
}

/// Returns whether any server could find the segment `.` or `..` in a path, however often it
/// decodes the path, and wherever it ends a segment's name.
#[must_use]
pub fn has_dot_segment(path: &str) -> bool {
    if is_plain_path(path) {
        return false;
    }

    decode_fully(path).split(|byte| matches!(byte, b'/' | b'\\')).any(|segment| {
        let name = segment.split(|byte| matches!(byte, b';' | b'?' | b'#' | 0)).next();
        matches!(name.unwrap_or_default().trim_ascii(), b"." | b"..")
    })
}

/// Returns the rest of `path` in its own spelling, if its normal form starts with `prefix`. The
/// prefix must be normalized.
#[must_use]
pub fn strip_path_prefix<'a>(path: &'a str, prefix: &str) -> Option<&'a str> {
    let mut wanted = prefix.as_bytes();
    let mut rest = path.as_bytes();

    while let Some((expected, expected_length)) = first_byte(wanted) {
        let (byte, length) = first_byte(rest)?;
        let is_delimiter = byte.is_ascii_graphic() && !is_unreserved(byte);
        if byte != expected || is_delimiter && length != expected_length {
            return None;
        }

        wanted = &wanted[expected_length..];
        while !wanted.is_empty() && rest.starts_with(b"//") {
            rest = &rest[1..];
        }
        rest = &rest[length..];
    }
    path.get(path.len() - rest.len()..)
}

/// Also merges repeated slashes.
fn remove_dot_segments(path: &str) -> String {
    let mut kept = Vec::new();
    let mut is_directory = false;
    for segment in path.split('/') {
        is_directory = matches!(segment, "" | "." | "..");
        if segment == ".." {
            kept.pop();
        } else if !is_directory {
            kept.push(segment);
        }
    }

    if is_directory || kept.is_empty() {
        kept.push("");
    }
    kept.iter().flat_map(|segment| ["/", segment]).collect()
}

fn remove_parameters(path: &str) -> String {
    let names = path.split('/').map(|segment| segment.split_once(';').map_or(segment, |(name, _)| name));
    names.collect::<Vec<_>>().join("/")
}

/// A URL parser takes the first segment of `//a/b` for a host.
fn remove_authority(path: &str) -> String {
    if !path.starts_with("//") {
        return path.to_owned();
    }
    format!("/{}", path.trim_start_matches('/').split_once('/').unwrap_or_default().1)
}

fn replace_backslashes(path: &str) -> String {
    path.replace('\\', "/")
}

/// Returns the paths for which servers may take one that has no dot segment, including itself. A
/// chain of servers can decode it, merge slashes, treat `\` as `/` and drop `;` parameters, in any
/// order and repeatedly.
///
/// Returns `None` if there are too many, or if `may_read` refuses a pass over that many bytes.
pub fn path_readings(path: &str, may_read: impl Fn(usize) -> bool) -> Option<Vec<String>> {
    let steps = [
        decode_unreserved,
        decode_layer,
        remove_dot_segments,
        remove_authority,
        remove_parameters,
        replace_backslashes,
    ];

    let mut readings = vec![path.to_owned()];
    let mut next = 0;
    while next < readings.len() {
        for step in steps {
            if readings.len() > READINGS_MAX || !may_read(readings[next].len()) {
                return None;
            }

            let reading = step(&readings[next]);
            if !readings.contains(&reading) {
                readings.push(reading);
            }
        }
        next += 1;
    }
    Some(readings)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn paths_are_normalized_as_by_traefik() {
        for (path, expected) in [
            ("/", Some("/")),
            ("/a/b/", Some("/a/b/")),
            ("//a///b", Some("/a/b")),
            ("/a/../b/./c", Some("/b/c")),
            ("/a/%2e%2E/b", Some("/b")),
            ("/../../a/..", Some("/")),
            ("/.well-known/x", Some("/.well-known/x")),
            ("/%61%2fb%3f", Some("/a%2Fb%3F")),
            ("/café x", Some("/caf%C3%A9%20x")),
            ("/%252e", Some("/%252e")),
            ("/%2", None),
            ("/%00", None),
            ("a", None),
        ] {
            assert_eq!(normalize_path(path).as_deref(), expected, "{path}");
        }
    }

    proptest! {
        #[test]
        fn normal_form_is_stable_and_has_no_dot_segments(path in "/(/|\\.|%2e|%2F|%25|%|2|e|;|\\\\|é|a){0,24}") {
            if let Some(normal) = normalize_path(&path) {
                prop_assert_eq!(normalize_path(&normal), Some(normal.clone()));
                prop_assert!(!normal.contains("//") && !normal.split('/').any(|it| it == "." || it == ".."));
            }
        }
    }
}
