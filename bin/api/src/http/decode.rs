//! JSON decoding that reports unknown fields and wrong types with their path.

use std::fmt::Display;

use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_path_to_error::Track;

use super::case_insensitive::Folded;
use super::error::HttpError;

/// Maximum number of unknown fields listed in one error.
const UNKNOWN_NAMED_MAX: usize = 8;

/// Decodes a JSON request body. `root`, such as `Spec`, prefixes the field paths in errors and may
/// be empty.
///
/// # Errors
/// Returns 400 with the name of the invalid field.
pub fn decode<T: DeserializeOwned>(bytes: &[u8], root: &str) -> Result<T, HttpError> {
    reject_unknown(decode_known(bytes, root, |_| true)?)
}

/// Like [`decode`], for an update whose parameters a client may repeat in the body, as dockerode
/// does with `version`. Unlike fields, parameters do not start with a capital letter.
pub(crate) fn decode_update<T: DeserializeOwned>(bytes: &[u8], root: &str) -> Result<T, HttpError> {
    let is_field = |path: &str| path.contains('.') || path.starts_with(char::is_uppercase);
    reject_unknown(decode_known(bytes, root, is_field)?)
}

fn reject_unknown<T>(decoded: (T, Option<String>)) -> Result<T, HttpError> {
    match decoded {
        (value, None) => Ok(value),
        (_, Some(unknown)) => Err(HttpError::invalid(unknown)),
    }
}

/// Like [`decode`], but ignores unknown fields as Swarm does, and returns a warning that names them.
pub(crate) fn decode_with_warning<T: DeserializeOwned>(
    bytes: &[u8],
    root: &str,
) -> Result<(T, Option<String>), HttpError> {
    let (value, unknown) = decode_known(bytes, root, |_| true)?;
    Ok((value, unknown.map(|unknown| format!("ignoring {unknown}"))))
}

/// Returns the value and a description of the unknown fields whose path `is_reported`.
fn decode_known<T: DeserializeOwned>(
    bytes: &[u8],
    root: &str,
    is_reported: fn(&str) -> bool,
) -> Result<(T, Option<String>), HttpError> {
    let whole = parse(bytes)?;

    let mut unknown = Vec::new();
    let mut on_unknown = |path: serde_ignored::Path<'_>| note_unknown(&mut unknown, root, &path, is_reported);
    // A closure's type would depend on `T`, and nested types would be compiled again for each one.
    let on_unknown: &mut dyn FnMut(serde_ignored::Path<'_>) = &mut on_unknown;

    let mut track = Track::new();
    let tracked = serde_path_to_error::Deserializer::new(Folded(whole), &mut track);
    let decoded: Result<T, _> = serde_ignored::deserialize(tracked, on_unknown);

    let value = decoded.map_err(|error| invalid_value(root, track, &error))?;
    Ok((value, describe_unknown(&unknown)))
}

fn parse(bytes: &[u8]) -> Result<Value, HttpError> {
    if bytes.iter().all(u8::is_ascii_whitespace) {
        return Err(HttpError::invalid("missing request body: expected a JSON object"));
    }

    serde_json::from_slice(bytes)
        .map_err(|error| HttpError::invalid(format!("request body is not valid JSON: {error}")))
}

fn note_unknown(
    unknown: &mut Vec<String>,
    root: &str,
    path: &serde_ignored::Path<'_>,
    is_reported: fn(&str) -> bool,
) {
    if unknown.len() >= UNKNOWN_NAMED_MAX {
        return;
    }

    let path = tidy(&path.to_string());
    if is_reported(&path) {
        unknown.push(join(root, &path));
    }
}

fn describe_unknown(paths: &[String]) -> Option<String> {
    match paths {
        [] => None,
        [one] => Some(format!("unknown field {one}")),
        several => Some(format!("unknown fields {}", several.join(", "))),
    }
}

fn invalid_value(root: &str, track: Track, error: &dyn Display) -> HttpError {
    let path = track.path().to_string();
    match join(root, if path == "." { "" } else { &path }) {
        location if location.is_empty() => HttpError::invalid(format!("invalid request body: {error}")),
        location => HttpError::field(&location, error.to_string()),
    }
}

/// Removes the `?` segments that `serde_ignored` inserts for each `Option`.
fn tidy(path: &str) -> String {
    path.split('.').filter(|part| *part != "?").collect::<Vec<_>>().join(".")
}

fn join(root: &str, path: &str) -> String {
    match (root.is_empty(), path.is_empty()) {
        (true, _) => path.to_owned(),
        (false, true) => root.to_owned(),
        (false, false) => format!("{root}.{path}"),
    }
}

/// Returns whether a value is equivalent to absent: null, false, zero, empty, or a collection of
/// such values.
pub fn is_neutral(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(set) => !set,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.iter().all(is_neutral),
        Value::Object(fields) => fields.values().all(is_neutral),
    }
}

