//! Relays bytes in both directions between two sockets.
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

use tokio::io::{AsyncReadExt as _, Interest};
use tokio::net::TcpStream;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout};

use super::client::reset;
use super::flows::{ConnectionGuard, DrainSignal};
use super::http::{Exchanges, Side};
use super::outliers::TaskHealth;
use super::splice;
use super::stats::{PortCounters, add};

const BUFFER_BYTES: usize = 64 << 10;

/// Interval at which an active keep-alive connection checks whether it should move to a new task.
const REBALANCE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a task's last data gets to reach the client before a reset discards it. A server that
/// rejects an upload responds, and then resets the connection.
const LINGER: Duration = Duration::from_secs(1);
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

async fn discard(from: &mut ReadHalf<'_>) {
    while let Ok(Some(_)) = read(from).await {}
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
    /// load.
    Reusable,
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
    /// When the task's latest data was passed on.
    responded_at: Option<Instant>,
    /// Time of the last check for a move to another task. `None` until the first response has
    /// ended.
    rebalance_checked_at: Option<Instant>,
    /// Counters of the connected task, if it runs on this node.
    task: Option<Arc<PortCounters>>,
    health: Option<TaskHealth>,
    /// Held while the connection is plain HTTP/1, so that a drain waits for its requests.
    http_tokens: Vec<Arc<()>>,
    /// Whether the task has closed the connection, and all of its data has been passed on.
    has_task_closed: bool,
}

impl Followed {
    /// Returns whether the connection carries something other than plain HTTP/1.
    fn is_opaque(&mut self) -> bool {
        if self.exchanges.is_opaque() {
            self.http_tokens.clear();
        }
        self.exchanges.is_opaque()
    }

    fn count(&mut self, from: Side, bytes: u64) {
        if from == Side::Task {
            self.responded_at = Some(Instant::now());
        }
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

    /// Also adds subsequent traffic to a local task's counters, and holds `http_tokens` for as long
    /// as the connection is plain HTTP/1.
    pub(super) fn count_for(&self, task: Option<Arc<PortCounters>>, http_tokens: Vec<Arc<()>>) {
        let mut followed = self.lock();
        (followed.task, followed.http_tokens, followed.has_task_closed) = (task, http_tokens, false);
        followed.is_opaque();
    }

    pub(super) fn set_rebalance_each_response(&self, is_enabled: bool) {
        self.rebalances_each_response.store(is_enabled, Ordering::Relaxed);
    }

    fn lock(&self) -> MutexGuard<'_, Followed> {
        self.followed.lock()
    }

    pub(super) fn on_request_bytes(&self, bytes: &[u8]) {
        let mut followed = self.lock();
        if followed.exchanges.is_idle() {
            followed.requested_at = Some(Instant::now());
            followed.health.iter().for_each(|health| health.record_request(None));
        }
        followed.exchanges.on_request_bytes(bytes);
        followed.is_opaque();
        followed.count(Side::Client, bytes.len() as u64);
    }

    /// Returns whether the connection is between two HTTP exchanges.
    fn is_idle(&self) -> bool {
        self.lock().exchanges.is_idle()
    }

    /// Returns whether another task could take over. It could not respond once the client has been
    /// sent the close of this one.
    fn is_movable(&self) -> bool {
        let followed = self.lock();
        followed.exchanges.is_idle() && !followed.has_task_closed
    }

    /// Returns whether an HTTP connection only waits for its client to close it.
    fn is_complete(&self) -> bool {
        let mut followed = self.lock();
        followed.has_task_closed && !followed.is_opaque()
    }

    /// Propagates a half-close to `stream` and wakes the task that waits for idleness.
    fn finish(&self, from: Side, stream: &WriteHalf<'_>, over: &AtomicBool) {
        self.lock().has_task_closed |= from == Side::Task;
        finish(stream, over);
        self.idle.notify_one();
    }

