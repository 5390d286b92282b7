//! Converts the parameters of an operation to and from the parts of an HTTP request.

use std::fmt::Write as _;

use serde::Serialize;
use serde_json::Value;

use super::declaration::{Declaration, Method, Source};

/// The request for one call of an operation.
pub struct Encoded {
    pub method: Method,
    /// The path and the query, percent-encoded.
    pub target: String,
    pub headers: Vec<(&'static str, String)>,
    /// Null for a request without a JSON body.
    pub body: Value,
}

impl Encoded {
    pub(super) fn new(declaration: &Declaration) -> Self {
        Self {
            method: declaration.method,
            target: declaration.path.to_owned(),
            headers: Vec::new(),
            body: Value::Null,
        }
    }

    pub(super) fn segment(mut self, name: &str, value: &str) -> Self {
        self.target = self.target.replace(&format!("{{{name}}}"), &percent_encode(value));
        self
    }

    pub(super) fn header(mut self, name: &'static str, value: &str) -> Self {
        self.headers.push((name, value.to_owned()));
        self
    }

    pub(super) fn query(mut self, name: &str, value: &impl QueryValue) -> Self {
        if let Some(text) = value.text() {
            let separator = if self.target.contains('?') { '&' } else { '?' };
            self.target += &format!("{separator}{name}={}", percent_encode(text));
        }
        self
    }

    pub(super) fn json<T: Serialize>(mut self, body: &T) -> Self {
        self.body = serde_json::json!(body);
        self.header("content-type", "application/json")
    }
}

/// Percent-encodes a path segment or query value.
#[must_use]
pub fn percent_encode(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-_.~".contains(&byte) {
            out.push(char::from(byte));
        } else {
            let _ = write!(out, "%{byte:02X}");
        }
    }
    out
}

/// A type that a query parameter can have.
pub(super) trait QueryValue {
    /// The type's name in the OpenAPI description.
    #[cfg(test)]
    const KIND: &'static str;

    /// Returns `None` if the parameter is omitted.
    fn text(&self) -> Option<&str>;

    fn read(source: &impl Source, name: &str) -> Self;
}

impl QueryValue for bool {
    #[cfg(test)]
    const KIND: &'static str = "boolean";

    fn text(&self) -> Option<&str> {
        self.then_some("true")
    }

    fn read(source: &impl Source, name: &str) -> Self {
        source.flag(name)
    }
}

impl QueryValue for Option<String> {
    #[cfg(test)]
    const KIND: &'static str = "string";

    fn text(&self) -> Option<&str> {
        self.as_deref()
    }

    fn read(source: &impl Source, name: &str) -> Self {
        source.query(name).map(str::to_owned)
    }
}

impl QueryValue for Option<Integer> {
    #[cfg(test)]
    const KIND: &'static str = "integer";

    fn text(&self) -> Option<&str> {
        self.as_ref().map(Integer::as_str)
    }

    fn read(source: &impl Source, name: &str) -> Self {
        source.query(name).map(|text| Integer(text.to_owned()))
    }
}

/// An integer in a query, as the client wrote it. The handler parses it, so that its error can name
/// the valid range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Integer(String);

impl Integer {
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl From<u32> for Integer {
    fn from(number: u32) -> Self {
        Self(number.to_string())
    }
}

/// The values that an [`Integer`] may have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bounds {
    pub min: u32,
    pub max: u32,
    /// The value if the parameter is omitted.
    pub default: u32,
}

impl Bounds {
    /// Returns the value of a parameter, or `None` if it is invalid.
    #[must_use]
    pub fn parse(self, parameter: Option<&Integer>) -> Option<u32> {
        let Some(Integer(text)) = parameter else { return Some(self.default) };
        text.parse().ok().filter(|value| (self.min..=self.max).contains(value))
    }
}
