//! Quotas on stored data. They are checked in `apply`, so all managers must agree on them.

use std::ops::{Add, Sub};

use super::KvError;

/// The quota of the whole cluster.
pub(crate) const TOTAL_MAX: Usage = Usage { bytes: 64 << 20, keys: 1 << 18, sessions: 1 << 14 };

/// The quota of each principal other than the administrator.
pub(crate) const OWNER_MAX: Usage = Usage { bytes: 32 << 20, keys: 1 << 17, sessions: 1 << 12 };

/// An amount of stored data. A key in its lock delay counts once more.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// The size of keys, values and the settings of sessions.
    pub bytes: usize,
    pub keys: usize,
    pub sessions: usize,
}

impl Usage {
    pub(crate) fn at_most(self, limit: Self) -> Self {
        Self {
            bytes: self.bytes.min(limit.bytes),
            keys: self.keys.min(limit.keys),
            sessions: self.sessions.min(limit.sessions),
        }
    }

    /// Checks that replacing `removed` with `added` stays within `limit`. An amount that does not
    /// grow is always accepted.
    pub(crate) fn admit(self, removed: Self, added: Self, limit: Self, scope: &str) -> Result<(), KvError> {
        let after = self + added - removed;
        let amounts = [
            (self.bytes, after.bytes, limit.bytes, "bytes"),
            (self.keys, after.keys, limit.keys, "keys"),
            (self.sessions, after.sessions, limit.sessions, "sessions"),
        ];
        match amounts.into_iter().find(|(before, after, limit, _)| after > before && after > limit) {
            None => Ok(()),
            Some((_, _, limit, unit)) => Err(KvError::Quota(format!(
                "key-value store quota exceeded: {scope} can have at most {limit} {unit}; delete unused \
                 keys or sessions"
            ))),
        }
    }
}

impl Add for Usage {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            bytes: self.bytes + other.bytes,
            keys: self.keys + other.keys,
            sessions: self.sessions + other.sessions,
        }
    }
}

impl Sub for Usage {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self {
            bytes: self.bytes - other.bytes,
            keys: self.keys - other.keys,
            sessions: self.sessions - other.sessions,
        }
    }
}
