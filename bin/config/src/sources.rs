//! Reads each configuration source into a layer, and merges the layers.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use clap::FromArgMatches as _;

use super::error::Source;
use super::flags::Flags;
use super::keys::{CONFIG_VARIABLE, KEYS};
use super::layers::{Entry, Layer};
use super::{ConfigError, env, file, flags};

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
