//! The address of an HTTP server to which the ingress sends requests.

use std::fmt;
use std::net::Ipv6Addr;

use serde::{Deserialize, Serialize};

use super::is_host_name;

/// Maximum number of servers behind one route.
const SERVERS_MAX: usize = 32;

/// The scheme, host and port of a URL.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HttpServer {
    pub is_https: bool,
    /// A lowercase name, or an address without brackets.
    pub host: String,
    pub port: u16,
}

const fn default_port(is_https: bool) -> u16 {
    if is_https { 443 } else { 80 }
}

impl HttpServer {
    /// Splits a URL into its server and the rest, which is its path and query.
    #[must_use]
    pub fn split_url(url: &str) -> Option<(Self, &str)> {
        let (scheme, rest) =
            url.split_once("://").filter(|(scheme, _)| matches!(*scheme, "http" | "https"))?;
        let is_https = scheme == "https";

        let (authority, target) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        let (host, port) = match authority.rsplit_once(':').filter(|_| !authority.ends_with(']')) {
            Some((host, port)) => (host, port.parse::<u16>().ok()?),
            None => (authority, default_port(is_https)),
        };
        let host = match host.strip_prefix('[') {
            Some(rest) => rest.strip_suffix(']')?.parse::<Ipv6Addr>().ok()?.to_string(),
            None => is_host_name(host).then(|| host.to_ascii_lowercase())?,
        };

        Some((Self { is_https, host, port }, target))
    }

    /// Parses a comma-separated list of URLs without paths.
    #[must_use]
    pub fn parse_list(text: &str) -> Option<Vec<Self>> {
        let parse = |url: &str| match Self::split_url(url.trim())? {
            (server, "" | "/") if server.port != 0 => Some(server),
            _ => None,
        };
        let servers: Vec<Self> = text.split(',').map(parse).collect::<Option<_>>()?;
        (servers.len() <= SERVERS_MAX).then_some(servers)
    }

    /// Returns the value of a `Host` header for this server.
    #[must_use]
    pub fn authority(&self) -> String {
        let host = if self.host.contains(':') { format!("[{}]", self.host) } else { self.host.clone() };
        if self.port == default_port(self.is_https) { host } else { format!("{host}:{}", self.port) }
    }
}

impl fmt::Display for HttpServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", if self.is_https { "https" } else { "http" }, self.authority())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_with_only_a_scheme_host_and_port_are_accepted() {
        for url in ["http://nas", "https://192.0.2.1:5001", "https://[fd00::1]", "http://[::1]:81"] {
            assert_eq!(HttpServer::parse_list(&format!("{url}/")).unwrap()[0].to_string(), url);
        }
        for url in
            ["", "nas:80", "ftp://nas", "http://a:b@nas", "http://nas/app", "http://::1", "http://nas:0"]
        {
            assert_eq!(HttpServer::parse_list(url), None, "{url}");
        }
    }
}
