//! Checks that a node's tasks listen on the ports to which routes send requests.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_model::TaskId;

/// Maximum number of listeners that are reported for a task.
const LISTENERS_MAX: usize = 6;
/// The DNS servers of the engine and of Shoal listen here in each container.
const RESOLVERS: [Ipv4Addr; 2] = [Ipv4Addr::new(127, 0, 0, 11), Ipv4Addr::new(127, 0, 0, 12)];

/// Whether a task listens on the port of a route.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortCheck {
    pub task: TaskId,
    pub port: u16,
    /// `None` if the task listens there, or if the node cannot tell.
    pub closed: Option<ClosedPort>,
}

/// A port on which a task accepts no connections from outside its container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClosedPort {
    /// Time since the first check that found it closed.
    pub duration: Duration,
    /// Where the task does listen.
    pub listeners: Vec<SocketAddr>,
}

impl ClosedPort {
    fn find(port: u16, mut listeners: Vec<SocketAddr>, duration: Duration) -> Option<Self> {
        if listeners.iter().any(|addr| addr.port() == port && !is_loopback(addr)) {
            return None;
        }

        listeners.retain(|addr| !is_resolver(addr));
        listeners.sort_by_key(|addr| (addr.port() != port, is_loopback(addr), addr.port(), addr.ip()));
        listeners.dedup();
        Some(Self { duration, listeners })
    }

    /// Returns whether the task accepts connections from outside on any other port.
    #[must_use]
    pub fn serves_other_port(&self) -> bool {
        !self.listeners.iter().all(is_loopback)
    }

    pub(super) fn bound(&mut self) {
        self.listeners.truncate(LISTENERS_MAX);
    }
}

pub(crate) fn is_resolver(addr: &SocketAddr) -> bool {
    RESOLVERS.iter().any(|resolver| addr.ip() == *resolver)
}

pub(crate) fn is_loopback(addr: &SocketAddr) -> bool {
    addr.ip().to_canonical().is_loopback()
}

/// Remembers the results of port checks. Listing a task's sockets scans a table of the whole host,
/// so an open port is not checked again until the task refuses a connection.
#[derive(Debug, Default)]
pub struct PortWatch(BTreeMap<(TaskId, u16), Option<ClosedPort>>);

impl PortWatch {
    /// Checks `ports`, `elapsed` after the previous call. `listeners` returns a task's listening TCP
    /// sockets, or `None` if they are unknown.
    pub fn check(
        &mut self,
        ports: &[(TaskId, u16)],
        elapsed: Duration,
        has_refused: impl Fn(TaskId) -> bool,
        listeners: impl Fn(TaskId) -> Option<Vec<SocketAddr>>,
    ) -> Vec<PortCheck> {
        let known = std::mem::take(&mut self.0);

        let check = |&(task, port): &(TaskId, u16)| {
            let find = |duration| ClosedPort::find(port, listeners(task)?, duration);
            let closed = match known.get(&(task, port)) {
                Some(None) if !has_refused(task) => None,
                Some(Some(before)) => find(before.duration.saturating_add(elapsed)),
                _ => find(Duration::ZERO),
            };

            self.0.insert((task, port), closed.clone());
            PortCheck { task, port, closed }
        };
        ports.iter().map(check).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(3);

    fn check(watch: &mut PortWatch, has_refused: bool, listeners: &[&str]) -> Option<ClosedPort> {
        let listeners = |_| Some(listeners.iter().map(|addr| addr.parse().unwrap()).collect());
        watch.check(&[(TaskId::from_u128(1), 80)], INTERVAL, |_| has_refused, listeners).remove(0).closed
    }

    #[test]
    fn loopback_listener_leaves_the_port_closed() {
        let mut watch = PortWatch::default();
        check(&mut watch, false, &[]);

        let closed =
            check(&mut watch, false, &["127.0.0.11:4000", "127.0.0.12:4001", "[::ffff:127.0.0.1]:80"])
                .unwrap();

        assert_eq!((closed.duration, closed.listeners.len()), (INTERVAL, 1));
        assert!(!closed.serves_other_port());
    }

    #[test]
    fn open_port_is_checked_again_only_after_a_refusal() {
        let mut watch = PortWatch::default();

        assert_eq!(check(&mut watch, false, &["[::]:80"]), None);
        assert_eq!(check(&mut watch, false, &[]), None);
        assert!(check(&mut watch, true, &[]).is_some());
    }
}
