//! Limits on concurrent TCP connections and UDP flows, so that clients cannot use up the proxy's
//! descriptors.
//!
//! At the limit, a connection is evicted from the source that has the most connections. No single
//! client or node can therefore lock out the others.
//!
//! A UDP flow can be started with one spoofed packet. A flow only becomes established when its
//! client sends again after a response, which a spoofer never receives. Unestablished flows are
//! evicted first, oldest first.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use shoal_model::fair::Shares;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::Instant;

use crate::limits::admission::RemoteHost;
use crate::limits::shares::{FairLimit, FairPermit, wait_for_eviction};

/// Sockets per connection: one to the client and one to the task.
const SOCKETS_PER_CONNECTION: usize = 2;
/// UDP flows get `1 / FLOWS_DIVISOR` of the sockets. Each flow uses one.
const FLOWS_DIVISOR: usize = 4;
/// `1 / CLOSING_DIVISOR` of the connection permits is reserved for evicted connections that are
/// still closing.
const CLOSING_DIVISOR: usize = 16;
/// Minimum interval between updates of a flow's position in the eviction order.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);

/// The origin of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Source {
    /// A client of this node.
    Client(RemoteHost),
    /// The proxy with this address, on behalf of a group of its TCP clients. Its UDP flows, which may be
    /// spoofed, and its unread requests have no group.
    Node(IpAddr, Option<u8>),
}

impl Source {
    /// Returns the source for a TCP client of another node. The number of groups is fixed, because that
    /// node can claim any client address.
    pub(super) fn behind(node: IpAddr, client: IpAddr) -> Self {
        let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(RemoteHost::of(client));
        Self::Node(node, Some(hash.to_le_bytes()[0]))
    }
}

impl From<IpAddr> for Source {
    fn from(client: IpAddr) -> Self {
        Self::Client(RemoteHost::of(client))
    }
}

/// Permits for TCP connections and UDP flows, from both local clients and other nodes.
#[derive(Debug)]
pub(super) struct Permits {
    /// Permits for open connections, including those that are closing.
    open: Arc<Semaphore>,
    /// Total number of permits in `open`.
    open_max: usize,
    connections: Arc<FairLimit<Source>>,
    flows: Arc<Semaphore>,
    held: Arc<Mutex<HeldFlows>>,
}

/// A permit for one connection, released on drop.
#[derive(Debug)]
pub(super) struct ConnectionPermit {
    pub(super) fair: FairPermit<Source>,
    _open: OwnedSemaphorePermit,
}

impl ConnectionPermit {
    /// Resolves when the connection is evicted in favor of another source.
    pub(super) async fn evicted(&mut self) {
        self.fair.evicted().await;
    }
}

#[derive(Debug, Default)]
struct HeldFlows {
    /// Flows that are not established yet. They are not grouped by client, as the address may be
    /// spoofed.
    new: Shares<(), Holder>,
    kept: Shares<RemoteHost, Holder>,
    /// Number of evicted flows.
    evicted: u64,
}

#[derive(Debug)]
struct Holder {
    permit: OwnedSemaphorePermit,
    ends: oneshot::Sender<()>,
}

impl Permits {
    /// Creates limits for a budget of `sockets` sockets.
    pub(super) fn new(sockets: usize) -> Self {
        let flows = sockets / FLOWS_DIVISOR;
        let open_max = (sockets - flows) / SOCKETS_PER_CONNECTION;
        let connections = open_max - open_max / CLOSING_DIVISOR;
        Self {
            open: Arc::new(Semaphore::new(open_max)),
            open_max,
            connections: Arc::new(FairLimit::new((connections, connections))),
            flows: Arc::new(Semaphore::new(flows)),
            held: Arc::default(),
        }
    }

    /// Returns whether no connection or flow is open.
    pub(super) fn is_idle(&self) -> bool {
        let held = self.held.lock();
        self.open.available_permits() == self.open_max && held.new.total() + held.kept.total() == 0
    }

    /// Waits until all connections have closed. No new connections are admitted during the wait.
    pub(super) async fn empty(&self) {
        let all = u32::try_from(self.open_max).unwrap_or(u32::MAX);
        let _ = self.open.acquire_many(all).await;
    }

    /// Returns the number of evicted connections and flows.
    pub(super) fn evicted(&self) -> u64 {
        self.connections.evicted() + self.held.lock().evicted
    }

    /// Takes a connection permit. At the limit, makes room by evicting a connection from a source
    /// that has more connections than `source`.
    pub(super) fn connection(&self, source: Source) -> Option<ConnectionPermit> {
        let open = Arc::clone(&self.open).try_acquire_owned().ok()?;
        Some(ConnectionPermit { fair: self.connections.take(source)?, _open: open })
    }

