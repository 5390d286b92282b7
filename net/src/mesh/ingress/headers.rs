//! Reads and changes the headers of requests and responses.

use hyper::HeaderMap;
use hyper::header::{AsHeaderName, CONNECTION, HeaderName, HeaderValue};

/// Converts a text to a header value. An invalid one becomes empty.
pub(super) fn value(text: &str) -> HeaderValue {
    // `from_str` accepts only ASCII.
    HeaderValue::from_bytes(text.as_bytes()).unwrap_or(HeaderValue::from_static(""))
}

/// Returns the items of all headers with this name, which hold comma-separated lists.
pub(super) fn items(headers: &HeaderMap, name: impl AsHeaderName) -> impl DoubleEndedIterator<Item = &str> {
    let values = headers.get_all(name).into_iter().map(|value| value.to_str().unwrap_or_default());
    values.flat_map(|list| list.split(',')).map(str::trim)
}

/// Returns whether a list has an item, in any case.
pub(super) fn has_item(headers: &HeaderMap, name: HeaderName, item: &str) -> bool {
    items(headers, name).any(|other| other.eq_ignore_ascii_case(item))
}

/// Returns whether a server may read this character of a name as `-`.
pub(super) const fn is_unusual(character: char) -> bool {
    !character.is_ascii_alphanumeric() && character != '-'
}

/// Removes the headers that `is_removed` selects. It gets each name with `-` for other punctuation,
/// because many servers do not distinguish `X-User` from `X_User`.
pub(super) fn remove_headers(headers: &mut HeaderMap, is_removed: impl Fn(&str) -> bool) {
    let is_selected = |name: &str| {
        is_removed(name) || name.contains(is_unusual) && is_removed(&name.replace(is_unusual, "-"))
    };

    let names: Vec<_> = headers.keys().filter(|name| is_selected(name.as_str())).cloned().collect();
    for name in names {
        headers.remove(name);
    }
}

/// Returns whether two lowercase names differ at most in their punctuation.
pub(super) fn is_same_name(one: &str, other: &str) -> bool {
    let fold = |byte: u8| if byte.is_ascii_alphanumeric() { byte } else { b'-' };
    one.bytes().map(fold).eq(other.bytes().map(fold))
}

/// Replaces a header in all of its spellings, or removes it if `text` is empty.
pub(super) fn set_header(headers: &mut HeaderMap, name: &str, text: &str) {
    let canonical = name.replace(|it: char| !it.is_ascii_alphanumeric(), "-");
    remove_headers(headers, |other| other == canonical);

    if !text.is_empty()
        && let Ok(name) = HeaderName::try_from(name)
    {
        headers.insert(name, value(text));
    }
}

/// Calls [`set_header`] for each name and value.
pub(super) fn set_headers(headers: &mut HeaderMap, all: &[(String, String)]) {
    for (name, text) in all {
        set_header(headers, name, text);
    }
}

/// Removes the headers that concern only one connection (RFC 9110, section 7.6.1).
pub(super) fn remove_hop_by_hop(headers: &mut HeaderMap) {
    let listed = items(headers, CONNECTION).filter(|name| !name.eq_ignore_ascii_case("keep-alive"));
    let listed: Vec<_> = listed.filter_map(|name| HeaderName::try_from(name).ok()).collect();
    for name in listed {
        headers.remove(name);
    }

    remove_headers(headers, is_hop_by_hop);
}

fn is_hop_by_hop(name: &str) -> bool {
    matches!(
        name,
        "connection"
            | "keep-alive"
            | "proxy-connection"
            | "proxy-authenticate"
            | "proxy-authorization"
            | "te"
            | "transfer-encoding"
            | "upgrade"
            | "http2-settings"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_keeps_non_ascii_text_but_no_line_break() {
        assert_eq!(value("/café").as_bytes(), "/café".as_bytes());
        assert_eq!(value("a\r\nb: c"), "");
    }
}
