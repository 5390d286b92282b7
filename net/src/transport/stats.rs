//! Endpoint statistics.

use std::sync::atomic::{AtomicU64, Ordering};

/// Statistics of an endpoint since it started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Stats {
    /// Currently open connections.
    pub connections: u64,
    /// Outgoing connections opened.
    pub dialled_total: u64,
    /// Failed outgoing connection attempts.
    pub dial_failures_total: u64,
    /// Incoming connections accepted.
    pub accepted_total: u64,
    /// Failed incoming handshakes, for example due to an unknown CA, an expired certificate or a
    /// timeout.
    pub handshake_failures_total: u64,
    /// Callers dropped because too many unauthenticated connections were pending.
    pub shed_callers_total: u64,
    /// Callers rejected after the handshake, such as removed nodes or mismatched identities.
    pub rejected_callers_total: u64,
    /// Peers that were dialed as managers but failed the manager check.
    pub rejected_servers_total: u64,
    /// Messages rejected by the access table or a rate limit.
    pub rejected_messages_total: u64,
    pub calls_total: u64,
    /// Calls that got no response.
    pub call_failures_total: u64,
    pub gossip_sent_total: u64,
    pub gossip_received_total: u64,
    /// Gossip messages dropped because the queue was full or there was no connection.
    pub gossip_dropped_total: u64,
    /// Gossip messages rejected in whole or in part because they were invalid or the member limit
    /// was reached.
    pub gossip_rejected_total: u64,
}

macro_rules! counters {
    ($($name:ident),*) => {
        #[derive(Debug, Default)]
        pub(crate) struct Counters { $(pub(crate) $name: AtomicU64),* }

        impl Counters {
            pub(crate) fn read(&self, connections: u64) -> Stats {
                Stats { connections, $($name: self.$name.load(Ordering::Relaxed)),* }
            }
        }
    };
}

counters! {
    dialled_total, dial_failures_total, accepted_total, handshake_failures_total, shed_callers_total,
    rejected_callers_total,
    rejected_servers_total, rejected_messages_total, calls_total, call_failures_total, gossip_sent_total, gossip_received_total,
    gossip_dropped_total, gossip_rejected_total
}

pub(crate) fn count(counter: &AtomicU64) {
    add(counter, 1);
}

pub(crate) fn add(counter: &AtomicU64, more: u64) {
    counter.fetch_add(more, Ordering::Relaxed);
}
