//! The `filter` parameter: boolean expressions that select the elements of a response.

mod parse;

use regex_lite::Regex;
use serde::Serialize;
use serde_json::Value;

/// The fields that a filter can use. Each pair has a prefix and a space-separated list of paths, in
/// which `*` stands for any key of a map.
pub(crate) type Selectors = &'static [(&'static str, &'static str)];

enum Test {
    Equals(String),
    /// The value is an element of a list, a key of a map or a part of a string.
    Contains(String),
    IsEmpty,
    Matches(Regex),
}

enum Expression {
    Any(Vec<Expression>),
    All(Vec<Expression>),
    Not(Box<Expression>),
    Match { path: Vec<String>, test: Test, is_negated: bool },
}

/// A parsed filter. An empty one matches everything.
pub(crate) struct Filter(Option<Expression>);

impl Filter {
    /// Parses `text`. The error describes the unknown selector or the unsupported syntax.
    pub(crate) fn parse(text: &str, selectors: Selectors) -> Result<Self, String> {
        if text.is_empty() { Ok(Self(None)) } else { Ok(Self(Some(parse::parse(text, selectors)?))) }
    }

    pub(crate) fn matches(&self, element: &impl Serialize) -> bool {
        self.0
            .as_ref()
            .is_none_or(|filter| serde_json::to_value(element).is_ok_and(|value| filter.holds(&value)))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_none()
    }
}

impl Expression {
    fn holds(&self, value: &Value) -> bool {
        match self {
            Self::Any(parts) => parts.iter().any(|part| part.holds(value)),
            Self::All(parts) => parts.iter().all(|part| part.holds(value)),
            Self::Not(inner) => !inner.holds(value),
            Self::Match { path, test, is_negated } => {
                any_at(value, path, &|value| test.holds(value) != *is_negated)
            }
        }
    }
}

/// Returns whether any value at `path` satisfies `test`. A path through a list, such as
/// `Checks.Status`, has a value for each element.
fn any_at(value: &Value, path: &[String], test: &dyn Fn(&Value) -> bool) -> bool {
    match (value, path) {
        (_, []) => test(value),
        (Value::Array(items), _) => items.iter().any(|item| any_at(item, path, test)),
        // Responses omit `Kind` if it is empty.
        (_, [key]) if key == "Kind" && value.get("Weights").is_some_and(Value::is_object) => {
            test(&Value::from(""))
        }
        (_, [key, rest @ ..]) => any_at(&value[key], rest, test),
    }
}

impl Test {
    fn holds(&self, value: &Value) -> bool {
        match (self, value) {
            (Self::Equals(expected), Value::String(text)) => text == expected,
            (Self::Equals(expected), Value::Number(number)) => expected.parse().ok() == number.as_u64(),
            (Self::Equals(expected), Value::Bool(flag)) => crate::params::parse_bool(expected) == Some(*flag),
            (Self::Contains(part), Value::String(text)) => text.contains(part.as_str()),
            (Self::Contains(item), Value::Array(items)) => items.iter().any(|other| other == item),
            (Self::Contains(key), Value::Object(fields)) => fields.contains_key(key),
            (Self::IsEmpty, Value::Null) => true,
            (Self::IsEmpty, Value::String(text)) => text.is_empty(),
            (Self::IsEmpty, Value::Array(items)) => items.is_empty(),
            (Self::IsEmpty, Value::Object(fields)) => fields.is_empty(),
            (Self::Matches(pattern), Value::String(text)) => pattern.is_match(text),
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;
    use crate::json::SERVICE_ENTRY;

    fn matches(text: &str) -> Result<bool, String> {
        let entry = json!({
            "Node": {"Node": "node-1", "Meta": null},
            "Service": {"Tags": ["a", "b=c d"], "Meta": {"env": "prod", "a.b": "x"}, "Port": 80, "Weights": {}},
            "Checks": [{"Status": "passing"}, {"Status": "critical"}],
        });
        Ok(Filter::parse(text, SERVICE_ENTRY)?.matches(&entry))
    }

    #[test]
    fn operators_select_like_consul() {
        for (text, expected) in [
            ("Service.Port == 80", true),
            ("Service.Port!=80", false),
            ("Service.Meta.env == prod and Node.Node == \"node-1\"", true),
            ("Service.Meta[\"a.b\"] == `x`", true),
            ("Service.Meta.missing == \"\"", false),
            ("Service.Meta.missing != x", true),
            ("\"b=c d\" in Service.Tags", true),
            ("b not in Service.Tags", true),
            ("env in Service.Meta", true),
            ("Service.Tags contains a", true),
            ("Service.Tags not contains a", false),
            ("Node.Node contains ode", true),
            ("Node.Meta is empty and Service.Tags is not empty", true),
            ("Node.Node matches `^node-\\d$`", true),
            ("Node.Node not matches node", false),
            ("Service.Kind == \"\"", true),
            ("Checks.Status != passing", true),
            ("not Checks.Status == passing", false),
            ("Service.Port == 80 or Service.Port == 1 and Service.Port == 2", true),
            ("(Service.Port == 80 or Service.Port == 1) and Service.Port == 2", false),
        ] {
            assert_eq!(matches(text), Ok(expected), "{text}");
        }
    }

    #[test]
    fn errors_name_the_selector_or_the_syntax() {
        for (text, expected) in [
            ("Service.Colour == red", "Service.Colour"),
            ("Service.Port.x == 1", "Service.Port.x"),
            ("Service.Port > 1", ">"),
            ("any Service.Tags as tag { tag == a }", "Service.Tags as tag"),
            ("Service.Port == 1 )", ")"),
            ("Node.Node == \"open", "open"),
            ("Node.Node matches `(`", "regular expression"),
            (&"(".repeat(100), "nested"),
            (&"not ".repeat(100), "nested"),
            (&" ".repeat(5000), "longer"),
        ] {
            let error = matches(text).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_filters_never_panic(text in "(Service.Meta|not|in|==|[ ()\\[\\]\"`\\\\.aé]){0,20}") {
            let _ = matches(&text);
        }
    }
}
