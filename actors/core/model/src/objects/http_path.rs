//! Normalizes the paths of requests. The ingress matches and forwards the same path.

use std::borrow::Cow;
use std::fmt::Write as _;

const fn is_unreserved(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_' | b'~')
}

fn escaped_byte(digits: &[u8]) -> Option<u8> {
    let digit = |at: usize| char::from(*digits.get(at)?).to_digit(16);
    u8::try_from(digit(0)? * 16 + digit(1)?).ok()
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

    let bytes = path.as_bytes();
    let is_plain = bytes.iter().all(|byte| byte.is_ascii_graphic() && *byte != b'%');
    if is_plain && !bytes.windows(2).any(|pair| matches!(pair, b"//" | b"/.")) {
        return Some(Cow::Borrowed(path));
    }

    let mut text = String::with_capacity(path.len());
    let mut at = 0;
    while let Some(&first) = bytes.get(at) {
        let is_escaped = first == b'%';
        let byte = if is_escaped { escaped_byte(&bytes[at + 1..])? } else { first };
        at += if is_escaped { 3 } else { 1 };

        match byte {
            0 => return None,
            _ if is_unreserved(byte) || !is_escaped && byte.is_ascii_graphic() => text.push(byte.into()),
            _ => write!(text, "%{byte:02X}").ok()?,
        }
    }

    Some(Cow::Owned(remove_dot_segments(&text)))
}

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

fn decode_delimiters(path: &str) -> String {
    let mut decoded = path.to_owned();
    for byte in *b"/\\;:@!$&'()*+,=" {
        decoded = decoded.replace(&format!("%{byte:02X}"), &char::from(byte).to_string());
    }
    decoded
}

fn replace_backslashes(path: &str) -> String {
    path.replace('\\', "/")
}

/// Returns the other paths for which a server may take a normalized one. Some servers decode
/// delimiters before they split a path, treat `\` as `/`, or drop the `;` parameters of a segment.
#[must_use]
pub fn other_path_readings(path: &str) -> Vec<String> {
    if !path.contains(['%', '\\', ';']) {
        return Vec::new();
    }

    // A server may take any subset of these steps.
    let steps = [remove_parameters, decode_delimiters, replace_backslashes, remove_parameters];
    let mut readings = vec![path.to_owned()];
    for step in steps {
        let changed = readings.iter().map(|reading| step(reading));
        let new: Vec<_> = changed.filter(|reading| !readings.contains(reading)).collect();
        readings.extend(new);
    }

    readings[1..].iter().map(|reading| remove_dot_segments(reading)).collect()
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

    #[test]
    fn lenient_servers_read_other_paths() {
        for path in
            ["/public/..%2Fadmin", "/public/..;/admin", "/public\\..%5Cadmin", "/admin;x", "/admin%3Bx"]
        {
            assert!(other_path_readings(path).contains(&"/admin".to_owned()), "{path}");
        }
        assert!(other_path_readings("/a%20b").is_empty());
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
