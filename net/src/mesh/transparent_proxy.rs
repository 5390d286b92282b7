//! Preserves client source addresses by connecting to local tasks from transparent sockets.
//!
//! The task's replies are then addressed to a non-local IP. An nftables rule matches the replies to
//! the transparent socket and marks them for local delivery. If the host does not support this, or
//! the task's replies take another route, the mesh connects from the host's own address instead.

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use shoal_model::{Protocol, TaskId};
use shoal_wire::v1::ConnectRequest;
use socket2::Socket;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use super::messages::{Refusal, Way};
use super::sockets::{TaskSockets, established};
use super::stats::add;
use super::upstream::HostPorts;
use crate::host::addresses::canonical;

/// Timeout for connecting to a local task from the client's address. A local task responds within
/// this time or not at all.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(300);
/// How long the choice between the client's and the host's source address is cached for a task.
const SOURCE_CACHE_TTL: Duration = Duration::from_secs(60);
/// Size at which expired entries are pruned from the cache of source address choices.
const SOURCE_CACHE_MAX: usize = 1024;

/// Source address used when connecting to a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SourceAddress {
    /// The original client's address.
    Client,
    /// This host's address.
    Host,
}

/// A task, a protocol, and whether the client uses IPv4.
pub(super) type Path = (TaskId, Protocol, bool);

/// Requests transparent sockets, and remembers which tasks do not respond to them.
#[derive(Debug)]
pub(super) struct TransparentProxy {
    /// Cached source address to use for each path. Their replies may take different routes.
    found: Mutex<BTreeMap<Path, (SourceAddress, Instant)>>,
    /// How often the host's rules have been repaired.
    repairs: AtomicU64,
    /// The open UDP flows that have their client's address.
    flows: Mutex<BTreeSet<FlowKey>>,
    /// Limits the ephemeral ports used by flows that send from the host's address.
    pub(super) ports: HostPorts,
    /// Number of connections and flows that preserved the client address.
    pub(super) kept: AtomicU64,
}

/// A client's address, and the task and port that it sends to.
type FlowKey = (SocketAddr, TaskId, u16);

/// The right to a UDP socket with the client's address. If a flow had two, one of them would receive
/// the replies meant for both.
#[derive(Debug)]
pub(super) struct FlowClaim(Arc<TransparentProxy>, FlowKey);

impl Drop for FlowClaim {
    fn drop(&mut self) {
        self.0.flows.lock().remove(&self.1);
    }
}

pub(super) fn path_of(request: &ConnectRequest) -> Path {
    (request.task, request.protocol, canonical(request.client).is_ipv4())
}

impl TransparentProxy {
    pub(super) fn new(ephemeral_ports: usize) -> Self {
        let (found, repairs, flows, kept) = Default::default();
        Self { found, repairs, flows, ports: HostPorts::new(ephemeral_ports), kept }
    }

    /// Connects to a task from the client's address if possible. Otherwise, connects from the host's
    /// to the first of the task's addresses that does not refuse.
    pub(super) async fn connect(&self, task: &TaskSockets) -> Result<TcpStream, Refusal> {
        let path = path_of(&task.request);
        let way = if self.found(path) == Some(SourceAddress::Host) { Way::Direct } else { Way::Transparent };
        let repairs = self.repairs.load(Ordering::Relaxed);

        let (mut socket, opened) = task.open(way).await?;
        if opened.is_transparent {
            if let Some(stream) = self.await_response(socket, path, repairs).await {
                return Ok(stream);
            }
            socket = task.open(Way::Direct).await?.0;
        }

        let mut result = established(socket).await;
        for index in 0..opened.fallbacks {
            if result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused) {
                result = established(task.open(Way::Fallback(index)).await?.0).await;
            }
        }
        Ok(result?)
    }

    /// Completes a connection from the client's address that began after this many `repairs`.
    async fn await_response(&self, socket: Socket, path: Path, repairs: u64) -> Option<TcpStream> {
        match timeout(RESPONSE_TIMEOUT, established(socket)).await {
            // An outright failure is not a problem with the return path.
            Ok(result) => result.ok().inspect(|_| add(&self.kept, 1)),
            // The cause may be gone already.
            Err(_) if repairs != self.repairs.load(Ordering::Relaxed) => None,
            Err(_) => {
                tracing::debug!(task = %path.0, "task does not respond to the client's source address; using the host's address");
                self.record_source(path, SourceAddress::Host);
                None
            }
        }
    }

    /// Returns `None` if a UDP flow must not use its client's address.
    pub(super) fn claim(self: &Arc<Self>, request: &ConnectRequest) -> Option<FlowClaim> {
        let key = (canonical(request.client), request.task, request.port);
        let is_free =
            self.found(path_of(request)) != Some(SourceAddress::Host) && self.flows.lock().insert(key);
        is_free.then(|| FlowClaim(Arc::clone(self), key))
    }

    /// Returns the cached source address for a task, unless it has expired.
    pub(super) fn found(&self, path: Path) -> Option<SourceAddress> {
        let found = self.found.lock();
        let (source, since) = found.get(&path)?;
        (since.elapsed() < SOURCE_CACHE_TTL).then_some(*source)
    }

    pub(super) fn record_source(&self, path: Path, source: SourceAddress) {
        let mut found = self.found.lock();
        if found.len() >= SOURCE_CACHE_MAX {
            found.retain(|_, (_, since)| since.elapsed() < SOURCE_CACHE_TTL);
        }
        found.insert(path, (source, Instant::now()));
    }

    /// Tries the clients' addresses again, because the host has been repaired.
    pub(super) fn forget_failures(&self) {
        self.repairs.fetch_add(1, Ordering::Relaxed);
        self.found.lock().retain(|_, (source, _)| *source == SourceAddress::Client);
    }
}
