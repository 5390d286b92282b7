//! Limits the memory held for data from other nodes that a client or task is not reading.

use std::future::{Future as _, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;

use shoal_model::BoxFuture;
use tokio::net::TcpStream;

use super::copy::write_all;
use super::stats::add;
use super::udp::DATAGRAM_BYTES_MAX;
use crate::limits::EvictingLimit;
use crate::transport::quic::STREAM_BYTES;

/// Unread stream data may use `1 / MEMORY_DIVISOR` of host memory.
const MEMORY_DIVISOR: u64 = 4;
/// Partially received datagrams may use `1 / DATAGRAMS_DIVISOR` of host memory.
pub(super) const DATAGRAMS_DIVISOR: u64 = 16;

/// Limits the number of connections blocked on a socket write, because QUIC buffers up to
/// [`STREAM_BYTES`] for each blocked connection. When the limit is reached, the connection that has
/// been blocked the longest is aborted.
#[derive(Debug)]
pub(super) struct UnreadLimit {
    limit: Arc<EvictingLimit>,
    /// Limit for UDP flows that hold a partial datagram.
    pub(super) datagrams: Arc<EvictingLimit>,
    aborted: AtomicU64,
}

impl UnreadLimit {
    /// Creates the limits for a host with `memory` bytes of RAM.
    pub(super) fn new(memory: u64) -> Self {
        let limit = |part: u64, bytes: u64| {
            Arc::new(EvictingLimit::new(usize::try_from(memory / part / bytes).unwrap_or(usize::MAX)))
        };
        Self {
            limit: limit(MEMORY_DIVISOR, STREAM_BYTES.into()),
            datagrams: limit(DATAGRAMS_DIVISOR, DATAGRAM_BYTES_MAX as u64),
            aborted: AtomicU64::default(),
        }
    }

    pub(super) fn from_host_memory() -> Self {
        let info = rustix::system::sysinfo();
        #[allow(clippy::useless_conversion, reason = "the fields are 32 bits wide on some architectures")]
        Self::new(u64::from(info.totalram).saturating_mul(info.mem_unit.into()))
    }

    /// Returns the number of connections aborted to free memory.
    pub(super) fn aborted(&self) -> u64 {
        self.aborted.load(Ordering::Relaxed)
    }

    /// Writes all of `bytes`. Fails if the peer node aborts the connection or the connection is
    /// evicted to free memory.
    pub(super) async fn write(
        &self,
        to: &TcpStream,
        bytes: &[u8],
        given_up: &mut BoxFuture<'static, ()>,
    ) -> Result<(), ()> {
        let mut writing = pin!(write_all(to, bytes));
        if let Poll::Ready(written) = poll_fn(|cx| Poll::Ready(writing.as_mut().poll(cx))).await {
            return written.map_err(|_| ());
        }
        let permit = self.limit.take();
        tokio::select! {
            biased;
            written = writing => written.map_err(|_| ()),
            () = given_up => Err(()),
            () = permit.evicted() => {
                add(&self.aborted, 1);
                Err(())
            }
        }
    }
}