/// Rejects a known but unsupported field, unless its value is equivalent to absent.
///
/// # Errors
/// Returns 400 with the field and `remedy`.
pub(crate) fn reject(path: &str, value: Option<&Value>, remedy: &str) -> Result<(), HttpError> {
    match value {
        Some(value) if !is_neutral(value) => Err(HttpError::field(path, remedy)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, Default, Deserialize, PartialEq)]
    #[serde(default, rename_all = "PascalCase")]
    struct Inner {
        count: Option<i64>,
        labels: Option<BTreeMap<String, String>>,
    }

    #[derive(Debug, Default, Deserialize, PartialEq)]
    #[serde(default, rename_all = "PascalCase")]
    struct Outer {
        inner: Option<Inner>,
        list: Option<Vec<Inner>>,
    }

    fn fails(text: &str) -> String {
        decode::<Outer>(text.as_bytes(), "Spec").expect_err(text).message
    }

    #[test]
    fn unknown_field_error_has_path() {
        assert_eq!(fails(r#"{"Inner":{"Foo":1}}"#), "unknown field Spec.Inner.Foo");
        assert_eq!(fails(r#"{"List":[{},{"Foo":null}]}"#), "unknown field Spec.List.1.Foo");
        assert_eq!(fails(r#"{"A":1,"B":{"C":1}}"#), "unknown fields Spec.A, Spec.B");
    }

    #[test]
    fn wrong_type_error_has_path() {
        let message = fails(r#"{"Inner":{"Count":"three"}}"#);
        assert!(message.starts_with("Spec.Inner.Count: "), "{message}");
        let message = fails(r#"{"Inner":{"Labels":{"a":1}}}"#);
        assert!(message.starts_with("Spec.Inner.Labels.a: "), "{message}");
    }

    #[test]
    fn field_names_are_case_insensitive_like_go() {
        let read = decode::<Outer>(br#"{"inner":{"COUNT":1,"Labels":{"Key":"v","key":"w"}}}"#, "").unwrap();
        let inner = read.inner.unwrap();
        assert_eq!((inner.count, inner.labels.unwrap().len()), (Some(1), 2));
        assert_eq!(fails(r#"{"Inner":{"Count":1,"count":2}}"#), "unknown field Spec.Inner.count");
    }

    #[test]
    fn invalid_json_is_rejected() {
        for text in ["", " ", "{", "[]", "{} {}", "nul"] {
            assert!(decode::<Outer>(text.as_bytes(), "").is_err(), "{text}");
        }
        assert!(decode::<Outer>("[".repeat(100_000).as_bytes(), "").is_err());
    }

    #[test]
    fn only_empty_or_zero_values_count_as_absent() {
        for text in ["null", "false", "0", "0.0", r#""""#, "[]", "{}", r#"{"A":null,"B":[{"C":""}]}"#] {
            assert!(is_neutral(&serde_json::from_str(text).unwrap()), "{text}");
        }
        for text in ["true", "-1", r#""x""#, "[1]", r#"{"A":{"B":"x"}}"#] {
            assert!(!is_neutral(&serde_json::from_str(text).unwrap()), "{text}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes: Vec<u8>) {
            let _ = decode::<Outer>(&bytes, "Spec");
        }
    }
}
