//! The memory and the progress of one request.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Version};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::budget::{Budget, Charge, STEP_BYTES};
use crate::mesh::permits::{Permits, Source};

/// How long a client may read nothing of a response.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);
/// The state of a request, and of its connection to a task.
const REQUEST_BYTES: usize = 32 << 10;
/// A head exists as it was received, as it was sent, and as a copy for a retry.
const HEAD_COPIES: usize = 3;
/// The bookkeeping for one header, and for one queued chunk.
const HEADER_OVERHEAD: usize = 96;
const CHUNK_OVERHEAD: usize = 512;
/// The buffers of a body in transit. They grow once it is longer than [`BULK_BYTES`].
const TRANSFER_BYTES: usize = 192 << 10;
const BULK_BYTES: usize = 512 << 10;
/// A queued chunk below this size is copied, because it would keep a whole read buffer allocated.
const SMALL_CHUNK_BYTES: usize = 4 << 10;

/// An extension of a response whose body holds this many bytes, such as a compressor's.
#[derive(Debug, Clone, Copy)]
pub(super) struct Holds(pub(super) usize);

/// A request is in progress while anything but its connection refers to its account. The next
/// request then takes over the account with its charge, and so does not lock the budget.
pub(super) struct Account {
    alarm: Arc<Notify>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    charge: Option<Charge>,
    /// The task of an HTTP/2 stream.
    stream: Option<AbortHandle>,
    /// The task of the connection that has the request's body.
    upstream: Option<AbortHandle>,
    is_proxied: bool,
    is_cancelled: bool,
    reserved: usize,
    /// The size of the bodies' parts since their buffers were last empty.
    moved: usize,
    /// The number of chunks that wait for the client.
    chunks: usize,
    /// Whether a part of the request's body may be waiting for the task.
    is_uploading: bool,
    /// The first check after the latest progress.
    quiet_since: Option<Instant>,
}

/// The result of checking a request in progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Standing {
    /// Nothing changes until data moves.
    Settled,
    Buffering,
    /// The request can only be ended together with its connection.
    MustClose,
}

impl State {
    fn bytes(&self) -> usize {
        let buffers = match self.moved {
            ..STEP_BYTES => 0,
            STEP_BYTES..BULK_BYTES => TRANSFER_BYTES,
            _ => BULK_BYTES,
        };
        self.reserved.saturating_add(buffers + self.chunks * CHUNK_OVERHEAD)
    }

    /// Updates the charge, and returns whether it is still granted.
    fn settle(&mut self) -> bool {
        let bytes = self.bytes();
        let Some(charge) = &mut self.charge else { return false };
        charge.resize(bytes);
        !charge.is_evicted()
    }

    fn record(&mut self, bytes: usize) {
        self.moved = self.moved.saturating_add(bytes);
        self.quiet_since = None;
        self.settle();
    }

    fn cancel(&mut self) -> Standing {
        if let Some(upstream) = self.upstream.take() {
            upstream.abort();
        }

        let Some(stream) = &self.stream else { return Standing::MustClose };
        stream.abort();
        self.is_cancelled = true;
        Standing::Settled
    }
}

impl Account {
    /// `alarm` is notified when the request is evicted.
    pub(super) fn new(alarm: Arc<Notify>) -> Self {
        Self { alarm, state: Mutex::default() }
    }

    /// Prepares the account for another request.
    pub(super) fn reopen(&self) {
        let mut state = self.state.lock();
        let charge = state.charge.take().filter(|charge| !charge.is_evicted());
        *state = State { charge, is_proxied: state.is_proxied, ..State::default() };
    }

    pub(super) fn set_stream(&self, stream: AbortHandle) {
        self.state.lock().stream = Some(stream);
    }

    pub(super) fn set_upstream(&self, upstream: Option<AbortHandle>) {
        self.state.lock().upstream = upstream;
    }

    /// Ends the tasks that serve the request.
    pub(super) fn cancel(&self) {
        self.state.lock().cancel();
    }