    /// Returns until when a reset could destroy the response to an unfinished request.
    fn linger_until(&self) -> Option<Instant> {
        let followed = self.lock();
        followed.responded_at.filter(|_| !followed.exchanges.is_idle()).map(|at| at + LINGER)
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
        if followed.is_opaque() {
            return;
        }
        let now = Instant::now();
        let requested_at = followed.requested_at.take_if(|_| !bytes.is_empty());
        let responses = followed.exchanges.take_response_counts();
        if let Some(health) = followed.health.as_ref().filter(|_| responses.all > 0) {
            health.record_response(responses.errors == responses.all, None);
        }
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
async fn pass<T>(
    from: &ReadHalf<'_>,
    side: Side,
    transfer: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    tokio::select! {
        biased;
        passed = transfer => passed,
        _ = from.ready(Interest::ERROR), if side == Side::Client => Err(io::ErrorKind::ConnectionReset.into()),
    }
}

/// Copies one direction between two sockets. Bulk data is spliced in the kernel, except for bytes
/// that the HTTP parser must see.
async fn between(
    from: &mut ReadHalf<'_>,
    to: WriteHalf<'_>,
    side: Side,
    watch: &Watch,
    counter: &AtomicU64,
    over: &AtomicBool,
) -> io::Result<()> {
    let mut bulk = false;
    loop {
        if bulk && let unseen @ 1.. = watch.unseen(side) {
            from.readable().await?;
            tokio::task::consume_budget().await;
            match pass(from, side, splice::pass(from.as_ref(), to.as_ref(), unseen)).await? {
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
        let Some((buffer, count)) = read(from).await? else { break };
        let bytes = &buffer.0[..count];
        // Parse a request before sending it, because the request starts an exchange. Parse a
        // response only after sending it, because the response may end the exchange and so allow
        // the connection to move.
        if side == Side::Client {
            watch.on_request_bytes(bytes);
        }
        pass(from, side, write_all(to.as_ref(), bytes)).await?;
        add(counter, count as u64);
        if side == Side::Task {
            watch.on_response(bytes);
        }
        bulk = count == BUFFER_BYTES;
    }

    // A draining task's node closes the connection once it has sent the response, so on a slow link
    // both arrive together. Let `leave` move the connection before the client sees that close.
    if side == Side::Task && watch.is_idle() {
        tokio::task::yield_now().await;
    }
    watch.finish(side, &to, over);
    Ok(())
}

/// Resolves when the connection must leave its task. On an abort, that is immediately. Otherwise,
/// this waits until the connection is idle and `should_move` agrees.
async fn leave(
    counted: &mut ConnectionGuard,
    watch: &Watch,
    over: &AtomicBool,
    should_move: impl Fn(&ConnectionGuard) -> bool,
) -> Ended {
    let mut is_due = false;
    loop {
        let signal = counted.signal();
        let may_move = match signal {
            DrainSignal::Abort => return Ended::Broken,
            DrainSignal::Draining => true,
            DrainSignal::Active => is_due && !over.load(Ordering::Relaxed),
        };
        if may_move && watch.is_movable() && should_move(counted) {
            return Ended::Reusable;
        }
        let is_draining = signal == DrainSignal::Draining;
        // An unreachable client never closes, and must not delay the task's stop.
        if is_draining && watch.is_complete() && should_move(counted) {
            return Ended::Done;
        }
        let is_waiting = is_draining && (watch.is_idle() || watch.is_complete());
        is_due = tokio::select! {
            biased;
            _ = counted.next_signal() => false,
            () = watch.idle.notified(), if is_draining => false,
            // The reason to stay may end without a signal.
            () = async { tokio::time::sleep(REBALANCE_INTERVAL).await }, if is_waiting => false,
            () = watch.rebalance.notified(), if !is_draining => true,
        };
    }
}

/// Relays between a client and a task, or a proxy on either side, until both finish, one fails, or
/// the connection moves. `should_move` is called between exchanges to decide on a move.
pub(super) async fn relay(
    client: &mut TcpStream,
    mut task: TcpStream,
    counted: &mut ConnectionGuard,
    watch: &Watch,
    bytes: ByteCounts<'_>,
    should_move: impl Fn(&ConnectionGuard) -> bool,
) -> Ended {
    let ((mut from_client, to_client), (mut from_task, to_task)) = (client.split(), task.split());
    watch.lock().health.clone_from(&counted.health);
    let over = AtomicBool::new(false);
    let both = async {
        let upload = async {
            let result = between(&mut from_client, to_task, Side::Client, watch, bytes.there, &over).await;
            if let Err(error) = &result {
                // Once a write has reported a reset, a read sees a regular end, which the client must not.
                over.fetch_or(error.kind() != io::ErrorKind::BrokenPipe, Ordering::Relaxed);
                let _ = Box::pin(timeout(LINGER, discard(&mut from_client))).await;
            }
            result
        };
        let download = async {
            let result = between(&mut from_task, to_client, Side::Task, watch, bytes.back, &over).await;
            if result.is_err()
                && let Some(deadline) = watch.linger_until()
            {
                Box::pin(sleep_until(deadline)).await;
            }
            result
        };
        tokio::try_join!(upload, download)
    };
    let ended = tokio::select! {
        biased;
        result = both => if result.is_ok() { Ended::Done } else { Ended::Broken },
        ended = leave(counted, watch, &over, should_move) => ended,
    };
    watch.count_for(None, Vec::new());
    if ended != Ended::Done {
        reset(&task);
    }
    ended
}

#[cfg(test)]
#[path = "copy_tests.rs"]
mod tests;
