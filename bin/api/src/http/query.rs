//! Query string parsing, including Docker's boolean and filter syntax.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::error::HttpError;

/// Maximum number of query parameters.
const PARAMETERS_MAX: usize = 64;

/// The parameters of a query string or form. It is available as an extractor.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Query(BTreeMap<String, String>);

impl Query {
    /// Parses a query string. As in Docker, the first value of a repeated parameter wins.
    ///
    /// # Errors
    /// 400 on malformed escapes or too many parameters.
    pub fn parse(text: Option<&str>) -> Result<Self, HttpError> {
        let mut found = BTreeMap::new();
        for (at, pair) in text.unwrap_or_default().split('&').filter(|p| !p.is_empty()).enumerate() {
            if at >= PARAMETERS_MAX {
                return Err(HttpError::invalid(format!(
                    "too many query parameters (maximum {PARAMETERS_MAX})"
                )));
            }
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let (name, value) = (unescape(name, true)?, unescape(value, true)?);
            found.entry(name).or_insert(value);
        }
        Ok(Self(found))
    }

    /// Returns a parameter's value, or `None` if it is absent or empty.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    /// Parses a boolean as Docker does: true unless absent, empty, `0`, `no`, `none` or `false`.
    pub(crate) fn flag(&self, name: &str) -> bool {
        self.get(name).is_some_and(|value| {
            !matches!(value.trim().to_ascii_lowercase().as_str(), "" | "0" | "no" | "none" | "false")
        })
    }

    /// Returns the `version` parameter: the object version that an update is based on.
    ///
    /// # Errors
    /// 400 if it is missing or not a number.
    pub(crate) fn version(&self, of: &str) -> Result<u64, HttpError> {
        let text = self.get("version").unwrap_or_default();
        text.parse().map_err(|_| {
            HttpError::invalid(format!(
                "invalid {of} version '{text}': inspect the {of} and send its Version.Index as version="
            ))
        })
    }

    /// Parses the `filters` parameter, accepting only the names in `allowed`.
    ///
    /// # Errors
    /// 400 on malformed JSON or an unknown filter.
    pub(crate) fn filters(&self, allowed: &[&str]) -> Result<Filters, HttpError> {
        let filters = Filters::parse(self.get("filters"))?;
        match filters.0.keys().find(|key| !allowed.contains(&key.as_str())) {
            Some(key) => Err(HttpError::invalid(format!(
                "invalid filter '{key}': expected one of {}",
                allowed.iter().filter(|a| !a.starts_with('_')).copied().collect::<Vec<_>>().join(", ")
            ))),
            None => Ok(filters),
        }
    }
}

/// Docker list filters: the set of values for each filter name.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(crate) struct Filters(BTreeMap<String, BTreeSet<String>>);

impl Filters {
    /// Parses either of Docker's filter formats, `{"name":["value"]}` and
    /// `{"name":{"value":true}}`.
    ///
    /// # Errors
    /// 400 if `text` is in neither format.
    pub(crate) fn parse(text: Option<&str>) -> Result<Self, HttpError> {
        let bad =
            || HttpError::invalid("invalid filters: expected a JSON object such as {\"name\":[\"value\"]}");
        let Some(text) = text else { return Ok(Self::default()) };
        let Value::Object(object) = serde_json::from_str(text).map_err(|_| bad())? else {
            return Err(bad());
        };
        let mut filters = BTreeMap::new();
        for (name, values) in object {
            let values: BTreeSet<String> = match values {
                Value::Array(items) => items
                    .into_iter()
                    .map(|item| item.as_str().map(str::to_owned).ok_or_else(bad))
                    .collect::<Result<_, _>>()?,
                Value::Object(items) => items
                    .into_iter()
                    .map(|(value, set)| Ok((value, set.as_bool().ok_or_else(bad)?)))
                    .filter_map(|item: Result<_, HttpError>| match item {
                        Ok((_, false)) => None,
                        Ok((value, true)) => Some(Ok(value)),
                        Err(error) => Some(Err(error)),
                    })
                    .collect::<Result<_, _>>()?,
                _ => return Err(bad()),
            };
            if !values.is_empty() {
                filters.insert(name, values);
            }
        }
        Ok(Self(filters))
    }

    pub(crate) fn values(&self, name: &str) -> impl Iterator<Item = &str> {
        self.0.get(name).into_iter().flatten().map(String::as_str)
    }

    /// Adds alternatives to a filter.
    pub(crate) fn add(&mut self, name: &str, values: Vec<String>) {
        self.0.entry(name.to_owned()).or_default().extend(values);
    }

