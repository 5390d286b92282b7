//! A host name that a service publishes, and the host names and patterns of routes and
//! certificates.

use std::fmt;
use std::str::FromStr;

use super::{Quoted, is_host_name, normalize_path};

/// Maximum length of a path prefix, in bytes.
const PATH_BYTES_MAX: usize = 1_024;

/// A route in Shoal's notation: `HOST[/PATH]:PORT[/https|/http|/tls]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublishedHost {
    /// A lowercase name, which can start with `*.`, or [`Self::ANY_HOST`].
    pub host: String,
    /// A normalized prefix without a trailing slash. Empty for all paths.
    pub path: String,
    /// The port in the service's containers.
    pub port: u16,
    pub scheme: RouteScheme,
}

/// How the ingress serves a [`PublishedHost`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RouteScheme {
    Http,
    Https,
    /// Passes TLS connections to the tasks without decrypting them.
    Tls,
}

impl RouteScheme {
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Https => "https",
            Self::Tls => "tls",
        }
    }

    fn named(name: &str) -> Option<Self> {
        [Self::Http, Self::Https, Self::Tls].into_iter().find(|scheme| scheme.name() == name)
    }
}

/// A text that is neither a host name nor a wildcard.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid host name {}: expected one such as app.example.com or *.example.com, with \
     international names in Punycode",
    Quoted(.0)
)]
pub struct InvalidHost(String);

/// Why a text is not a [`PublishedHost`]. Each variant has the text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PublishedHostError {
    #[error(
        "invalid route {}: expected HOST[/PATH]:PORT[/https|/http|/tls], such as app.example.com:8000/https",
        Quoted(.0)
    )]
    Syntax(String),
    #[error("invalid route {}: expected a path prefix without a pattern, such as /api", Quoted(.0))]
    Path(String),
    #[error("invalid route {}: expected no path, because /tls does not decrypt requests", Quoted(.0))]
    EncryptedPath(String),
    #[error("invalid route {}: expected a port from 1 to 65535", Quoted(.0))]
    Port(String),
    #[error(transparent)]
    Host(#[from] InvalidHost),
}

/// Returns the lowercase form of a host name, which can start with `*.`.
///
/// # Errors
/// Fails if the text is neither a host name nor a wildcard.
pub fn parse_host(text: &str) -> Result<String, InvalidHost> {
    let host = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
    if !is_host_name(host.strip_prefix("*.").unwrap_or(&host)) {
        return Err(InvalidHost(text.to_owned()));
    }
    Ok(host)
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
    /// The host of a catch-all route.
    pub const ANY_HOST: &str = "*";

    /// Returns the host and the path, which identify the route within its scheme.
    #[must_use]
    pub fn address(&self) -> String {
        format!("{}{}", self.host, self.path)
    }
}

impl FromStr for PublishedHost {
    type Err = PublishedHostError;

    fn from_str(text: &str) -> Result<Self, PublishedHostError> {
        let syntax_error = || PublishedHostError::Syntax(text.to_owned());
        if text.contains("://") {
            return Err(syntax_error());
        }

        let (address, target) = text.rsplit_once(':').ok_or_else(syntax_error)?;
        let (port, scheme) = target.split_once('/').unwrap_or((target, "https"));
        let (host, path) = address.split_at(address.find('/').unwrap_or(address.len()));
        // `80.` is refused like `80`, because a host is stored without its final dot.
        let is_number = host.strip_suffix('.').unwrap_or(host).bytes().all(|byte| byte.is_ascii_digit());
        let is_port_mapping = host.contains(':') || is_number;
        let scheme = RouteScheme::named(scheme).filter(|_| !is_port_mapping).ok_or_else(syntax_error)?;

        let path = parse_prefix(path).ok_or_else(|| PublishedHostError::Path(text.to_owned()))?;
        if scheme == RouteScheme::Tls && !path.is_empty() {
            return Err(PublishedHostError::EncryptedPath(text.to_owned()));
        }

        let host = if host == Self::ANY_HOST { host.to_owned() } else { parse_host(host)? };
        let Ok(port @ 1..) = port.parse::<u16>() else {
            return Err(PublishedHostError::Port(text.to_owned()));
        };

        Ok(Self { host, path, port, scheme })
    }
}

/// Returns the normal form of a path prefix, without a trailing slash.
fn parse_prefix(path: &str) -> Option<String> {
    if path.len() > PATH_BYTES_MAX || path.contains(['?', '#', '*', ',', '`']) {
        return None;
    }

    let normal = normalize_path(if path.is_empty() { "/" } else { path })?;
    Some(normal.trim_end_matches('/').to_owned())
}

impl fmt::Display for PublishedHost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}/{}", self.address(), self.port, self.scheme.name())
    }
}
