//! Typed access to a YAML tree. Keys that are never read are rejected as unknown, with their
//! location.

use super::error::{ComposeError, Location, Result};
use super::scalar;
use super::tree::{Data, Entry, MergeTag, Node};
use crate::parse;
use shoal_model::suggest::did_you_mean;

/// Maximum length of a key path. Longer ones are truncated, because every list item gets a copy.
const PATH_BYTES_MAX: usize = 256;

/// A YAML value with its key path, which is used in errors.
#[derive(Debug, Clone)]
pub(crate) struct At<'a> {
    pub(crate) path: String,
    pub(crate) node: &'a Node,
}

impl<'a> At<'a> {
    pub(crate) fn new(path: impl Into<String>, node: &'a Node) -> Self {
        let mut path = path.into();
        if let Some((end, _)) = path.char_indices().find(|(at, _)| *at >= PATH_BYTES_MAX) {
            path = path[..end].to_owned();
        }
        Self { path, node }
    }

    pub(crate) fn location(&self) -> Location {
        Location { location: self.node.location.clone(), path: self.path.clone() }
    }

    /// Returns the text if it was written without quotes or variables.
    pub(crate) fn plain(&self) -> Option<&'a str> {
        self.node.as_text().filter(|_| matches!(self.node.data, Data::Text { is_plain: true, .. }))
    }

    pub(crate) fn error(&self, problem: impl ToString) -> ComposeError {
        self.location().error(problem)
    }

    pub(crate) fn text(&self) -> Result<&'a str> {
        self.node.as_text().ok_or_else(|| self.error("expected a string"))
    }

    /// Returns the text, with an unquoted integer such as `0x50` in decimal notation.
    pub(crate) fn decimal_text(&self) -> Result<String> {
        let number = self.plain().and_then(scalar::integer);
        number.map_or_else(|| self.text().map(str::to_owned), |number| Ok(number.to_string()))
    }

    /// Returns whether the value is an empty string or map, which the Docker CLI treats as unset.
    pub(crate) fn is_empty(&self) -> bool {
        self.node.as_text() == Some("") || matches!(&self.node.data, Data::Map(entries) if entries.is_empty())
    }

    /// Parses the text with `read`, whose error should describe the expected format.
    pub(crate) fn read<T>(&self, read: impl FnOnce(&str) -> Result<T, String>) -> Result<T> {
        read(self.text()?).map_err(|problem| self.error(problem))
    }

    pub(crate) fn flag(&self) -> Result<bool> {
        self.read(|text| match text.to_ascii_lowercase().as_str() {
            "true" | "yes" | "on" | "y" | "1" => Ok(true),
            "false" | "no" | "off" | "n" | "0" => Ok(false),
            _ => Err(format!("invalid boolean {text:?}: expected true or false")),
        })
    }

    pub(crate) fn number(&self) -> Result<i64> {
        if let Some(number) = self.plain().and_then(scalar::whole_number) {
            return Ok(number);
        }
        self.read(|text| text.parse().map_err(|_| format!("invalid value {text:?}: expected an integer")))
    }

    pub(crate) fn decimal(&self) -> Result<f64> {
        let finite = |text: &str| text.parse().ok().filter(|number: &f64| number.is_finite());
        self.read(|text| finite(text).ok_or_else(|| format!("invalid value {text:?}: expected a number")))
    }

    /// Parses a duration into nanoseconds.
    pub(crate) fn duration(&self) -> Result<i64> {
        self.read(parse::duration)
    }

    pub(crate) fn bytes(&self) -> Result<i64> {
        let number = self.plain().and_then(scalar::whole_number).filter(|bytes| *bytes >= 0);
        number.map_or_else(|| self.read(parse::bytes), Ok)
    }

    /// Parses a file mode, which is octal with or without a leading 0.
    pub(crate) fn mode(&self) -> Result<u32> {
        self.read(|text| {
            let digits = text.strip_prefix("0o").unwrap_or(text);
            u32::from_str_radix(digits, 8)
                .map_err(|_| format!("invalid file mode {text:?}: expected an octal number such as 0440"))
        })
    }

    pub(crate) fn items(&self) -> Result<Vec<At<'a>>> {
        match &self.node.data {
            Data::List(items) => {
                let at = |(at, node)| At::new(format!("{}[{at}]", self.path), node);
                Ok(items
                    .iter()
                    .enumerate()
                    .filter(|(_, node)| node.mark != MergeTag::Reset)
                    .map(at)
                    .collect())
            }
            Data::Null => Ok(Vec::new()),
            _ => Err(self.error("expected a list")),
        }
    }

    /// Reads a list of strings. A single string is treated as a list of one.
    pub(crate) fn texts(&self) -> Result<Vec<String>> {
        if let Some(text) = self.node.as_text() {
            return Ok(vec![text.to_owned()]);
        }
        self.items()?.iter().map(|item| item.text().map(str::to_owned)).collect()
    }

    /// Reads a map with user-defined keys.
    pub(crate) fn entries(&self) -> Result<Vec<(&'a str, At<'a>)>> {
        match &self.node.data {
            Data::Map(entries) => {
                let at = |entry: &'a Entry| {
                    (entry.key.as_str(), At::new(format!("{}.{}", self.path, entry.key), &entry.value))
                };
                Ok(entries.iter().map(at).collect())
            }
            Data::Null => Ok(Vec::new()),
            _ => Err(self.error("expected a map")),
        }
    }

    /// Reads the value of a label, variable or option, converting it like the Docker CLI. Warns if
    /// an unquoted value changes, such as `1.10` to `1.1`.
    pub(crate) fn value(&self, warnings: &mut Vec<String>) -> Result<String> {
        let text = if self.node.data == Data::Null { "" } else { self.text()? };
        let value = self.plain().and_then(scalar::to_string).unwrap_or_else(|| text.to_owned());
        if !value.eq_ignore_ascii_case(text) {
            let problem = "YAML reads this as a number or date, which changes the value: quote it to keep it";
            warnings.push(self.error(problem).to_string());
        }
        Ok(value)
    }

    /// Reads a map of [values](Self::value).
    pub(crate) fn pairs(&self, warnings: &mut Vec<String>) -> Result<Vec<(String, String)>> {
        self.entries()?.into_iter().map(|(key, at)| Ok((key.to_owned(), at.value(warnings)?))).collect()
    }

    /// Reads a map with a fixed set of keys.
    pub(crate) fn fields(&self) -> Result<Fields<'a>> {
        match &self.node.data {
            Data::Map(entries) => {
                Ok(Fields { path: self.path.clone(), left: entries.iter().collect(), requested: Vec::new() })
            }
            Data::Null => Ok(Fields { path: self.path.clone(), left: Vec::new(), requested: Vec::new() }),
            _ => Err(self.error("expected a map")),
        }
    }
}

