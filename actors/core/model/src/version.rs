//! Shoal's version, as nodes exchange it in the handshake and record it in their files.
//!
//! `docs/internals/formats.md` describes how versions guard the stored and sent records.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The remedy for data or a node from before [`ShoalVersion::EARLIEST`].
pub const UNSUPPORTED_REMEDY: &str = "there is no upgrade from these versions: create a new cluster with \
    the current version and an empty data directory on every node, then deploy the services again";

/// The file in a node's data directory that names the oldest version that can read the directory.
pub const DATA_VERSION_FILE: &str = "version";

/// A Shoal version as `major.minor`. Patch versions never change stored or wire formats.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ShoalVersion(u16);

impl ShoalVersion {
    /// The oldest version whose data and backups this binary reads.
    pub const EARLIEST: Self = Self::new(0, 3);
    /// The first release. Data for readers of unknown versions, such as handshakes, gossip and the
    /// messages between clusters, stays in its format.
    pub const BASE: Self = Self::new(0, 3);
    /// The version of this binary.
    pub const CURRENT: Self =
        Self::new(digits(env!("CARGO_PKG_VERSION_MAJOR")), digits(env!("CARGO_PKG_VERSION_MINOR")));
    /// The previous minor version, which is the oldest that runs in a cluster with this binary.
    pub const PREVIOUS: Self = Self::CURRENT.previous();
    /// The next minor version. No node runs it, so tests use it to play an upgraded one.
    pub const NEXT: Self = Self(Self::CURRENT.0 + 1);

    #[must_use]
    pub const fn new(major: u8, minor: u8) -> Self {
        Self(u16::from_be_bytes([major, minor]))
    }

    /// Returns the minor version from which a cluster is upgraded to this one.
    #[must_use]
    pub const fn previous(self) -> Self {
        Self(self.0.saturating_sub(1))
    }

    /// Checks that nodes of the two versions can be in one cluster.
    ///
    /// # Errors
    /// Returns the way to upgrade, unless the versions are equal or adjacent minor versions.
    pub fn check_runs_with(self, other: Self) -> Result<(), Incompatible> {
        let (older, newer) = (self.min(other), self.max(other));

        if older < Self::EARLIEST {
            Err(Incompatible::Unsupported)
        } else if older < newer.previous() {
            Err(Incompatible::NotAdjacent { older, next: Self(older.0 + 1), newer })
        } else {
            Ok(())
        }
    }

    /// Returns the version of the format in which this binary and one of this version communicate.
    #[must_use]
    pub fn negotiated(self) -> Self {
        self.min(Self::CURRENT)
    }

    /// Formats the version as it appears in labels, such as `0.5`.
    #[must_use]
    pub fn numbers(self) -> String {
        let [major, minor] = self.0.to_be_bytes();
        format!("{major}.{minor}")
    }

    /// Returns the encoding used in handshakes and file headers.
    #[must_use]
    pub const fn number(self) -> u16 {
        self.0
    }

    #[must_use]
    pub const fn from_number(number: u16) -> Self {
        Self(number)
    }
}

impl Default for ShoalVersion {
    fn default() -> Self {
        Self::EARLIEST
    }
}

impl FromStr for ShoalVersion {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parts =
            text.split_once('.').and_then(|(major, minor)| Some((major.parse().ok()?, minor.parse().ok()?)));
        parts
            .map(|(major, minor)| Self::new(major, minor))
            .ok_or_else(|| format!("invalid version {text:?}: expected a value such as 0.3"))
    }
}

impl fmt::Display for ShoalVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "version {}", self.numbers())
    }
}

const fn digits(text: &str) -> u8 {
    let (mut rest, mut number) = (text.as_bytes(), 0);
    while let [digit, tail @ ..] = rest {
        number = number * 10 + (*digit - b'0');
        rest = tail;
    }
    number
}

/// Reason why nodes of two versions cannot be in one cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Incompatible {
    #[error("Shoal 0.1 and 0.2 are not supported; {UNSUPPORTED_REMEDY}")]
    Unsupported,
    #[error(
        "{older} and {newer} do not run together: upgrade one minor version at a time, starting with \
         {next}, and give a new node the version of its cluster"
    )]
    NotAdjacent { older: ShoalVersion, next: ShoalVersion, newer: ShoalVersion },
}

/// Error returned when a node's version is too old for an operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{what} to run {needs} or later: node {node} runs {runs}, upgrade it first")]
pub struct TooOld {
    /// Start of the error message, such as "this cluster needs its nodes".
    pub what: String,
    pub needs: ShoalVersion,
    /// The node's name.
    pub node: String,
    pub runs: ShoalVersion,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_is_ordered_and_formatted_as_major_minor() {
        assert!(
            ShoalVersion::EARLIEST <= ShoalVersion::CURRENT
                && ShoalVersion::new(0, 10) < ShoalVersion::new(1, 0)
        );
        assert_eq!(ShoalVersion::from_number(ShoalVersion::new(1, 2).number()).to_string(), "version 1.2");
        assert_eq!(digits("254"), 254);
        let [major, minor] = ShoalVersion::CURRENT.number().to_be_bytes();
        assert!(env!("CARGO_PKG_VERSION").starts_with(&format!("{major}.{minor}.")));
        assert!("1".parse::<ShoalVersion>().is_err() && "1.x".parse::<ShoalVersion>().is_err());
    }

    #[test]
    fn only_adjacent_minor_versions_run_together() {
        let check = |a, b| ShoalVersion::new(0, a).check_runs_with(ShoalVersion::new(0, b));

        assert_eq!([3, 4, 5, 6, 7].map(|other| check(5, other).is_ok()), [false, true, true, true, false]);
        assert_eq!(check(3, 2), Err(Incompatible::Unsupported));
        assert_eq!(check(6, 3), check(3, 6));

        let error = check(6, 3).unwrap_err().to_string();
        assert!(error.contains("starting with version 0.4"), "{error}");
    }

    /// Version 1.0 cannot compute its predecessor, and the last version before it must accept it.
    #[test]
    fn previous_version_has_the_same_major_number() {
        let major = |version: ShoalVersion| version.number().to_be_bytes()[0];
        assert_eq!(major(ShoalVersion::PREVIOUS), major(ShoalVersion::CURRENT));
    }
}
