//! Registrator's `SERVICE_*` settings in the environment and the labels of a container.
//!
//! Applications use variables such as `SERVICE_NAME` for their own purposes, so an invalid value is
//! ignored instead of rejected.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use shoal_model::labels::{LabelError, Labels};
use shoal_model::units::parse_label_duration;

use super::validate::{META_MAX, TAG_BYTES_MAX, TAGS_MAX, is_meta_pair, is_name, limit_timing};
use super::{CheckKind, Health, HttpCheck};

const PREFIX: &str = "SERVICE_";
const INTERVAL_DEFAULT: Duration = Duration::from_secs(10);
/// Keys that contain one of these are not published as metadata, because they probably hold
/// credentials. Words are often joined, as in `SERVICE_APIKEY`, so any position counts.
const SECRET_WORDS: [&str; 6] = ["credential", "key", "pass", "pwd", "secret", "token"];

/// Splits a variable such as `SERVICE_80_NAME` into its port and its lowercase key.
fn split_key(variable: &str) -> Option<(Option<u16>, String)> {
    let rest = variable.strip_prefix(PREFIX)?;
    let with_port = rest.split_once('_').and_then(|(port, key)| Some((Some(port.parse().ok()?), key)));
    let (port, key) = with_port.unwrap_or((None, rest));
    Some((port, key.to_ascii_lowercase()))
}

fn pairs<'a>(env: &'a [String], labels: &[&'a Labels]) -> impl Iterator<Item = (&'a str, &'a str)> {
    let labels = labels.iter().flat_map(|labels| *labels).map(|(key, value)| (key.as_str(), value.as_str()));
    env.iter().filter_map(|entry| entry.split_once('=')).chain(labels)
}

fn is_secret(key: &str) -> bool {
    SECRET_WORDS.iter().any(|word| key.contains(word))
}

/// Returns the environment entries that the record of a cluster container keeps for the catalog.
#[must_use]
pub fn service_environment<'a>(env: impl IntoIterator<Item = &'a str>) -> Vec<String> {
    let is_setting = |entry: &&str| {
        entry.split_once('=').and_then(|(name, _)| split_key(name)).is_some_and(|(_, key)| !is_secret(&key))
    };
    env.into_iter().filter(is_setting).map(str::to_owned).collect()
}

/// Returns the catalog names that `SERVICE_NAME` and `SERVICE_<port>_NAME` ask for.
#[must_use]
pub fn configured_names<'a>(env: &'a [String], labels: &[&'a Labels]) -> Vec<&'a str> {
    let is_name_key = |key: &str| split_key(key).is_some_and(|(_, key)| key == "name");
    pairs(env, labels)
        .filter(|(key, value)| is_name_key(key) && is_name(value))
        .map(|(_, name)| name)
        .collect()
}

/// Rejects the settings that would run a script as a check.
///
/// # Errors
/// Returns an error that names the variable or label.
pub fn reject_script_checks(env: &[String], labels: &[&Labels]) -> Result<(), LabelError> {
    let is_script =
        |name: &str| split_key(name).is_some_and(|(_, key)| key == "check_script" || key == "check_cmd");
    match pairs(env, labels).find(|(name, value)| is_script(name) && !value.is_empty()) {
        Some((name, _)) => Err(LabelError::new(
            name,
            "script checks are not supported: use SERVICE_CHECK_HTTP, SERVICE_CHECK_TCP or the \
             container's health check",
        )),
        None => Ok(()),
    }
}

/// The values by container port and key. A value without a port applies to all ports.
pub(super) struct Settings<'a>(BTreeMap<(Option<u16>, String), &'a str>);

impl<'a> Settings<'a> {
    /// Labels take precedence over the environment, and later labels over earlier ones.
    pub(super) fn new(env: &'a [String], labels: &[&'a Labels]) -> Self {
        Self(pairs(env, labels).filter_map(|(name, value)| Some((split_key(name)?, value))).collect())
    }

    fn get(&self, port: u16, key: &str) -> Option<&'a str> {
        let value = [Some(port), None].into_iter().find_map(|port| self.0.get(&(port, key.to_owned())));
        value.copied().filter(|value| !value.is_empty())
    }

    /// Returns the name that is set for one port, or for all ports if `port` is `None`.
    pub(super) fn name(&self, port: Option<u16>) -> Option<&'a str> {
        self.0.get(&(port, "name".to_owned())).copied().filter(|name| is_name(name))
    }

    pub(super) fn is_ignored(&self, port: u16) -> bool {
        self.get(port, "ignore").is_some()
    }

    /// Returns the comma-separated tags. A backslash escapes a comma.
    pub(super) fn tags(&self, port: u16) -> Vec<String> {
        let text = self.get(port, "tags").unwrap_or_default().replace("\\,", "\0");
        let tags = text.split(',').filter(|tag| (1..=TAG_BYTES_MAX).contains(&tag.len()));
        tags.take(TAGS_MAX).map(|tag| tag.replace('\0', ",")).collect()
    }

    /// Returns the values of all keys that have no other meaning.
    pub(super) fn meta(&self, port: u16) -> BTreeMap<String, String> {
        let is_setting = |key: &str| matches!(key, "name" | "tags" | "ignore") || key.starts_with("check_");
        let values = self.0.iter().filter(|((own, key), value)| {
            own.is_none_or(|own| own == port)
                && !is_setting(key)
                && !is_secret(key)
                && is_meta_pair(key, value)
        });
        values.take(META_MAX).map(|((_, key), value)| (key.clone(), (*value).to_owned())).collect()
    }

    /// Returns the check of a port that is reached at `target`, with its initial status.
    pub(super) fn check(&self, port: u16, target: SocketAddr) -> Option<(CheckKind, Health)> {
        let duration = |key| self.get(port, key).and_then(parse_label_duration).filter(|it| !it.is_zero());
        let interval = duration("check_interval").unwrap_or(INTERVAL_DEFAULT);
        let timeout = duration("check_timeout").unwrap_or_default();
        let http = |scheme: &str| {
            let path = self.get(port, &format!("check_{scheme}"))?;
            let method = self.get(port, &format!("check_{scheme}_method")).unwrap_or_default().to_owned();
            // The slash keeps a path such as `@example.com` from changing the host.
            let url = format!("{scheme}://{target}/{}", path.trim_start_matches('/'));
            let request = Box::new(HttpCheck { url, method, ..HttpCheck::default() });
            Some(CheckKind::Http { request, interval, timeout })
        };
        let tcp = self.get(port, "check_tcp").filter(|value| *value != "false");
        let mut kind = (http("http").or_else(|| http("https")))
            .or_else(|| duration("check_ttl").map(CheckKind::Ttl))
            .or_else(|| tcp.map(|_| CheckKind::Tcp { address: target.to_string(), interval, timeout }))?;
        limit_timing(&mut kind);
        let health = match self.get(port, "check_initial_status") {
            Some("passing") => Health::Passing,
            Some("warning") => Health::Warning,
            _ => Health::Critical,
        };
        Some((kind, health))
    }
}
