//! Query parameters. Unlike in Docker's API, they can be repeated, and a flag is set by its
//! presence, regardless of its value.

use std::time::Duration;

use shoal_api::extension::unescape;
use shoal_model::units::parse_duration;
use shoal_state::discovery::{Blocking, Consistency};

use crate::error::Error;

const PARAMETERS_MAX: usize = 128;
const WAIT_DEFAULT: Duration = Duration::from_secs(300);
const WAIT_MAX: Duration = Duration::from_secs(600);

/// Parameters that select an unsupported feature, unless they are empty or `default`.
const UNSUPPORTED: [(&str, &str); 5] = [
    ("ns", "namespaces are not supported"),
    ("partition", "admin partitions are not supported"),
    ("segment", "network segments are not supported"),
    ("peer", "use \"dc\" to query a peer"),
    ("sameness-group", "sameness groups are not supported"),
];

/// Does not implement `Debug`, because it can contain a token.
pub(crate) struct Params(Vec<(String, String)>);

impl Params {
    pub(crate) fn parse(text: &str) -> Result<Self, Error> {
        let mut pairs = Vec::new();
        for pair in text.split('&').filter(|pair| !pair.is_empty()) {
            if pairs.len() == PARAMETERS_MAX {
                return Err(Error::invalid(format!("too many query parameters (maximum {PARAMETERS_MAX})")));
            }
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            pairs.push((unescape(name, true)?, unescape(value, true)?));
        }
        let params = Self(pairs);
        for (name, problem) in UNSUPPORTED {
            if params.all(name).any(|value| !matches!(value, "" | "default" | "_all")) {
                return Err(Error::invalid(format!("Invalid query parameter {name:?}: {problem}")));
            }
        }
        Ok(params)
    }

    pub(crate) fn all(&self, name: &'static str) -> impl Iterator<Item = &str> {
        self.0.iter().filter(move |(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    /// Returns the first value, which may be empty.
    pub(crate) fn first(&self, name: &'static str) -> Option<&str> {
        self.all(name).next()
    }

    /// Returns the first value, unless it is empty.
    pub(crate) fn text(&self, name: &'static str) -> Option<&str> {
        self.first(name).filter(|value| !value.is_empty())
    }

    pub(crate) fn has(&self, name: &'static str) -> bool {
        self.first(name).is_some()
    }

    /// Parses a flag that can also have a value, as in `passing=false`.
    pub(crate) fn switch(&self, name: &'static str) -> Result<bool, Error> {
        let Some(text) = self.text(name) else { return Ok(self.has(name)) };
        parse_bool(text)
            .ok_or_else(|| Error::invalid(format!("Invalid value for ?{name}: expected true or false")))
    }

    pub(crate) fn number(&self, name: &'static str) -> Result<Option<u64>, Error> {
        let invalid = |text| Error::failed(format!("invalid {name} {text:?}: expected an unsigned integer"));
        self.first(name).map(|text| text.parse().map_err(|_| invalid(text))).transpose()
    }

    /// Fails if more than one of `names` is present.
    pub(crate) fn check_exclusive(&self, names: &[&'static str]) -> Result<(), Error> {
        let mut present = names.iter().filter(|name| self.has(name));
        match (present.next(), present.next()) {
            (Some(first), Some(second)) => {
                Err(Error::invalid(format!("Conflicting flags: {first} and {second}")))
            }
            _ => Ok(()),
        }
    }

    /// Returns the pairs of `node-meta=KEY:VALUE`.
    pub(crate) fn node_meta(&self) -> Vec<(String, String)> {
        let pairs = self.all("node-meta").map(|pair| pair.split_once(':').unwrap_or((pair, "")));
        pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
    }

    pub(crate) fn wait(&self) -> Result<Duration, Error> {
        let wait = self.text("wait").map_or(Some(Duration::ZERO), parse_duration);
        let wait = wait.ok_or_else(|| Error::invalid("Invalid wait time"))?;
        Ok(if wait.is_zero() { WAIT_DEFAULT } else { wait.min(WAIT_MAX) })
    }

    pub(crate) fn blocking(&self) -> Result<Option<Blocking>, Error> {
        let wait = self.wait()?;
        let index =
            self.text("index").map_or(Ok(0), str::parse).map_err(|_| Error::invalid("Invalid index"))?;
        Ok((index > 0).then_some(Blocking { index, wait }))
    }

    /// Returns the maximum age of a stale result.
    pub(crate) fn max_stale(&self) -> Result<Option<Duration>, Error> {
        let invalid = |text| Error::invalid(format!("Invalid max_stale value {text:?}"));
        let age = self.text("max_stale").map(|text| parse_duration(text).ok_or_else(|| invalid(text)));
        Ok(age.transpose()?.filter(|age| !age.is_zero()))
    }

    pub(crate) fn consistency(&self) -> Result<Consistency, Error> {
        let is_stale = self.has("stale") || self.max_stale()?.is_some();
        if self.has("consistent") && (is_stale || self.has("cached")) {
            let flag = if is_stale { "stale" } else { "cached" };
            return Err(Error::invalid(format!(
                "Cannot specify ?{flag} with ?consistent, conflicting semantics."
            )));
        }
        Ok(if is_stale { Consistency::Stale } else { Consistency::Linearizable })
    }

    /// Returns a text that identifies `path` and the parameters that can affect how a result is
    /// encoded.
    pub(crate) fn view(&self, path: &str) -> String {
        let pairs = self.0.iter().filter(|(name, _)| !matches!(name.as_str(), "index" | "wait" | "token"));
        format!("{path:?}{:?}", pairs.collect::<Vec<_>>())
    }
}

/// Parses a boolean as Go does.
pub(crate) fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "True" | "TRUE" => Some(true),
        "0" | "f" | "F" | "false" | "False" | "FALSE" => Some(false),
        _ => None,
    }
}
