//! Admission control for connections that have not authenticated yet. A connection stops counting
//! against the limits once it has presented a valid certificate.

use std::collections::{BTreeSet, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::limits::RateLimiter;
use crate::limits::shares::{FairLimit, FairPermit};

/// Maximum number of remembered member hosts. The oldest are evicted first.
const MEMBERS_MAX: usize = 8_192;
const SECOND: Duration = Duration::from_secs(1);

/// Limits for one class of callers, each as (total, per host).
#[derive(Debug, Clone, Copy)]
struct Limits {
    /// Maximum number of concurrent unauthenticated connections.
    open: (usize, usize),
    /// Maximum number of new connections per second. Each TLS handshake takes about 1 ms of CPU
    /// time.
    started: (usize, usize),
}

const UNKNOWN_HOST_LIMITS: Limits = Limits { open: (256, 32), started: (200, 50) };
/// Limits for hosts of known members. They are high because all members reconnect at once when the
/// leader fails.
const MEMBER_LIMITS: Limits = Limits { open: (4_096, 512), started: (4_000, 1_000) };
/// Limits for hosts from which a user of an HTTP API has authenticated. They are lower than those
/// of members, because each connection can buffer large request headers.
const USER_LIMITS: Limits = Limits { open: (1_024, 256), ..MEMBER_LIMITS };
/// Numbers of open or recent connections at which new callers must validate their source address
/// before any state is kept: (from unknown hosts, from member hosts). Member hosts have a threshold
/// too, because their addresses can be spoofed.
const LOAD_THRESHOLD: (usize, usize) = (64, 256);

/// The unit for per-host limits: an IPv4 address or an IPv6 /64 prefix, since one host can use a
/// whole /64.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RemoteHost {
    V4(u32),
    V6(u64),
}

impl RemoteHost {
    #[must_use]
    pub fn of(ip: IpAddr) -> Self {
        match ip.to_canonical() {
            IpAddr::V4(ip) => Self::V4(ip.to_bits()),
            IpAddr::V6(ip) => Self::V6((ip.to_bits() >> 64) as u64),
        }
    }
}

/// The limiters for one class of callers.
#[derive(Debug)]
struct CallerLimiters {
    open: Arc<FairLimit<RemoteHost>>,
    started: Mutex<RateLimiter<RemoteHost>>,
}

impl CallerLimiters {
    fn new(bounds: Limits) -> Self {
        let started = Mutex::new(RateLimiter::new(SECOND, bounds.started));
        Self { open: Arc::new(FairLimit::new(bounds.open)), started }
    }

    fn enter(&self, host: RemoteHost) -> Option<AdmissionPermit> {
        if !self.started.lock().allows(host, Instant::now()) {
            return None;
        }
        self.open.take(host)
    }

    /// Returns the number of open or of recently started connections, whichever is greater.
    fn number(&self) -> usize {
        self.open.taken().max(self.started.lock().count(Instant::now()))
    }
}

/// The hosts of known cluster members.
#[derive(Debug, Default)]
struct Known {
    hosts: BTreeSet<RemoteHost>,
    /// The same hosts in insertion order, for eviction.
    order: VecDeque<RemoteHost>,
}

/// Limits the number and rate of unauthenticated connections.
#[derive(Debug)]
pub struct Admission {
    unknown_hosts: CallerLimiters,
    members: CallerLimiters,
    known: Mutex<Known>,
}

/// A permit for an unauthenticated connection. It is held until the caller authenticates or
/// disconnects, or is evicted in favor of a host with fewer connections.
pub type AdmissionPermit = FairPermit<RemoteHost>;

impl Default for Admission {
    fn default() -> Self {
        Self {
            unknown_hosts: CallerLimiters::new(UNKNOWN_HOST_LIMITS),
            members: CallerLimiters::new(MEMBER_LIMITS),
            known: Mutex::default(),
        }
    }
}

impl Admission {
    /// Creates the limits for a listener whose known hosts are those of users instead of nodes.
    #[must_use]
    pub fn for_users() -> Self {
        Self { members: CallerLimiters::new(USER_LIMITS), ..Self::default() }
    }

    /// Admits a connection from `from`. Returns `None` if a limit is reached.
    #[must_use]
    pub fn enter(&self, from: IpAddr) -> Option<AdmissionPermit> {
        let host = RemoteHost::of(from);
        let is_member = self.known.lock().hosts.contains(&host);
        if is_member { self.members.enter(host) } else { self.unknown_hosts.enter(host) }
    }

