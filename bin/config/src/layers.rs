//! The unparsed values of a configuration source.

use std::collections::BTreeMap;

use super::error::Source;
use super::keys::Key;

/// An unparsed value and its source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) value: String,
    pub(super) source: Source,
}

/// The values of one source, or of several merged sources, by key.
#[derive(Debug, Default)]
pub(super) struct Layer(BTreeMap<&'static str, Vec<Entry>>);

impl Layer {
    /// Sets a key. An empty list also overrides the values of a lower layer.
    pub(super) fn insert(&mut self, key: Key, entries: Vec<Entry>) {
        self.0.insert(key.name, entries);
    }

    pub(super) fn list(&self, name: &'static str) -> &[Entry] {
        self.0.get(name).map_or(&[], Vec::as_slice)
    }

    /// Returns the value of a single-valued key.
    pub(super) fn one(&self, name: &'static str) -> Option<&Entry> {
        self.list(name).last()
    }

    /// Merges `upper` into this layer. Its keys replace existing ones.
    pub(super) fn override_with(&mut self, upper: Self) {
        self.0.extend(upper.0);
    }
}
