//! Relays bytes in both directions between a socket and another socket or a stream.
//!
//! Half-closes and resets are propagated to the other side. An idle connection holds no buffer.

use parking_lot::{Mutex, MutexGuard};
use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use shoal_model::BoxFuture;
use tokio::io::{AsyncReadExt as _, Interest};
use tokio::net::TcpStream;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::client::{Destination, Open, reset};
use super::flows::{ConnectionGuard, DrainSignal};
use super::http::{Exchanges, Side};
use super::splice;
use super::stats::{PortCounters, add};
use super::unread::UnreadLimit;
use crate::transport::{Rx, Tx};

const BUFFER_BYTES: usize = 64 << 10;
/// Time that a connected client has to send its first request once this node starts shutting down.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which an active keep-alive connection checks whether it should move to a new task.
const REBALANCE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of buffers in each thread's pool.
const POOL_SIZE_MAX: usize = 64;

thread_local! {
    static POOL: RefCell<Vec<Vec<u8>>> = const { RefCell::new(Vec::new()) };
}

/// A buffer that returns to its thread's pool on drop.
struct Buffer(Vec<u8>);

impl Buffer {
    fn take() -> Self {
        let spare = POOL.with_borrow_mut(Vec::pop);
        Self(spare.unwrap_or_else(|| Vec::with_capacity(BUFFER_BYTES)))
    }

    /// Returns the content. A nearly full buffer is given away, which avoids copying bulk data.
    fn into_bytes(mut self) -> Bytes {
        if self.0.len() >= BUFFER_BYTES / 4 * 3 {
            std::mem::take(&mut self.0).into()
        } else {
            Bytes::copy_from_slice(&self.0)
        }
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        let mut buffer = std::mem::take(&mut self.0);
        buffer.clear();
        POOL.with_borrow_mut(|spare| {
            if buffer.capacity() > 0 && spare.len() < POOL_SIZE_MAX {
                spare.push(buffer);
            }
        });
    }
}

/// The byte counters for both directions.
#[derive(Clone, Copy)]
pub(super) struct ByteCounts<'a> {
    /// From the client to the task.
    pub(super) there: &'a AtomicU64,
    /// From the task to the client.
    pub(super) back: &'a AtomicU64,
}

