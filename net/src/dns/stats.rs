//! DNS server statistics.

use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::transport::stats::add;
pub(super) use crate::transport::stats::count;

/// The status of one listen address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressStats {
    pub address: IpAddr,

    /// The last bind error, or empty if the address is bound.
    pub error: String,
}

/// Statistics of this node's DNS server.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsStats {
    /// The status of the address for clients outside the cluster, if there is one.
    pub addresses: Vec<AddressStats>,
    /// Well-formed queries received.
    pub queries: u64,
    /// Queries answered from the cluster's name table.
    pub answered: u64,
    /// Queries forwarded to an upstream server.
    pub forwarded: u64,
    /// Queries rejected because the client is not permitted or the request is unsupported.
    pub refused: u64,
    /// Queries that failed because no upstream server responded or the forwarding limit was
    /// reached.
    pub failures: u64,
    /// Messages dropped because they were not valid queries.
    pub malformed: u64,
    /// TCP connections closed immediately because of the connection limit.
    pub connections_rejected: u64,
    /// Responses received from upstream servers.
    pub upstream_responses: u64,
    /// Total latency of the upstream responses, in microseconds.
    pub upstream_us: u64,
}

/// The atomic counters behind `DnsStats`.
#[derive(Debug, Default)]
pub(super) struct Counters {
    pub(super) queries: AtomicU64,
    pub(super) answered: AtomicU64,
    pub(super) forwarded: AtomicU64,
    pub(super) refused: AtomicU64,
    pub(super) failures: AtomicU64,
    pub(super) malformed: AtomicU64,
    pub(super) connections_rejected: AtomicU64,
    upstream_responses: AtomicU64,
    upstream_us: AtomicU64,
}

impl Counters {
    /// Records an upstream response and its latency.
    pub(super) fn upstream(&self, took: Duration) {
        count(&self.upstream_responses);
        add(&self.upstream_us, u64::try_from(took.as_micros()).unwrap_or(u64::MAX));
    }

    pub(super) fn read(&self, addresses: Vec<AddressStats>) -> DnsStats {
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        DnsStats {
            addresses,
            queries: get(&self.queries),
            answered: get(&self.answered),
            forwarded: get(&self.forwarded),
            refused: get(&self.refused),
            failures: get(&self.failures),
            malformed: get(&self.malformed),
            connections_rejected: get(&self.connections_rejected),
            upstream_responses: get(&self.upstream_responses),
            upstream_us: get(&self.upstream_us),
        }
    }
}
