//! The restrictions that nodes apply to the tasks of a tenant.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::time::Timestamp;

/// The prefixes of the labels on which Shoal, Docker and well-known tools with access to the Docker
/// API act.
const TOOL_LABELS: [&str; 16] = [
    "caddy",
    "com.centurylinklabs.",
    "com.df.",
    "com.docker.",
    "docker-volume-backup.",
    "easyhaproxy.",
    "gantry.",
    "homepage.",
    "io.portainer.",
    "kuma.",
    "ofelia.",
    "prometheus",
    "shepherd.",
    "shoal.",
    "swarm.",
    "traefik.",
];

/// Returns the prefix of `key` if a privileged tool acts on that label. Ignores case.
#[must_use]
pub fn tool_label_prefix(key: &str) -> Option<&'static str> {
    let has_prefix =
        |prefix: &&str| key.get(..prefix.len()).is_some_and(|it| it.eq_ignore_ascii_case(prefix));
    TOOL_LABELS.into_iter().find(has_prefix)
}

/// What a node needs to know about the tenant that owns a task.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Confinement {
    pub tenant: String,
    /// Distinguishes the tenant from a removed one with the same name.
    pub tenant_created_at: Timestamp,
    /// The tenant's stacks. An existing volume must have the label of one, unless it is granted.
    pub stacks: BTreeSet<String>,
    /// The granted volumes. A name can contain the template for the task's slot.
    pub volumes: BTreeSet<String>,
    /// The memory limit of a task whose spec has none.
    pub memory_bytes: u64,
    /// The process limit of a task whose spec has none.
    pub pids: u64,
}

/// A destination that a tenant's tasks may reach. The text form is `ADDRESS[/LENGTH][@PORT]`, such
/// as `10.0.0.5@5432` or `169.254.0.0/16`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Outbound {
    pub range: IpNet,
    /// The TCP or UDP port, or `None` for all traffic.
    pub port: Option<u16>,
}

/// A text that is not an [`Outbound`] destination.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid destination {text:?}: expected ADDRESS[/LENGTH][@PORT]")]
pub struct ParseOutboundError {
    text: String,
}

impl fmt::Display for Outbound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.range.prefix_len() == self.range.max_prefix_len() {
            write!(f, "{}", self.range.addr())?;
        } else {
            write!(f, "{}", self.range)?;
        }

        if let Some(port) = self.port {
            write!(f, "@{port}")?;
        }
        Ok(())
    }
}

impl FromStr for Outbound {
    type Err = ParseOutboundError;

    fn from_str(text: &str) -> Result<Self, ParseOutboundError> {
        let invalid = || ParseOutboundError { text: text.to_owned() };
        let Some((range, port)) = text.split_once('@') else {
            return Ok(Self { range: parse_range(text).ok_or_else(invalid)?, port: None });
        };

        let range = parse_range(range).ok_or_else(invalid)?;
        let port = port.parse().ok().filter(|port| *port != 0).ok_or_else(invalid)?;
        Ok(Self { range, port: Some(port) })
    }
}

/// Parses a range such as `10.0.0.0/8`, or a single address. Clears the host bits of a range.
pub(crate) fn parse_range(text: &str) -> Option<IpNet> {
    let range = text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    range.ok().as_ref().map(IpNet::trunc)
}