    /// Marks `from` as a member's host, which has higher limits. Called when a member authenticates
    /// from that address, or when the cluster state lists the address.
    pub fn expect(&self, from: IpAddr) {
        let (host, mut known) = (RemoteHost::of(from), self.known.lock());
        if known.hosts.insert(host) {
            known.order.push_back(host);
            if known.order.len() > MEMBERS_MAX
                && let Some(oldest) = known.order.pop_front()
            {
                known.hosts.remove(&oldest);
            }
        }
    }

    /// Returns whether new callers should validate their address first, at the cost of a round
    /// trip.
    pub(crate) fn is_under_load(&self) -> bool {
        self.unknown_hosts.number() >= LOAD_THRESHOLD.0 || self.members.number() >= LOAD_THRESHOLD.1
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    fn ip(number: u32) -> IpAddr {
        IpAddr::V4(number.into())
    }

    /// Tries to admit each address and returns the tickets, keeping all of them held.
    fn entered(admission: &Admission, from: impl IntoIterator<Item = IpAddr>) -> Vec<AdmissionPermit> {
        from.into_iter().filter_map(|ip| admission.enter(ip)).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn flooding_host_cannot_starve_other_hosts_or_members() {
        let admission = Admission::default();
        admission.expect(ip(7));
        let one = entered(&admission, [ip(1); 1_000]);
        assert_eq!(one.len(), UNKNOWN_HOST_LIMITS.open.1);
        let mut few: Vec<AdmissionPermit> = Vec::new();
        for host in 20..32 {
            few.extend(entered(&admission, [ip(host); 1_000]));
            tokio::time::advance(SECOND).await;
        }
        assert!(
            admission.is_under_load() && admission.unknown_hosts.open.taken() == UNKNOWN_HOST_LIMITS.open.0
        );
        let other = admission.enter(ip(100)).unwrap();
        assert!(
            other.evicted().now_or_never().is_none(),
            "only the source with the most connections should lose one"
        );
        few.extend(one);
        let evicted = few.iter().filter_map(|ticket| ticket.evicted().now_or_never()).count();
        assert_eq!(few.len() + 1 - evicted, UNKNOWN_HOST_LIMITS.open.0);
        assert_eq!(entered(&admission, [ip(7); 1_000]).len(), MEMBER_LIMITS.open.1);
        drop((few, other));
        tokio::time::advance(SECOND).await;
        assert!(admission.enter(ip(1)).is_some() && !admission.is_under_load());
    }

    #[tokio::test(start_paused = true)]
    async fn new_connections_are_rate_limited_per_second() {
        let admission = Admission::default();
        let admitted = || (0..1_000).filter(|_| admission.enter(ip(1)).is_some()).count();
        assert_eq!((admitted(), admitted()), (UNKNOWN_HOST_LIMITS.started.1, 0));
        tokio::time::advance(SECOND).await;
        assert_eq!(admitted(), UNKNOWN_HOST_LIMITS.started.1);
    }

    #[test]
    fn address_validation_starts_before_spoofed_connections_lock_out_a_member() {
        let admission = Admission::default();
        admission.expect(ip(7));
        let mut forged = Vec::new();
        while !admission.is_under_load() {
            forged.extend(admission.enter(ip(7)));
        }
        assert!(admission.enter(ip(7)).is_some());
    }

    #[test]
    fn mapped_ipv4_and_same_ipv6_prefix_count_as_one_host() {
        let host = |text: &str| RemoteHost::of(text.parse().unwrap());
        assert_eq!(host("::ffff:10.0.0.1"), host("10.0.0.1"));
        assert_eq!(host("2001:db8:1:2::1"), host("2001:db8:1:2:ffff::9"));
        assert_ne!(host("2001:db8:1:2::1"), host("2001:db8:1:3::1"));
        assert_ne!(host("10.0.0.1"), host("10.0.0.2"));
    }

    #[test]
    fn oldest_member_hosts_are_evicted() {
        let admission = Admission::default();
        (0..20_000).for_each(|number| admission.expect(ip(number)));
        let known = admission.known.lock();
        assert_eq!((known.hosts.len(), known.order.len()), (MEMBERS_MAX, MEMBERS_MAX));
        let is_known = |number| known.hosts.contains(&RemoteHost::V4(number));
        assert!(is_known(19_999) && !is_known(0));
    }
}
