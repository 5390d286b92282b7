//! A host name that a service publishes, and the host names and patterns of routes and
//! certificates.

use std::fmt;
use std::str::FromStr;

use super::{is_host_name, normalize_path};

/// Maximum length of a path prefix, in bytes.
const PATH_BYTES_MAX: usize = 1_024;

/// A route in Shoal's notation: `HOST[/PATH]:PORT[/https|/http]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublishedHost {
    /// A lowercase name, which can start with `*.`.
    pub host: String,
    /// A normalized prefix without a trailing slash. Empty for all paths.
    pub path: String,
    /// The port in the service's containers.
    pub port: u16,
    pub is_https: bool,
}

/// Returns the lowercase form of a host name, which can start with `*.`.
///
/// # Errors
/// Returns a message with the expected form.
pub fn parse_host(text: &str) -> Result<String, String> {
    let host = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
    if is_host_name(host.strip_prefix("*.").unwrap_or(&host)) {
        return Ok(host);
    }
    Err(format!(
        "invalid host name {text:.200?}: expected one such as app.example.com or *.example.com, with \
         international names in Punycode"
    ))
}

/// Returns whether `pattern` is `host`, or a wildcard for its first label.
#[must_use]
pub fn covers_host(pattern: &str, host: &str) -> bool {
    let parent = host.split_once('.').filter(|(first, _)| !first.is_empty()).map(|(_, parent)| parent);
    pattern == host || parent.is_some() && pattern.strip_prefix("*.") == parent
}

/// Returns the wildcard that covers `host`.
#[must_use]
pub fn wildcard_of(host: &str) -> Option<String> {
    host.split_once('.').map(|(_, parent)| format!("*.{parent}"))
}

/// Returns whether `host` is `zone` or one of its subdomains.
#[must_use]
pub fn is_in_zone(host: &str, zone: &str) -> bool {
    host.strip_suffix(zone).is_some_and(|start| start.is_empty() || start.ends_with('.'))
}

impl PublishedHost {
    /// Returns the host and the path, which identify the route within its scheme.
    #[must_use]
    pub fn address(&self) -> String {
        format!("{}{}", self.host, self.path)
    }
}

impl FromStr for PublishedHost {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = |expected: &str| format!("invalid route {text:.200?}: expected {expected}");
        let syntax = || invalid("HOST[/PATH]:PORT[/https|/http], such as app.example.com:8000/https");
        let (address, target) = text.rsplit_once(':').filter(|_| !text.contains("://")).ok_or_else(syntax)?;
        let (port, scheme) = target.split_once('/').unwrap_or((target, "https"));
        let (host, path) = address.split_at(address.find('/').unwrap_or(address.len()));
        if !matches!(scheme, "http" | "https")
            || host.contains(':')
            || host.bytes().all(|it| it.is_ascii_digit())
        {
            return Err(syntax());
        }
        let is_path = path.len() <= PATH_BYTES_MAX && !path.contains(['?', '#', '*', ',', '`']);
        let path = normalize_path(if path.is_empty() { "/" } else { path }).filter(|_| is_path);
        let path = path.ok_or_else(|| invalid("a path prefix without a pattern, such as /api"))?;
        Ok(Self {
            host: parse_host(host)?,
            path: path.trim_end_matches('/').to_owned(),
            port: port
                .parse()
                .ok()
                .filter(|port| *port != 0)
                .ok_or_else(|| invalid("a port from 1 to 65535"))?,
            is_https: scheme == "https",
        })
    }
}

impl fmt::Display for PublishedHost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}/{}", self.address(), self.port, if self.is_https { "https" } else { "http" })
    }
}
