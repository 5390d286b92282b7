//! A summary of recent responses, whose size does not depend on the number of clients.

use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_model::fields::InfoSince;

pub(super) const GROUPS: usize = 16;
/// Maximum number of failures whose times a node reports.
pub(super) const FAILURES_MAX: usize = 20;

/// One of a few groups into which the clients are divided. All requests of a client are in one
/// group, so errors in two groups come from at least two clients. No address leaves the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientGroup(pub(super) usize);

impl ClientGroup {
    /// Returns the group of an address. An IPv6 client is a whole /64.
    #[must_use]
    pub fn of(client: IpAddr) -> Self {
        let sum = |bytes: &[u8]| bytes.iter().copied().map(usize::from).sum::<usize>();
        match client.to_canonical() {
            IpAddr::V4(ip) => Self(sum(&ip.octets()) % GROUPS),
            IpAddr::V6(ip) => Self(sum(&ip.octets()[..8]) % GROUPS),
        }
    }
}

/// Numbers of responses. An error has a status of 500 or above.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    pub successes: u32,
    pub errors: u32,
}

impl Counts {
    #[must_use]
    pub fn responses(self) -> u64 {
        u64::from(self.successes) + u64::from(self.errors)
    }

    pub(super) const fn plus(self, other: Self) -> Self {
        Self {
            successes: self.successes.saturating_add(other.successes),
            errors: self.errors.saturating_add(other.errors),
        }
    }
}

/// The recent responses of a route or a task. Times are ages, because the nodes' clocks differ.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Responses {
    /// The latest responses by [`ClientGroup`]. They cover 15 to 30 seconds, or a few minutes of
    /// light traffic.
    pub groups: [Counts; GROUPS],
    /// Time since the last success.
    pub success_age: Option<Duration>,
    /// Time since the last error.
    pub error_age: Option<Duration>,
    /// Time since each of the latest failures that no success has followed. A burst counts once.
    pub failure_ages: Vec<Duration>,
    /// Set only for a task.
    #[serde(with = "InfoSince::<5>")]
    pub repeats: Repeats,
}

/// How a task has answered requests that are identical to some that another task has accepted.
///
/// A client can make any request fail with 4xx. The same request can succeed before a release and fail after
/// it only if the release has removed its resource, or denies access.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repeats {
    /// Whether the task has answered any request with a status below 400. It then counts no others.
    pub has_accepted: bool,
    /// Number of such requests that have got a 4xx status.
    pub rejected: u32,
    /// The status of the last of those.
    pub status: u16,
    /// Time between the first and the last of them.
    pub span: Duration,
    /// Time since the last of them.
    pub rejection_age: Option<Duration>,
    /// Whether they have come from more than one group of clients.
    pub has_several_clients: bool,
}

impl Repeats {
    fn plus(self, other: Self) -> Self {
        Self {
            has_accepted: self.has_accepted || other.has_accepted,
            rejected: self.rejected.saturating_add(other.rejected),
            status: self.status.max(other.status),
            span: self.span.max(other.span),
            rejection_age: self.rejection_age.into_iter().chain(other.rejection_age).min(),
            has_several_clients: self.has_several_clients || other.has_several_clients,
        }
    }
}

impl Responses {
    /// Combines the responses of several nodes or tasks.
    pub fn merged<'a>(parts: impl IntoIterator<Item = &'a Self>) -> Self {
        let mut all = Self::default();
        for part in parts {
            all.groups = std::array::from_fn(|group| all.groups[group].plus(part.groups[group]));
            all.success_age = all.success_age.into_iter().chain(part.success_age).min();
            all.error_age = all.error_age.into_iter().chain(part.error_age).min();
            all.failure_ages.extend(&part.failure_ages);
            all.repeats = all.repeats.plus(part.repeats);
        }

        all.failure_ages.retain(|age| all.success_age.is_none_or(|success| *age < success));
        all
    }

    #[must_use]
    pub fn total(&self) -> Counts {
        self.groups.into_iter().fold(Counts::default(), Counts::plus)
    }

    /// Returns the counts without the group that has the most errors.
    #[must_use]
    pub fn without_worst_client(&self) -> Counts {
        let mut groups = self.groups;
        groups.sort_by_key(|counts| counts.errors);
        groups.into_iter().take(GROUPS - 1).fold(Counts::default(), Counts::plus)
    }

    /// Returns the time since the last failure, unless a success has followed it.
    #[must_use]
    pub fn last_failure_age(&self) -> Option<Duration> {
        self.failure_ages.iter().copied().min()
    }

    pub(super) fn bound(&mut self) {
        self.failure_ages.truncate(FAILURES_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_of_one_client_share_a_group() {
        let group = |ip: &str| ClientGroup::of(ip.parse().unwrap());

        assert_eq!(group("2001:db8::1"), group("2001:db8::7:2"));
        assert_eq!(group("192.0.2.1"), group("::ffff:192.0.2.1"));
        assert_ne!(group("192.0.2.1"), group("192.0.2.2"));
    }
}
