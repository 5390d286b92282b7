//! Where the host names of the routes lead, as one manager has found.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use shoal_model::Timestamp;

/// Maximum number of addresses that are remembered for each name.
const HISTORY_MAX: usize = 32;

/// The result of checking one name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NameCheck {
    pub addresses: BTreeMap<IpAddr, AddressCheck>,
    /// Why the name has no addresses.
    pub failure: Option<LookupFailure>,
    /// Whether the name is the entry name or an alias of it.
    pub is_delegated: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AddressCheck {
    /// The ingress of this cluster responds.
    Passed,
    /// Holds the cause.
    Failed(String),
    /// The manager cannot or may not connect to the address. Holds the reason.
    Skipped(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LookupFailure {
    pub cause: String,
    /// Whether no name server has responded, which says nothing about the name.
    pub is_temporary: bool,
}

/// The NS records of the entry name in its parent zone.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Delegation {
    pub name: String,
    /// The addresses of each name server.
    pub servers: BTreeMap<String, BTreeSet<IpAddr>>,
    /// Those of the addresses that have not responded to a query, or to a TCP connection.
    pub silent: BTreeSet<IpAddr>,
    /// Whether this host's resolver, which finds the parent zone, fails to look up the name itself.
    pub is_unresolved: bool,
}

#[derive(Debug, Clone, Default)]
pub struct WatchedName {
    pub last: NameCheck,
    pub checked_at: Timestamp,
    /// The addresses that have ever passed.
    pub proven: BTreeSet<IpAddr>,
}

#[derive(Debug, Clone, Default)]
pub struct PublicNames {
    pub names: BTreeMap<String, WatchedName>,
    /// `None` without an entry name, or until the parent zone has responded.
    pub delegation: Option<Delegation>,
}

impl PublicNames {
    pub fn record(&mut self, name: String, check: NameCheck, now: Timestamp) {
        let watched = self.names.entry(name).or_default();
        if watched.proven.len() >= HISTORY_MAX {
            watched.proven.clear();
        }

        let passed = check.addresses.iter().filter(|(_, result)| **result == AddressCheck::Passed);
        watched.proven.extend(passed.map(|(address, _)| *address));
        (watched.last, watched.checked_at) = (check, now);
    }

    /// Returns the names whose own records contain one of `addresses`.
    pub fn leading_to<'a>(&'a self, addresses: &'a [IpAddr]) -> impl Iterator<Item = &'a str> {
        let direct = self.names.iter().filter(|(_, watched)| !watched.last.is_delegated);
        let leading = direct.filter(|(_, it)| addresses.iter().any(|ip| it.last.addresses.contains_key(ip)));
        leading.map(|(name, _)| name.as_str())
    }
}
