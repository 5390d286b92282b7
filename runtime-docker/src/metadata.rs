//! Measures the settings that the engine keeps in memory for each container.

use std::ops::Add;

use serde_json::Value;

/// The size of a JSON document.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Size {
    /// The number of entries in all of its arrays and objects.
    pub(crate) values: usize,
    /// The length of its keys and strings.
    pub(crate) bytes: usize,
}

impl Size {
    pub(crate) fn of(value: &Value) -> Self {
        let entry = |key: &str, value| Self { values: 1, bytes: key.len() } + Self::of(value);

        match value {
            Value::String(text) => Self { values: 0, bytes: text.len() },
            Value::Array(all) => all.iter().map(|it| entry("", it)).fold(Self::default(), Add::add),
            Value::Object(all) => all.iter().map(|(key, it)| entry(key, it)).fold(Self::default(), Add::add),
            Value::Null | Value::Bool(_) | Value::Number(_) => Self::default(),
        }
    }
}

impl Add for Size {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { values: self.values + other.values, bytes: self.bytes + other.bytes }
    }
}