    /// Takes a permit for a new flow. At the limit, evicts the oldest unestablished flow, or else
    /// the longest-idle flow of the client with the most flows.
    pub(super) fn flow(&self, client: IpAddr) -> Option<FlowPermit> {
        let mut held = self.held.lock();
        let free = Arc::clone(&self.flows).try_acquire_owned().ok();
        let permit = free.or_else(|| {
            let oldest = held.new.evict(1).or_else(|| held.kept.evict(1))?;
            held.evicted += 1;
            let _ = oldest.ends.send(());
            Some(oldest.permit)
        })?;
        let (ends, ended) = oneshot::channel();
        let number = held.new.insert((), Holder { permit, ends });
        let client = RemoteHost::of(client);
        Some(FlowPermit { number, client, established_at: None, held: Arc::clone(&self.held), ended })
    }
}

/// A permit for one UDP flow, released on drop.
#[derive(Debug)]
pub(super) struct FlowPermit {
    number: u64,
    client: RemoteHost,
    /// When the flow was last renewed, or `None` if it is not established.
    established_at: Option<Instant>,
    held: Arc<Mutex<HeldFlows>>,
    ended: oneshot::Receiver<()>,
}

impl FlowPermit {
    /// Marks the flow as established and recently active, which moves it to the back of the
    /// eviction order. Called when its client sends again after a response.
    pub(super) fn keep(&mut self) {
        if self.established_at.is_some_and(|since| since.elapsed() < RENEW_INTERVAL) {
            return;
        }
        let mut held = self.held.lock();
        let number = match self.established_at {
            Some(_) => held.kept.renew(self.client, self.number),
            None => held.new.remove((), self.number).map(|holder| held.kept.insert(self.client, holder)),
        };
        if let Some(number) = number {
            (self.number, self.established_at) = (number, Some(Instant::now()));
        }
    }

    pub(super) const fn is_kept(&self) -> bool {
        self.established_at.is_some()
    }

    /// Resolves when the flow is evicted.
    pub(super) async fn lost(&mut self) {
        wait_for_eviction(&mut self.ended).await;
    }
}

impl Drop for FlowPermit {
    fn drop(&mut self) {
        let mut held = self.held.lock();
        if self.is_kept() {
            held.kept.remove(self.client, self.number);
        } else {
            held.new.remove((), self.number);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    fn ip(number: u8) -> IpAddr {
        IpAddr::from([192, 0, 2, number])
    }

    fn is_lost(flow: &mut FlowPermit) -> bool {
        flow.lost().now_or_never().is_some()
    }

    #[tokio::test(start_paused = true)]
    async fn unestablished_flows_are_evicted_before_established_ones() {
        let permits = Permits::new(3 * FLOWS_DIVISOR);
        let mut flows: Vec<FlowPermit> =
            [1, 2, 2].iter().filter_map(|client| permits.flow(ip(*client))).collect();
        flows[0].keep();
        let mut fourth = permits.flow(ip(2)).unwrap();
        assert!(is_lost(&mut flows[1]), "the oldest unestablished flow should be evicted");
        assert!(!is_lost(&mut flows[0]) && !is_lost(&mut flows[2]));
        flows[1].keep();
        assert!(!flows[1].is_kept(), "an evicted flow should not become established");
        flows[2].keep();
        fourth.keep();
        tokio::time::advance(RENEW_INTERVAL).await;
        flows[2].keep();
        let fifth = permits.flow(ip(3)).unwrap();
        assert!(
            is_lost(&mut fourth),
            "if all flows are established, the largest client should lose its longest-idle flow"
        );
        assert!(!is_lost(&mut flows[0]) && !is_lost(&mut flows[2]));
        assert_eq!(permits.evicted(), 2);
        drop((flows, fourth, fifth));
        let held = permits.held.lock();
        assert_eq!((permits.flows.available_permits(), held.new.total(), held.kept.total()), (3, 0, 0));
    }

    #[tokio::test]
    async fn empty_resolves_only_after_all_connections_close() {
        let permits = Permits::new(16);
        assert_eq!((permits.open_max, permits.flows.available_permits()), (6, 4));
        let one = permits.connection(ip(1).into()).unwrap();
        assert!(!permits.is_idle() && permits.empty().now_or_never().is_none());
        drop(one);
        assert!(permits.is_idle() && permits.empty().now_or_never().is_some());
    }

    #[tokio::test]
    async fn source_holding_all_permits_loses_one_to_a_new_source() {
        let permits = Permits::new(1_000);
        for greedy in [ip(1).into(), Source::behind(ip(3), ip(1))] {
            let mut all: Vec<_> = std::iter::from_fn(|| permits.connection(greedy)).collect();
            let mut other = permits.connection(ip(2).into()).unwrap();
            assert!(all[0].evicted().now_or_never().is_some() && other.evicted().now_or_never().is_none());
            assert!(permits.connection(greedy).is_none());
        }
        assert_eq!(permits.evicted(), 2);
    }
}