/// Reader for a map with a fixed set of keys. Tracks which keys have not been read yet.
#[derive(Debug)]
pub(crate) struct Fields<'a> {
    path: String,
    left: Vec<&'a Entry>,
    requested: Vec<&'static str>,
}

impl<'a> Fields<'a> {
    /// Takes the value of `key`. Returns `None` if it is missing or null.
    pub(crate) fn take(&mut self, key: &'static str) -> Option<At<'a>> {
        self.requested.push(key);
        let at = self.left.iter().position(|entry| entry.key == key)?;
        let entry = self.left.remove(at);
        let value = At::new(self.at(key), &entry.value);
        (entry.value.data != Data::Null).then_some(value)
    }

    /// Takes a string. An empty one counts as missing.
    pub(crate) fn text(&mut self, key: &'static str) -> Result<Option<String>> {
        self.take(key).filter(|at| !at.is_empty()).map(|at| at.text().map(str::to_owned)).transpose()
    }

    pub(crate) fn texts(&mut self, key: &'static str) -> Result<Vec<String>> {
        self.take(key).map_or_else(|| Ok(Vec::new()), |at| at.texts())
    }

    pub(crate) fn items(&mut self, key: &'static str) -> Result<Vec<At<'a>>> {
        self.take(key).map_or_else(|| Ok(Vec::new()), |at| at.items())
    }

    pub(crate) fn flag(&mut self, key: &'static str) -> Result<bool> {
        self.take(key).map_or(Ok(false), |at| at.flag())
    }

    fn at(&self, key: &str) -> String {
        if self.path.is_empty() { key.to_owned() } else { format!("{}.{key}", self.path) }
    }

    /// Rejects any key that was not read, except extension keys starting with `x-`.
    pub(crate) fn finish(self) -> Result<()> {
        self.unknown_keys().next().map_or(Ok(()), Err)
    }

    pub(crate) fn unknown_keys(&self) -> impl Iterator<Item = ComposeError> {
        self.left.iter().filter(|entry| !entry.key.starts_with("x-")).map(move |entry| {
            let did_you_mean = did_you_mean(self.requested.iter().copied(), &entry.key);
            let hint = did_you_mean.map_or_else(String::new, |known| format!("; did you mean {known}?"));
            ComposeError {
                location: entry.location.clone(),
                path: self.at(&entry.key),
                problem: format!("unknown key{hint}"),
            }
        })
    }
}