/// Writes all of `bytes`.
pub(super) async fn write_all(to: &TcpStream, mut bytes: &[u8]) -> io::Result<()> {
    // Try a direct send first. Tokio has not yet registered a newly connected socket as writable.
    if !bytes.is_empty() {
        match socket2::SockRef::from(to).send_with_flags(bytes, libc::MSG_NOSIGNAL) {
            Ok(written) => bytes = &bytes[written..],
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
    while !bytes.is_empty() {
        match to.try_write(bytes) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => bytes = &bytes[written..],
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => to.writable().await?,
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Reads the available bytes, or returns `None` at EOF. Holds no buffer while waiting.
async fn read(from: &mut ReadHalf<'_>) -> io::Result<Option<(Buffer, usize)>> {
    loop {
        from.readable().await?;
        // `read_buf` also returns `Pending` when the task's budget is exhausted. Yield here, or
        // the loop would spin.
        tokio::task::consume_budget().await;
        let mut buffer = Buffer::take();
        // Unlike `try_read`, `read_buf` clears the readiness after a short read, which saves a
        // system call.
        let count = match poll_fn(|cx| Poll::Ready(pin!(from.read_buf(&mut buffer.0)).poll(cx))).await {
            Poll::Ready(result) => result?,
            Poll::Pending => continue,
        };
        return Ok((count > 0).then_some((buffer, count)));
    }
}

/// Propagates a half-close to `stream`. Does nothing if the other direction has already finished,
/// because the whole socket is about to be closed anyway.
fn finish(stream: &WriteHalf<'_>, over: &AtomicBool) {
    if !over.swap(true, Ordering::Relaxed) {
        let stream: &TcpStream = stream.as_ref();
        let _ = socket2::SockRef::from(stream).shutdown(std::net::Shutdown::Write);
    }
}

/// How the relay between a client and one task ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ended {
    /// Both sides finished normally.
    Done,
    /// One side failed or the task must stop. The client connection is reset.
    Broken,
    /// The connection is idle and should move, because its task is draining or has too much of the
    /// load, or because the daemon is restarting.
    Reusable,
    /// This node is shutting down and the connection is idle.
    Closed,
}

/// A snapshot of a connection's activity.
struct Rest {
    /// The connection is between two HTTP exchanges.
    is_idle: bool,
    /// The connection is idle and has never carried a request.
    is_fresh: bool,
    /// One side has finished and every request has its response, so there is no need to wait for
    /// the other side.
    is_over: bool,
}

/// Tracks the HTTP exchanges on a connection, so that the connection can move to another task
/// between two exchanges.
#[derive(Debug, Default)]
pub(super) struct Watch {
    followed: Mutex<Followed>,
    /// Notified when the connection becomes idle.
    idle: Notify,
    /// Notified when the connection becomes idle and should check whether to move to another task.
    /// This happens at most once per [`REBALANCE_INTERVAL`], unless `rebalances_each_response` is set.
    rebalance: Notify,
    rebalances_each_response: AtomicBool,
    /// The port's counters for responses and time to first byte.
    counters: Option<Arc<PortCounters>>,
}

#[derive(Debug, Default)]
struct Followed {
    exchanges: Exchanges,
    /// Start time of the request that is waiting for its first response byte.
    requested_at: Option<Instant>,
    /// Time of the last check for a move to another task. `None` until the first response has
    /// ended.
    rebalance_checked_at: Option<Instant>,
    /// Counters of the connected task, if it runs on this node.
    task: Option<Arc<PortCounters>>,
}

impl Followed {
    fn count(&self, from: Side, bytes: u64) {
        if let Some(task) = &self.task {
            add(if from == Side::Client { &task.bytes_in } else { &task.bytes_out }, bytes);
        }
    }
}

impl Watch {
    /// Creates a tracker that reports to the counters of a published port.
    pub(super) fn of(counters: Arc<PortCounters>) -> Self {
        Self { counters: Some(counters), ..Self::default() }
    }

    /// Also adds subsequent traffic to the given task's counters.
    pub(super) fn count_for(&self, task: Option<Arc<PortCounters>>) {
        self.lock().task = task;
    }

    pub(super) fn set_rebalance_each_response(&self, is_enabled: bool) {
        self.rebalances_each_response.store(is_enabled, Ordering::Relaxed);
    }

    fn lock(&self) -> MutexGuard<'_, Followed> {
        self.followed.lock()
    }

    fn on_request_bytes(&self, bytes: &[u8]) {
        let mut followed = self.lock();
        if followed.exchanges.is_idle() {
            followed.requested_at = Some(Instant::now());
        }
        followed.exchanges.on_request_bytes(bytes);
        followed.count(Side::Client, bytes.len() as u64);
    }

    /// Returns whether the connection is idle, unused or finished. Pass `finished = true` once one
    /// side has half-closed.
    fn rest(&self, finished: bool) -> Rest {
        let followed = self.lock();
        let exchanges = &followed.exchanges;
        Rest {
            is_idle: exchanges.is_idle(),
            is_fresh: exchanges.is_fresh(),
            is_over: finished && exchanges.is_answered(),
        }
    }

    /// Returns whether the connection carries something other than plain HTTP/1.
    fn is_opaque(&self) -> bool {
        self.lock().exchanges.is_opaque()
    }

    /// Propagates a half-close to `stream` and wakes the task that waits for idleness.
    fn finish(&self, stream: &WriteHalf<'_>, over: &AtomicBool) {
        finish(stream, over);
        self.idle.notify_one();
    }

    fn unseen(&self, side: Side) -> u64 {
        self.lock().exchanges.unseen(side)
    }

    fn skipped(&self, side: Side, count: u64) {
        let mut followed = self.lock();
        followed.exchanges.skipped(side, count);
        followed.count(side, count);
    }

    fn on_response(&self, bytes: &[u8]) {
        let mut followed = self.lock();
        followed.exchanges.on_response(bytes);
        followed.count(Side::Task, bytes.len() as u64);
        // Responses cannot be identified in non-HTTP traffic.
        if followed.exchanges.is_opaque() {
            return;
        }
        let now = Instant::now();
        let requested_at = followed.requested_at.take_if(|_| !bytes.is_empty());
        let responses = followed.exchanges.take_response_counts();
        for counters in self.counters.iter().chain(&followed.task) {
            if let Some(requested_at) = requested_at {
                counters.first_byte.record(now - requested_at);
            }
            add(&counters.responses, responses.all);
            add(&counters.errors, responses.errors);
        }
        if followed.exchanges.is_idle() {
            self.idle.notify_one();
            if !bytes.is_empty()
                && (self.rebalances_each_response.load(Ordering::Relaxed)
                    || now - *followed.rebalance_checked_at.get_or_insert(now) >= REBALANCE_INTERVAL)
            {
                followed.rebalance_checked_at = Some(now);
                self.rebalance.notify_one();
            }
        }
    }
}

/// Awaits a write of data read from `from`. Fails early if the client resets its connection,
/// because the write could otherwise block indefinitely on a receiver that does not read. In
/// contrast, data that a task sent before resetting is still delivered.
async fn pass<T, E>(
    from: &ReadHalf<'_>,
    side: Side,
    transfer: impl Future<Output = Result<T, E>>,
) -> Result<T, ()> {
    tokio::select! {
        biased;
        passed = transfer => passed.map_err(|_| ()),
        _ = from.ready(Interest::ERROR), if side == Side::Client => Err(()),
    }
}

/// Copies one direction between two sockets. Bulk data is spliced in the kernel, except for bytes
/// that the HTTP parser must see.
async fn between(
    mut from: ReadHalf<'_>,
    to: WriteHalf<'_>,
    side: Side,
    watch: &Watch,
    counter: &AtomicU64,
    over: &AtomicBool,
) -> Result<(), ()> {
    let mut bulk = false;
    loop {
        if bulk && let unseen @ 1.. = watch.unseen(side) {
            from.readable().await.map_err(|_| ())?;
            tokio::task::consume_budget().await;
            match pass(&from, side, splice::pass(from.as_ref(), to.as_ref(), unseen)).await? {
                None => {}
                Some(0) => break,
                Some(count) => {
                    watch.skipped(side, count);
                    add(counter, count);
                    bulk = count >= BUFFER_BYTES as u64 / 2;
                }
            }
            continue;
        }
        let Some((buffer, count)) = read(&mut from).await.map_err(|_| ())? else { break };
        let bytes = &buffer.0[..count];
        // Parse a request before sending it, because the request starts an exchange. Parse a
        // response only after sending it, because the response may end the exchange and so allow
        // the connection to move.
        if side == Side::Client {
            watch.on_request_bytes(bytes);
        }
        pass(&from, side, write_all(to.as_ref(), bytes)).await?;
        add(counter, count as u64);
        if side == Side::Task {
            watch.on_response(bytes);
        }
        bulk = count == BUFFER_BYTES;
    }
    watch.finish(&to, over);
    Ok(())
}

async fn to_stream(
    mut from: ReadHalf<'_>,
    side: Side,
    tx: &mut dyn Tx,
    watch: &Watch,
    counter: &AtomicU64,
    over: &AtomicBool,
) -> Result<(), ()> {
    while let Some((buffer, count)) = read(&mut from).await.map_err(|_| ())? {
        match side {
            Side::Client => watch.on_request_bytes(&buffer.0[..count]),
            Side::Task => watch.on_response(&buffer.0[..count]),
        }
        pass(&from, side, tx.write(buffer.into_bytes())).await?;
        add(counter, count as u64);
    }
    over.store(true, Ordering::Relaxed);
    tx.finish().map_err(|_| ())
}

/// Copies from a stream to a socket. `given_up` resolves when the other node abandons the
/// connection.
async fn from_stream(
    (first, rx): (Bytes, &mut dyn Rx),
    side: Side,
    to: WriteHalf<'_>,
    (unread, mut given_up): (&UnreadLimit, BoxFuture<'static, ()>),
    watch: &Watch,
    counter: &AtomicU64,
    over: &AtomicBool,
) -> Result<(), ()> {
    let mut next = Some(first);
    while let Some(bytes) = next {
        if side == Side::Client && !bytes.is_empty() {
            watch.on_request_bytes(&bytes);
        }
        unread.write(to.as_ref(), &bytes, &mut given_up).await?;
        add(counter, bytes.len() as u64);
        if side == Side::Task {
            watch.on_response(&bytes);
        }
        next = rx.read().await.map_err(|_| ())?;
    }
    watch.finish(&to, over);
    Ok(())
}

/// Resolves when the connection must leave its task. On an abort, that is immediately. Otherwise,
/// this waits until the connection is idle.
async fn leave(
    counted: &mut ConnectionGuard,
    watch: &Watch,
    over: &AtomicBool,
    should_migrate: impl Fn(&ConnectionGuard) -> bool,
) -> Ended {
    let mut signal = counted.signal();
    // Deadline for the client's first request during shutdown.
    let mut first_request_deadline = None;
    loop {
        if signal == DrainSignal::Active {
            tokio::select! {
                biased;
                next = counted.next_signal() => signal = next,
                () = watch.rebalance.notified() => {
                    if !over.load(Ordering::Relaxed) && watch.rest(false).is_idle && should_migrate(counted) {
                        return Ended::Reusable;
                    }
                }
            }
            continue;
        }
        let rest = watch.rest(over.load(Ordering::Relaxed));
        let mut handover_deadline = None;
        match signal {
            DrainSignal::Abort => return Ended::Broken,
            DrainSignal::Handover if rest.is_over => return Ended::Closed,
            DrainSignal::Handover if rest.is_idle => return Ended::Reusable,
            DrainSignal::Handover => {
                handover_deadline = counted.handover_deadline().filter(|at| Instant::now() < *at);
                if handover_deadline.is_none() && watch.is_opaque() {
                    return Ended::Broken;
                }
            }
            DrainSignal::Draining if rest.is_idle => return Ended::Reusable,
            DrainSignal::Active | DrainSignal::Draining => {}
            DrainSignal::Closing => {
                let first_request_deadline =
                    *first_request_deadline.get_or_insert_with(|| Instant::now() + FIRST_REQUEST_TIMEOUT);
                let awaits_first_request = rest.is_fresh && Instant::now() < first_request_deadline;
                if rest.is_over || rest.is_idle && !awaits_first_request {
                    return Ended::Closed;
                }
            }
        }
        tokio::select! {
            biased;
            next = counted.next_signal() => signal = next,
            () = watch.idle.notified() => {}
            () = until(first_request_deadline.filter(|_| rest.is_fresh).or(handover_deadline)) => {}
        }
    }
}

/// Sleeps until `time`, or forever if it is `None`.
async fn until(time: Option<Instant>) {
    match time {
        Some(time) => tokio::time::sleep_until(time).await,
        None => std::future::pending().await,
    }
}

/// Relays between a client and a task until both finish, one fails, the task must stop, or the
/// connection can move. `should_migrate` is called periodically between exchanges to decide on a move.
pub(super) async fn client(
    unread: &UnreadLimit,
    socket: &mut TcpStream,
    upstream: &mut Destination<TcpStream>,
    counted: &mut ConnectionGuard,
    watch: &Watch,
    bytes: ByteCounts<'_>,
    should_migrate: impl Fn(&ConnectionGuard) -> bool,
) -> Ended {
    let (read, write) = socket.split();
    let over = AtomicBool::new(false);
    let both = async {
        match upstream {
            Destination::Local(task) => {
                let (from, to) = task.split();
                tokio::try_join!(
                    between(read, to, Side::Client, watch, bytes.there, &over),
                    between(from, write, Side::Task, watch, bytes.back, &over)
                )
            }
            Destination::Remote(tx, rx, first) => {
                // A task may respond and then exit. Deliver that response however slowly the client
                // reads.
                let unread = (unread, Box::pin(std::future::pending()) as BoxFuture<'static, ()>);
                tokio::try_join!(
                    to_stream(read, Side::Client, &mut **tx, watch, bytes.there, &over),
                    from_stream(
                        (std::mem::take(first), &mut **rx),
                        Side::Task,
                        write,
                        unread,
                        watch,
                        bytes.back,
                        &over
                    )
                )
            }
        }
    };
    let ended = tokio::select! {
        biased;
        result = both => if result.is_ok() { Ended::Done } else { Ended::Broken },
        ended = leave(counted, watch, &over, should_migrate) => ended,
    };
    match (ended, upstream) {
        (Ended::Done, _) => {}
        (_, Destination::Local(task)) => reset(task),
        (Ended::Broken, Destination::Remote(tx, ..)) => tx.reset(),
        // The connection is idle, so a normal close is enough.
        (Ended::Reusable | Ended::Closed, Destination::Remote(tx, ..)) => drop(tx.finish()),
    }
    ended
}

/// Relays between a local task and a stream from the node that the client connected to.
pub(super) async fn far(
    unread: &UnreadLimit,
    mut task: TcpStream,
    mut tx: Box<dyn Tx>,
    mut rx: Box<dyn Rx>,
    first: Bytes,
    mut counted: ConnectionGuard,
    counters: Arc<PortCounters>,
) {
    // This node only counts the exchanges. The client's node decides whether to move the
    // connection.
    let (none, watch, over) = (AtomicU64::default(), Watch::default(), AtomicBool::new(false));
    let _open = Open::new(&counters);
    watch.count_for(Some(Arc::clone(&counters)));
    let (read, write) = task.split();
    let unread = (unread, tx.stopped());
    let both = async {
        tokio::try_join!(
            to_stream(read, Side::Task, &mut *tx, &watch, &none, &over),
            from_stream((first, &mut *rx), Side::Client, write, unread, &watch, &none, &over)
        )
    };
    let cut = async {
        counted.overdue().await;
        if !watch.is_opaque() {
            counted.cut().await;
        }
    };
    let ended = tokio::select! {
        biased;
        result = both => result.is_ok(),
        () = cut => false,
    };
    if !ended {
        reset(&task);
        tx.reset();
    }
}

#[cfg(test)]
#[path = "copy_tests.rs"]
mod tests;
