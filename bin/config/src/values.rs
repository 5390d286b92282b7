//! Parsers for individual settings: addresses, engine, join target and labels.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

/// Default port for cluster traffic.
pub(super) const PORT_DEFAULT: u16 = 2377;
const JOIN_REMOTES_MAX: usize = 16;
const LABEL_BYTES_MAX: usize = 4096;

/// Why a value is invalid, and how to fix it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct InvalidValue {
    pub(super) reason: String,
    pub(super) remedy: &'static str,
}

pub(super) fn invalid<T>(reason: impl Into<String>, remedy: &'static str) -> Result<T, InvalidValue> {
    Err(InvalidValue { reason: reason.into(), remedy })
}

/// Listen address of the HTTP API.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum ApiListen {
    /// A Unix socket.
    Unix(PathBuf),
    /// A TCP address. Clients must present a certificate.
    Tcp(SocketAddr),
}

impl ApiListen {
    /// Returns the path of a Unix socket.
    #[must_use]
    pub fn path(&self) -> Option<&Path> {
        match self {
            Self::Unix(path) => Some(path),
            Self::Tcp(_) => None,
        }
    }
}

impl fmt::Display for ApiListen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unix(path) => write!(f, "unix://{}", path.display()),
            Self::Tcp(addr) => write!(f, "tcp://{addr}"),
        }
    }
}

/// The container runtime.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Engine {
    /// A Docker engine at this socket.
    Docker(PathBuf),
    /// Plain child processes of the daemon.
    Process,
}

impl fmt::Display for Engine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Docker(path) => write!(f, "unix://{}", path.display()),
            Self::Process => f.write_str("process"),
        }
    }
}

/// The managers and token for joining a cluster.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinTarget {
    /// The join token, which is secret.
    pub token: String,
    /// Manager addresses as `host:port`.
    pub remotes: Vec<String>,
}

impl fmt::Debug for JoinTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JoinTarget").field("token", &"…").field("remotes", &self.remotes).finish()
    }
}

const ADDR_REMEDY: &str = "expected an IP address and a port, such as 0.0.0.0:2377 or [::]:2377";

pub(super) fn addr(text: &str) -> Result<SocketAddr, InvalidValue> {
    match text.parse::<SocketAddr>() {
        Ok(addr) if addr.port() != 0 => Ok(addr),
        Ok(_) => invalid(format!("invalid port 0 in {text:?}"), "specify the port that others connect to"),
        Err(_) => invalid(format!("invalid address {text:?}"), ADDR_REMEDY),
    }
}

/// Parses `ADDR[:PORT]`. A missing port is taken from `listen`.
pub(super) fn advertise(text: &str, listen: SocketAddr) -> Result<SocketAddr, InvalidValue> {
    let bare = text.strip_prefix('[').and_then(|t| t.strip_suffix(']')).unwrap_or(text);
    let found = match (text.parse::<SocketAddr>(), bare.parse::<IpAddr>()) {
        (Ok(addr), _) => addr,
        (_, Ok(ip)) => SocketAddr::new(ip, listen.port()),
        _ => {
            return invalid(
                format!("invalid address {text:?}"),
                "expected an IP address with an optional port",
            );
        }
    };
    if found.ip().is_unspecified() || found.port() == 0 {
        return invalid(
            format!("{text:?} is not a reachable address"),
            "specify an address of this host that other nodes can reach",
        );
    }
    Ok(found)
}

/// Maximum length of a Unix socket path.
pub(super) const SOCKET_PATH_BYTES_MAX: usize = 107;

fn socket_path(path: &str) -> Result<PathBuf, InvalidValue> {
    if !path.starts_with('/') {
        return invalid(
            format!("{path:?} is not an absolute path"),
            "expected unix:///PATH with three slashes",
        );
    }
    if path.len() > SOCKET_PATH_BYTES_MAX {
        return invalid(
            format!("the socket path is too long ({} bytes)", path.len()),
            "the maximum is 107 bytes",
        );
    }
    Ok(PathBuf::from(path))
}

