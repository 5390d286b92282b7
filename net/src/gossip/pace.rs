//! Limits the exchanges that a node starts, so that its cost does not depend on the cluster's size.
//!
//! Chitchat picks up to five peers per round, including former neighbors. Most of them would need a
//! TLS handshake, which costs as much as dozens of exchanges.

use std::net::SocketAddr;
use std::time::Duration;

use shoal_faults::{Bug, is_injected};
use shoal_model::Role;
use tokio::time::Instant;

use super::Member;

/// Size of the view up to which all exchanges are allowed.
const UNPACED_MEMBERS: usize = 6;
/// Number of rounds between two new connections, once a node has [`LINKS_MIN`].
const ROUNDS_PER_DIAL: u32 = 10;
/// Number of open connections below which a node dials in every round.
const LINKS_MIN: usize = 3;

/// The state of a node's gossip connections, as it concerns one peer.
#[derive(Debug, Clone, Copy)]
pub(super) struct Links {
    /// Number of connections on which the node has recently received gossip.
    pub(super) working: usize,
    pub(super) is_connected: bool,
}

/// Allows one exchange per round on an open connection, and occasionally one on a new connection.
#[derive(Debug)]
pub(super) struct Pace {
    round: Duration,
    exchanged_at: Option<Instant>,
    dialed_at: Option<Instant>,
}

impl Pace {
    pub(super) const fn new(round: Duration) -> Self {
        Self { round, exchanged_at: None, dialed_at: None }
    }

    /// Returns whether a node with `role` may start an exchange with `to`, and if so, counts it.
    pub(super) fn allows(
        &mut self,
        role: Role,
        view: &[Member],
        to: SocketAddr,
        links: Links,
        now: Instant,
    ) -> bool {
        if view.len() <= UNPACED_MEMBERS || is_injected(Bug::OverloadIgnored) {
            return true;
        }
        let is_sparse = links.working < LINKS_MIN;
        // Every worker tracks the managers, so their load would grow with the cluster. The entry of
        // a live manager arrives through the neighbors anyway.
        let is_spared = |it: &Member| role == Role::Worker && it.role == Role::Manager && it.alive;
        if !is_sparse && view.iter().find(|member| member.addr == to).is_none_or(is_spared) {
            return false;
        }
        let (last, rounds) = match links.is_connected {
            true => (&mut self.exchanged_at, 1),
            false => (&mut self.dialed_at, if is_sparse { 1 } else { ROUNDS_PER_DIAL }),
        };
        // Rounds are not evenly spaced.
        let is_due = last.is_none_or(|at| now.duration_since(at) + self.round / 2 >= self.round * rounds);
        if is_due {
            *last = Some(now);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use shoal_model::NodeId;

    use super::*;

    const ROUND: Duration = Duration::from_secs(3);

    fn addr(host: u8) -> SocketAddr {
        ([10, 0, 0, host], 2377).into()
    }

    /// Counts the allowed exchanges of a worker that tries `to` three times in each of 20 rounds.
    /// Host 0 is a manager.
    fn allowed(members: u8, to: u8, working: usize, is_connected: bool) -> usize {
        let member = |host| Member {
            node_id: NodeId::from_u128(u128::from(host)),
            incarnation: 1,
            addr: addr(host),
            alive: true,
            forgotten: false,
            role: if host == 0 { Role::Manager } else { Role::Worker },
        };
        let (view, mut pace, start) =
            (Vec::from_iter((0..members).map(member)), Pace::new(ROUND), Instant::now());
        let links = Links { working, is_connected };
        (0..60)
            .filter(|at| pace.allows(Role::Worker, &view, addr(to), links, start + ROUND * (at / 3)))
            .count()
    }

    #[test]
    fn large_cluster_has_one_exchange_per_round_and_few_dials() {
        assert_eq!(allowed(6, 1, 5, false), 60);
        assert_eq!(
            [allowed(16, 1, 5, true), allowed(16, 1, 5, false), allowed(16, 1, 2, false)],
            [20, 2, 20]
        );
    }

    #[test]
    fn live_managers_and_former_neighbors_are_only_contacted_by_a_poorly_connected_node() {
        assert_eq!([0, 99].map(|to| [allowed(16, to, 3, true), allowed(16, to, 2, true)]), [[0, 20]; 2]);
    }
}
