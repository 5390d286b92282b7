//! Reads settings from the TOML file, recording the line of each entry.

use std::io::{ErrorKind, Read as _};
use std::path::Path;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::ConfigError;
use super::error::Source;
use super::keys::{KEYS, Key, Shape};
use super::layers::{Entry, Layer};

/// Maximum size of the configuration file.
const FILE_BYTES_MAX: u64 = 1 << 20;

pub(super) fn read(path: &Path) -> Result<Layer, ConfigError> {
    let unreadable =
        |reason, is_transient| ConfigError::Unreadable { path: path.to_owned(), reason, is_transient };
    let mut text = String::new();
    std::fs::File::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_string(&mut text))
        .map_err(|error| unreadable(error.to_string(), !is_permanent(error.kind())))?;
    if text.len() as u64 > FILE_BYTES_MAX {
        return Err(unreadable(format!("the file is larger than {FILE_BYTES_MAX} bytes"), false));
    }
    parse(path, &text)
}

/// Returns whether an I/O error needs action by the user, as opposed to being transient.
fn is_permanent(kind: ErrorKind) -> bool {
    matches!(
        kind,
        ErrorKind::NotFound
            | ErrorKind::PermissionDenied
            | ErrorKind::IsADirectory
            | ErrorKind::NotADirectory
            | ErrorKind::InvalidData
            | ErrorKind::InvalidFilename
    )
}

/// Parses the settings from a file's text.
pub(super) fn parse(path: &Path, text: &str) -> Result<Layer, ConfigError> {
    let file = File { path, text };
    let table = DeTable::parse(text).map_err(|error| ConfigError::Syntax {
        path: path.to_owned(),
        line: file.line(error.span().map_or(0, |span| span.start)),
        reason: error.message().to_owned(),
    })?;
    let mut layer = Layer::default();
    for (name, value) in table.get_ref() {
        let at = name.span().start;
        let name = name.get_ref().as_ref();
        let Some(key) = Key::by_name(name) else {
            let known = KEYS.iter().map(|key| key.name.to_owned());
            return Err(ConfigError::unknown(file.source(at, name).to_string(), name, known, str::to_owned));
        };
        layer.insert(key, file.entries(key, at, value)?);
    }
    Ok(layer)
}

struct File<'a> {
    path: &'a Path,
    text: &'a str,
}

impl File<'_> {
    fn line(&self, at: usize) -> usize {
        1 + self.text.bytes().take(at).filter(|byte| *byte == b'\n').count()
    }

    fn source(&self, at: usize, key: &str) -> Source {
        Source::File { path: self.path.to_owned(), line: self.line(at), key: key.to_owned() }
    }

    fn entry(&self, at: usize, key: Key, value: String) -> Entry {
        Entry { value, source: self.source(at, key.name) }
    }

    fn entries(&self, key: Key, at: usize, value: &Spanned<DeValue<'_>>) -> Result<Vec<Entry>, ConfigError> {
        let reject = |at: usize, found: &DeValue<'_>, wanted: &str| {
            let reason = format!("invalid type: {}", found.type_str());
            ConfigError::invalid(&self.source(at, key.name), reason, format!("expected {wanted}"))
        };
        match (key.shape, value.get_ref()) {
            (Shape::Switch, DeValue::Boolean(on)) => Ok(vec![self.entry(at, key, on.to_string())]),
            (Shape::Switch, other) => Err(reject(at, other, "true or false")),
            (Shape::Text | Shape::List, DeValue::String(text)) => {
                Ok(vec![self.entry(at, key, text.to_string())])
            }
            (Shape::Text, other) => Err(reject(at, other, "a string")),
            (Shape::List | Shape::Table, DeValue::Array(items)) => items
                .iter()
                .map(|item| match item.get_ref() {
                    DeValue::String(text) => Ok(self.entry(item.span().start, key, text.to_string())),
                    other => Err(reject(item.span().start, other, "an array of strings")),
                })
                .collect::<Result<_, _>>(),
            (Shape::Table, DeValue::Table(table)) => table
                .iter()
                .map(|(name, item)| match item.get_ref() {
                    DeValue::String(text) => {
                        Ok(self.entry(name.span().start, key, format!("{}={text}", name.get_ref())))
                    }
                    other => Err(reject(name.span().start, other, "strings as values")),
                })
                .collect::<Result<_, _>>(),
            (Shape::List, other) => Err(reject(at, other, "a string or an array of strings")),
            (Shape::Table, other) => Err(reject(at, other, "a table of strings or an array of K=V")),
        }
    }
}