    /// Charges a request to its caller. Returns `false` if the caller is above its share.
    pub(super) fn admit(
        &self,
        budget: &Budget,
        permits: &Permits,
        owner: Source,
        is_proxied: bool,
        head: &Parts,
    ) -> bool {
        let mut state = self.state.lock();
        state.is_proxied = is_proxied;
        let target = head.uri.path_and_query().map_or(0, |target| target.as_str().len());
        state.reserved = REQUEST_BYTES + HEAD_COPIES * (target + size_of_headers(&head.headers));

        state.charge.take_if(|charge| charge.owner() != owner);
        if state.charge.is_none() {
            // Each stream can open a connection to a task.
            let is_stream = head.version == Version::HTTP_2;
            let sockets = if is_stream { permits.connection(owner) } else { None };
            if is_stream && sockets.is_none() {
                return false;
            }
            state.charge = budget.charge(owner, state.bytes(), sockets, &self.alarm);
        }
        state.settle()
    }

    /// Adds to the charge until the request ends.
    pub(super) fn reserve(&self, bytes: usize) {
        let mut state = self.state.lock();
        state.reserved = state.reserved.saturating_add(bytes);
        state.settle();
    }

    /// Records that a part of the request's body is on its way to the task, and more may wait.
    pub(super) fn upload(&self, bytes: usize) {
        let mut state = self.state.lock();
        state.is_uploading = true;
        state.record(bytes);
    }

    /// Records that the task has got all that has arrived of the request's body.
    pub(super) fn pause_upload(&self) {
        self.state.lock().is_uploading = false;
    }

    pub(super) fn is_uploading(&self) -> bool {
        self.state.lock().is_uploading
    }

    pub(super) fn is_cancelled(&self) -> bool {
        self.state.lock().is_cancelled
    }

    pub(super) fn owner(&self) -> Option<Source> {
        self.state.lock().charge.as_ref().map(Charge::owner)
    }

    /// Applies the limits. The request is stalled if its data has waited for `stall_delay`.
    pub(super) fn check(&self, budget: &Budget, stall_delay: Duration, now: Instant) -> Standing {
        let state = &mut *self.state.lock();
        let quiet_for = now - *state.quiet_since.get_or_insert(now);
        let is_waiting = state.chunks > 0 || state.is_uploading && state.moved > 0;
        if !is_waiting && !quiet_for.is_zero() {
            state.moved = 0;
            state.settle();
        }

        if let Some(charge) = &mut state.charge {
            charge.set_stalled(budget, is_waiting && quiet_for >= stall_delay);
            if charge.is_evicted() {
                // A reset frees the queued data only if the peer reads, as a trusted proxy does.
                return if state.is_proxied { state.cancel() } else { Standing::MustClose };
            }
        }

        if state.chunks > 0 && quiet_for >= STALL_TIMEOUT {
            return state.cancel();
        }
        if is_waiting || state.moved > 0 { Standing::Buffering } else { Standing::Settled }
    }
}

pub(super) fn size_of_headers(headers: &HeaderMap) -> usize {
    headers.iter().map(|(name, value)| name.as_str().len() + value.len() + HEADER_OVERHEAD).sum()
}

/// A part of a response that waits for the client. It can outlive the body that it came from.
pub(super) struct Chunk {
    bytes: Bytes,
    account: Arc<Account>,
}

impl Chunk {
    pub(super) fn new(mut bytes: Bytes, account: &Arc<Account>) -> Self {
        let mut state = account.state.lock();
        if state.chunks > 0 && bytes.len() < SMALL_CHUNK_BYTES {
            bytes = Bytes::copy_from_slice(&bytes);
        }

        state.chunks += 1;
        state.record(bytes.len());
        Self { bytes, account: Arc::clone(account) }
    }
}

impl Buf for Chunk {
    fn remaining(&self) -> usize {
        self.bytes.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.bytes
    }

    fn advance(&mut self, count: usize) {
        self.bytes.advance(count);
        // Reading a few bytes at a time is not progress.
        if count >= SMALL_CHUNK_BYTES {
            self.account.state.lock().quiet_since = None;
        }
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        let mut state = self.account.state.lock();
        state.chunks -= 1;
        state.quiet_since = None;
    }
}
