//! Reads each configuration source into a layer of strings and merges the layers.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use clap::FromArgMatches as _;

use super::error::Source;
use super::flags::Flags;
use super::keys::{CONFIG_VARIABLE, KEYS, Key};
use super::{ConfigError, env, file, flags};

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

/// Reads and merges the file, the environment and the flags, in increasing order of precedence.
pub(super) fn read(
    args: &[std::ffi::OsString],
    environment: &BTreeMap<String, String>,
) -> Result<Layer, ConfigError> {
    let flags = Flags::from_arg_matches(&flags::command().try_get_matches_from(args)?)?;
    let mut all = match config_file(&flags, environment) {
        Some(path) => file::read(&path)?,
        None => Layer::default(),
    };
    all.override_with(env::read(environment)?);
    let mut upper = Layer::default();
    for key in KEYS {
        let source = Source::Flag(key.name);
        let entries: Vec<Entry> =
            flags.values(key).into_iter().map(|value| Entry { value, source: source.clone() }).collect();
        if !entries.is_empty() {
            upper.insert(key, entries);
        }
    }
    all.override_with(upper);
    Ok(all)
}

fn config_file(flags: &Flags, environment: &BTreeMap<String, String>) -> Option<PathBuf> {
    let from_env = || environment.get(CONFIG_VARIABLE).filter(|path| !path.is_empty()).cloned();
    flags.config.clone().or_else(from_env).map(|path| Path::new(&path).to_owned())
}