pub(super) fn api(text: &str) -> Result<ApiListen, InvalidValue> {
    if let Some(path) = text.strip_prefix("unix://") {
        return socket_path(path).map(ApiListen::Unix);
    }
    match text.strip_prefix("tcp://") {
        Some(rest) => addr(rest).map(ApiListen::Tcp),
        None => invalid(format!("invalid API address {text:?}"), "expected unix://PATH or tcp://ADDR:PORT"),
    }
}

pub(super) fn engine(text: &str) -> Result<Engine, InvalidValue> {
    match (text, text.strip_prefix("unix://")) {
        ("process", _) => Ok(Engine::Process),
        (_, Some(path)) => socket_path(path).map(Engine::Docker),
        _ => invalid(
            format!("invalid engine {text:?}"),
            "expected unix://PATH for a Docker engine, or process",
        ),
    }
}

const JOIN_REMEDY: &str =
    "expected TOKEN@ADDR:PORT[,ADDR:PORT…] with the token and address from `shoal cluster join-token`";

/// Parses `TOKEN@ADDR:PORT[,…]`. Errors may quote the addresses but never the token.
pub(super) fn join(text: &str) -> Result<JoinTarget, InvalidValue> {
    let Some((token, remotes)) = text.split_once('@') else {
        return invalid("missing @ between the token and the address", JOIN_REMEDY);
    };
    let parts: Vec<&str> = token.split('-').collect();
    let digits = |part: &str, most| {
        !part.is_empty()
            && part.len() <= most
            && part.bytes().all(|b| b.is_ascii_digit() || b.is_ascii_lowercase())
    };
    if !matches!(parts[..], ["SWMTKN", "1", digest, secret] if digits(digest, 50) && digits(secret, 25)) {
        return invalid("invalid join token before the @", JOIN_REMEDY);
    }
    let remotes: Vec<String> = remotes.split(',').map(|r| r.trim().to_owned()).collect();
    if remotes.len() > JOIN_REMOTES_MAX {
        return invalid(format!("too many manager addresses ({})", remotes.len()), "specify at most 16");
    }
    for remote in &remotes {
        host_port(remote)?;
    }
    Ok(JoinTarget { token: token.to_owned(), remotes })
}

fn host_port(text: &str) -> Result<(), InvalidValue> {
    let bad = || invalid(format!("invalid manager address {text:?}"), JOIN_REMEDY);
    if text.parse::<SocketAddr>().is_ok_and(|addr| addr.port() != 0) {
        return Ok(());
    }
    let Some((host, port)) = text.rsplit_once(':') else { return bad() };
    let name = !host.is_empty()
        && host.len() <= 253
        && host.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'-' | b'_'));
    if name && port.parse::<u16>().is_ok_and(|port| port != 0) { Ok(()) } else { bad() }
}

pub(super) fn label(text: &str) -> Result<(String, String), InvalidValue> {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    if key.is_empty() || key.contains(char::is_whitespace) {
        return invalid(format!("invalid label {text:?}"), "expected K=V with no spaces in the key");
    }
    if text.len() > LABEL_BYTES_MAX {
        return invalid(
            format!("label {key:?} is too long ({} bytes)", text.len()),
            "the maximum is 4096 bytes",
        );
    }
    Ok((key.to_owned(), value.to_owned()))
}

pub(super) fn name(text: &str) -> Result<String, InvalidValue> {
    let fits = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'-' | b'_');
    if text.is_empty() || text.len() > 63 || !text.bytes().all(fits) || text.starts_with('-') {
        return invalid(
            format!("invalid name {text:?}"),
            "expected 1 to 63 letters, digits, dots, dashes or underscores, not starting with a dash",
        );
    }
    Ok(text.to_owned())
}

pub(super) fn switch(text: &str) -> Result<bool, InvalidValue> {
    match text {
        "true" | "1" | "yes" | "on" => Ok(true),
        "false" | "0" | "no" | "off" => Ok(false),
        _ => invalid(format!("invalid boolean {text:?}"), "expected true or false"),
    }
}
