//! Decides when a task of a Compose project is ready for traffic.
//!
//! The engine runs the first health check only after a whole interval, and before version 25 has no
//! setting for that. The node therefore runs the same command itself, as *early checks*.
//!
//! A database initializes with a temporary server, which can pass the check. Under Compose, the
//! interval usually misses it, but frequent checks would always find it. Such a server accepts only
//! local clients, so the container's sockets decide whether an early check counts.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use crate::traffic::{is_loopback, is_resolver};

/// Minimum time between two looks at a task that is starting.
const POLL_DELAY_MIN: Duration = Duration::from_millis(100);
/// The time between two looks is this fraction of the time since the start.
const POLL_DELAY_DIVISOR: u32 = 30;
/// Time for which a task without a health check may wait for its port. It may never open it.
const LISTEN_TIME_MAX: Duration = Duration::from_secs(60);
/// The same if it serves another port. A program may open its port for metrics first.
const OTHER_PORT_TIME_MAX: Duration = Duration::from_secs(15);

/// The listening sockets of a container.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Listeners {
    pub tcp: Vec<SocketAddr>,
    pub has_unix_socket: bool,
}

/// Returns whether `addr` accepts connections from other containers.
fn is_public(addr: &SocketAddr) -> bool {
    !is_loopback(addr)
}

/// Returns the time until the next look at a task that has been starting for `elapsed`.
#[must_use]
pub fn poll_delay(elapsed: Duration) -> Duration {
    (elapsed / POLL_DELAY_DIVISOR).max(POLL_DELAY_MIN)
}

/// Returns whether an early check shows that a container is ready. Otherwise only the engine's checks
/// count. `may_initialize` is set if the container can write to data that no task has used before.
#[must_use]
pub fn trusts_early_check(listeners: &Listeners, may_initialize: bool) -> bool {
    if listeners.tcp.iter().any(is_public) {
        return true;
    }

    let has_local_server = listeners.has_unix_socket || !listeners.tcp.iter().all(is_resolver);
    !has_local_server && !may_initialize
}

/// Returns whether a task without a health check is still expected to open one of its `ports`. Any of
/// them is enough, because projects also publish those of debuggers and optional features.
#[must_use]
pub fn awaits_port(ports: &BTreeSet<u16>, listeners: &[SocketAddr], elapsed: Duration) -> bool {
    // Waiting does not help a server that is bound to the loopback interface.
    let is_open = listeners.iter().any(|addr| ports.contains(&addr.port()) && !is_resolver(addr));
    let limit = if listeners.iter().any(is_public) { OTHER_PORT_TIME_MAX } else { LISTEN_TIME_MAX };

    !ports.is_empty() && !is_open && elapsed < limit
}

#[cfg(test)]
mod tests {
    use super::*;

    const RESOLVER: &str = "127.0.0.11:4000";

    fn addresses(texts: &[&str]) -> Vec<SocketAddr> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    fn trusts(tcp: &[&str], has_unix_socket: bool) -> [bool; 2] {
        let listeners = Listeners { tcp: addresses(tcp), has_unix_socket };
        [true, false].map(|may_initialize| trusts_early_check(&listeners, may_initialize))
    }

    #[test]
    fn early_check_of_a_temporary_server_does_not_count() {
        assert_eq!(trusts(&[RESOLVER], true), [false; 2]);
        assert_eq!(trusts(&[RESOLVER, "127.0.0.1:27017"], false), [false; 2]);
        assert_eq!(trusts(&[RESOLVER, "[::]:5432"], true), [true; 2]);
    }

    #[test]
    fn early_check_without_a_server_counts_unless_the_data_is_new() {
        assert_eq!(trusts(&[RESOLVER], false), [false, true]);
    }

    #[test]
    fn any_declared_port_ends_the_wait() {
        let awaits = |tcp: &[&str]| awaits_port(&[80, 9229].into(), &addresses(tcp), Duration::ZERO);

        assert!(awaits(&[RESOLVER]) && awaits(&["0.0.0.0:9090"]));
        assert!(!awaits(&["0.0.0.0:80"]) && !awaits(&["127.0.0.1:80"]));
        assert!(!awaits_port(&BTreeSet::new(), &[], Duration::ZERO));
    }

    #[test]
    fn wait_for_a_port_is_bounded() {
        let awaits = |tcp: &[&str], elapsed| awaits_port(&[80].into(), &addresses(tcp), elapsed);

        assert!(awaits(&[RESOLVER], OTHER_PORT_TIME_MAX));
        assert!(!awaits(&[RESOLVER], LISTEN_TIME_MAX));
        assert!(!awaits(&["0.0.0.0:9090"], OTHER_PORT_TIME_MAX));
    }
}