    /// Returns the filters as JSON for an engine, except those in `names`.
    pub(crate) fn encode_without(&self, names: &[&str]) -> String {
        let kept = self.0.iter().filter(|(name, _)| !names.contains(&name.as_str()));
        let set =
            |values: &BTreeSet<String>| values.iter().map(|value| (value.clone(), true)).collect::<Value>();
        kept.map(|(name, values)| (name.clone(), set(values))).collect::<Value>().to_string()
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// Returns whether the filter is absent or any of its values satisfies `fits`.
    pub(crate) fn any(&self, name: &str, fits: impl Fn(&str) -> bool) -> bool {
        self.0.get(name).is_none_or(|values| values.iter().any(|value| fits(value)))
    }

    /// Returns whether `labels` matches every `key` or `key=value` entry of the filter.
    pub(crate) fn labels(&self, name: &str, labels: &BTreeMap<String, String>) -> bool {
        self.values(name).all(|wanted| match wanted.split_once('=') {
            Some((key, value)) => labels.get(key).is_some_and(|actual| actual == value),
            None => labels.contains_key(wanted),
        })
    }
}

/// Percent-decodes `text`. If `plus` is set, also decodes `+` as a space.
///
/// # Errors
/// 400 on a malformed escape or invalid UTF-8.
pub fn unescape(text: &str, plus: bool) -> Result<String, HttpError> {
    let is_escape =
        |after: &str| after.len() > 1 && after.bytes().take(2).all(|digit| digit.is_ascii_hexdigit());
    if !text.split('%').skip(1).all(is_escape) {
        return Err(HttpError::invalid("invalid URL: malformed % escape"));
    }
    let text = if plus { text.replace('+', " ") } else { text.to_owned() };
    let decoded = percent_decode_str(&text).decode_utf8();
    decoded.map(Into::into).map_err(|_| HttpError::invalid("invalid URL: not valid UTF-8"))
}

/// All characters except the unreserved ones of RFC 3986.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

/// Percent-encodes a URL component.
pub fn escape(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED).to_string()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn both_filter_formats_are_parsed() {
        for text in [r#"{"label":["a=b"],"id":["x"]}"#, r#"{"label":{"a=b":true},"id":{"x":true,"y":false}}"#]
        {
            let filters = Filters::parse(Some(text)).unwrap();
            assert_eq!(filters.values("label").collect::<Vec<_>>(), ["a=b"]);
            assert_eq!(filters.values("id").collect::<Vec<_>>(), ["x"]);
            assert!(!filters.any("id", |value| value == "y"));
            assert!(filters.any("name", |_| false));
        }
        for text in ["[]", "{", r#"{"a":1}"#, r#"{"a":[1]}"#, r#"{"a":{"b":1}}"#] {
            assert!(Filters::parse(Some(text)).is_err(), "{text}");
        }
    }

    #[test]
    fn unknown_filter_is_rejected_by_name() {
        let query = Query::parse(Some("filters=%7B%22colour%22%3A%5B%22red%22%5D%7D")).unwrap();
        let message = query.filters(&["id", "_up-to-date"]).unwrap_err().message;
        assert_eq!(message, "invalid filter 'colour': expected one of id");
    }

    #[test]
    fn booleans_are_parsed_like_docker() {
        let query = Query::parse(Some("a=1&b=0&c=&d=false&e=True&f=None&g&h=no")).unwrap();
        let set: Vec<_> =
            ["a", "b", "c", "d", "e", "f", "g", "h", "i"].into_iter().filter(|n| query.flag(n)).collect();
        assert_eq!(set, ["a", "e"]);
    }

    #[test]
    fn labels_match_by_key_or_by_pair() {
        let labels = BTreeMap::from([("a".to_owned(), "1".to_owned())]);
        let fits = |text: &str| Filters::parse(Some(text)).unwrap().labels("label", &labels);
        assert!(fits(r#"{"label":["a"]}"#) && fits(r#"{"label":["a=1"]}"#) && fits("{}"));
        assert!(!fits(r#"{"label":["a=2"]}"#) && !fits(r#"{"label":["a","b"]}"#));
    }

    proptest! {
        #[test]
        fn query_and_filter_parsing_never_panics(text: String) {
            let _ = Query::parse(Some(&text));
            let _ = Filters::parse(Some(&text));
        }

        #[test]
        fn escape_round_trips(text: String) {
            prop_assert_eq!(unescape(&escape(&text), true).unwrap(), text);
        }
    }
}
