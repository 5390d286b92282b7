//! Addresses of the node APIs that the CLI connects to.

use std::fmt;
use std::net::Ipv6Addr;
use std::path::PathBuf;
use std::str::FromStr;

/// The default API socket of the daemon.
pub(crate) const SYSTEM_SOCKET: &str = "/run/shoal/shoal.sock";
/// Maximum number of hosts between which a command fails over.
pub(crate) const HOSTS_MAX: usize = 32;

/// Address of an HTTP API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Host {
    Unix(PathBuf),
    /// TCP with TLS, `host:port`.
    Tls(String),
    /// Plain TCP, `host:port`. Intended for tunnels that provide their own security.
    Plain(String),
    /// A Unix socket on another machine.
    Ssh(SshHost),
}

#[cfg(target_os = "linux")]
impl Host {
    /// Returns the engine's own socket if Shoal serves this one in its place.
    pub(crate) fn moved_engine(&self) -> Option<Self> {
        let Self::Unix(path) = self else { return None };
        let moved =
            path.canonicalize().ok()?.with_added_extension(shoal_model::labels::MOVED_ENGINE_EXTENSION);
        moved.exists().then_some(Self::Unix(moved))
    }
}

impl FromStr for Host {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.split_once("://") {
            Some(("unix", path)) if path.starts_with('/') => Ok(Self::Unix(PathBuf::from(path))),
            Some(("tcp" | "https", addr)) => authority(addr).map(Self::Tls),
            Some(("http", addr)) => authority(addr).map(Self::Plain),
            // The address is not repeated, because it may contain a password.
            Some(("ssh", addr)) => SshHost::parse(addr).map(Self::Ssh).ok_or_else(|| {
                "invalid SSH address: expected ssh://[USER@]HOST[:PORT][/SOCKET] without spaces, quotes \
                 or a password"
                    .to_owned()
            }),
            _ => Err(format!(
                "invalid host {text:?}: expected unix:///PATH, ssh://[USER@]HOST, tcp://HOST:PORT (TLS) or \
                 http://HOST:PORT (through a tunnel)"
            )),
        }
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unix(path) => write!(f, "unix://{}", path.display()),
            Self::Tls(addr) => write!(f, "tcp://{addr}"),
            Self::Plain(addr) => write!(f, "http://{addr}"),
            Self::Ssh(host) => write!(f, "ssh://{host}"),
        }
    }
}

/// One node, or several managers of a cluster in the order in which they are tried.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostList {
    pub(crate) first: Host,
    pub(crate) others: Vec<Host>,
}

impl HostList {
    pub(crate) fn collect(mut hosts: impl Iterator<Item = Result<Host, String>>) -> Result<Self, String> {
        let invalid = || format!("invalid list of hosts: expected 1 to {HOSTS_MAX} addresses");
        let first = hosts.next().ok_or_else(invalid)??;
        let others: Vec<Host> = hosts.take(HOSTS_MAX).collect::<Result<_, _>>()?;
        if others.len() < HOSTS_MAX { Ok(Self { first, others }) } else { Err(invalid()) }
    }

    pub(crate) fn has_tls(&self) -> bool {
        [&self.first].into_iter().chain(&self.others).any(|host| matches!(host, Host::Tls(_)))
    }
}

impl FromStr for HostList {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::collect(text.split(',').map(|host| host.trim().parse()))
    }
}

/// Splits `HOST[:PORT]`. An IPv6 address must be in brackets, which are removed.
pub(crate) fn split_port(text: &str) -> Option<(&str, Option<u16>)> {
    let (host, port) = match text.strip_prefix('[') {
        Some(rest) => rest.split_once(']').filter(|(host, _)| host.parse::<Ipv6Addr>().is_ok())?,
        None => text.split_at(text.find(':').unwrap_or(text.len())),
    };
    let port = match port {
        "" => None,
        port => Some(port.strip_prefix(':')?.parse().ok().filter(|port| *port != 0)?),
    };
    (!host.is_empty()).then_some((host, port))
}

/// Converts `HOST[:PORT]` to `HOST:PORT`.
pub(crate) fn with_default_port(text: &str, port: u16) -> Result<String, String> {
    match split_port(text) {
        Some((_, None)) => Ok(format!("{text}:{port}")),
        _ => authority(text),
    }
}

fn authority(text: &str) -> Result<String, String> {
    let text = text.trim_end_matches('/');
    match split_port(text) {
        Some((_, Some(_))) => Ok(text.to_owned()),
        _ => Err(format!("invalid address {text:?}: expected HOST:PORT")),
    }
}

/// An address of the form `[USER@]HOST[:PORT][/SOCKET]`.
///
/// No part can contain a character that is special to a shell, or start with a dash. This also
/// protects a `ProxyCommand`, into which ssh inserts the user and the host without quoting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SshHost {
    pub(crate) user: Option<String>,
    pub(crate) host: String,
    pub(crate) port: Option<u16>,
    pub(crate) socket: Option<String>,
    /// Whether a user other than root connects to the socket with sudo. No address sets it.
    pub(crate) as_root: bool,
}

impl SshHost {
    /// Parses the part of a URL that follows `ssh://`.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (authority, path) = text.split_at(text.find('/').unwrap_or(text.len()));
        let (user, address) = authority.rsplit_once('@').map_or((None, authority), |(a, b)| (Some(a), b));
        let (host, port) = split_port(address)?;
        let socket = Some(path).filter(|path| path.len() > 1);
        let is_plain = |part: &str, extra: &str| {
            let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c) || extra.contains(c);
            !part.is_empty() && !part.starts_with('-') && part.chars().all(is_allowed)
        };
        let is_valid = is_plain(host, ":")
            && user.is_none_or(|user| is_plain(user, "@+"))
            && socket.is_none_or(|socket| is_plain(socket, "/@+:="));
        is_valid.then(|| Self {
            user: user.map(str::to_owned),
            host: host.to_owned(),
            port,
            socket: socket.map(str::to_owned),
            as_root: false,
        })
    }
}

impl fmt::Display for SshHost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(user) = &self.user {
            write!(f, "{user}@")?;
        }
        if self.host.contains(':') {
            write!(f, "[{}]", self.host)?
        } else {
            f.write_str(&self.host)?
        }
        if let Some(port) = self.port {
            write!(f, ":{port}")?;
        }
        f.write_str(self.socket.as_deref().unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_parse_and_display_round_trip() {
        let direct = ["unix:///run/shoal/shoal.sock", "tcp://10.0.0.1:2376", "http://[::1]:80"];
        for text in direct.into_iter().chain(["ssh://h1", "ssh://me@[::1]:22/run/a.sock"]) {
            assert_eq!(text.parse::<Host>().map(|h| h.to_string()).as_deref(), Ok(text));
        }
    }

    #[test]
    fn malformed_host_is_rejected_with_hint() {
        let too_many = vec!["ssh://h"; HOSTS_MAX + 1].join(",");
        for text in ["", "/x.sock", "unix://run/x", "tcp://10.0.0.1", "tcp://:1", "ssh://h,", &too_many] {
            let error = text.parse::<HostList>().expect_err(text);
            assert!(error.contains("expected"), "{error}");
        }
    }

    #[test]
    fn default_port_is_added_only_if_there_is_none() {
        for (text, expected) in [("a", "a:7"), ("a:1", "a:1"), ("[::1]", "[::1]:7"), ("[::1]:1", "[::1]:1")] {
            assert_eq!(with_default_port(text, 7).as_deref(), Ok(expected));
        }
        assert!(with_default_port("::1", 7).is_err());
    }
}
