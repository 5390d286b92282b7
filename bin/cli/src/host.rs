//! Address of the node API that the CLI connects to.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

/// Address of an HTTP API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Host {
    Unix(PathBuf),
    /// TCP with mutual TLS, `host:port`.
    Tls(String),
    /// Plain TCP, `host:port`. Intended for tunnels that provide their own security.
    Plain(String),
}

impl FromStr for Host {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let remedy = "expected unix:///PATH, tcp://HOST:PORT (TLS) or http://HOST:PORT (through a tunnel)";
        let (scheme, rest) =
            text.split_once("://").ok_or_else(|| format!("invalid host {text:?}: {remedy}"))?;
        match scheme {
            "unix" if rest.starts_with('/') => Ok(Self::Unix(PathBuf::from(rest))),
            "tcp" | "https" => authority(rest).map(Self::Tls),
            "http" => authority(rest).map(Self::Plain),
            _ => Err(format!("invalid host {text:?}: {remedy}")),
        }
    }
}

fn authority(text: &str) -> Result<String, String> {
    let text = text.trim_end_matches('/');
    match text.rsplit_once(':') {
        Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok_and(|p| p != 0) => {
            Ok(text.to_owned())
        }
        _ => Err(format!("invalid address {text:?}: expected HOST:PORT")),
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unix(path) => write!(f, "unix://{}", path.display()),
            Self::Tls(addr) => write!(f, "tcp://{addr}"),
            Self::Plain(addr) => write!(f, "http://{addr}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_parse_and_display_round_trip() {
        for text in ["unix:///run/shoal/shoal.sock", "tcp://10.0.0.1:2376", "http://[::1]:80"] {
            assert_eq!(text.parse::<Host>().map(|h| h.to_string()).as_deref(), Ok(text));
        }
    }

    #[test]
    fn malformed_host_is_rejected_with_hint() {
        for text in ["", "/run/x.sock", "unix://run/x", "tcp://10.0.0.1", "tcp://:1", "ssh://host:22"] {
            let error = text.parse::<Host>().expect_err(text);
            assert!(error.contains("expected"), "{error}");
        }
    }
}
