//! Moves bytes both ways between a socket and a socket or a stream. A side that has finished is finished on the other side
//! too, one that broke is broken; an idle connection holds no buffer.

use parking_lot::{Mutex, MutexGuard};
use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use shoal_core::task::BoxFuture;
use tokio::io::{AsyncRead as _, Interest, ReadBuf};
use tokio::net::TcpStream;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::client::{Destination, Open, reset};
use super::flows::{Counted, DrainSignal};
use super::http::{Exchanges, Side};
use super::splice;
use super::stats::{PortCounters, add};
use super::unread::Unread;
use crate::transport::{Rx, Tx};

const BUFFER_BYTES: usize = 64 << 10;
/// Once its node closes, a client that has not asked for anything yet has so long to do it.
const FIRST_MAX: Duration = Duration::from_secs(1);
/// A kept connection that is in use looks so often whether a new task should take it over.
const REVIEW_EVERY: Duration = Duration::from_secs(1);
/// Buffers that a thread keeps for the next connections.
const SPARE_MAX: usize = 64;

thread_local! {
    static SPARE: RefCell<Vec<Vec<u8>>> = const { RefCell::new(Vec::new()) };
}

/// A buffer that goes back to its thread's spare ones.
struct Buffer(Vec<u8>);

impl Buffer {
    fn take() -> Self {
        let spare = SPARE.with_borrow_mut(Vec::pop);
        Self(spare.unwrap_or_else(|| vec![0; BUFFER_BYTES]))
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        let buffer = std::mem::take(&mut self.0);
        SPARE.with_borrow_mut(|spare| {
            if spare.len() < SPARE_MAX {
                spare.push(buffer);
            }
        });
    }
}

/// Where bytes are counted, by direction.
#[derive(Clone, Copy)]
pub(super) struct ByteCounts<'a> {
    /// From the client to the task.
    pub(super) there: &'a AtomicU64,
    /// From the task to the client.
    pub(super) back: &'a AtomicU64,
}

/// Write all of it.
pub(super) async fn write_all(to: &TcpStream, mut bytes: &[u8]) -> io::Result<()> {
    // Tokio does not know yet that a socket which was just connected is writable: send without asking it.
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

/// Read what has come; none at the end. No buffer is held while nothing comes.
async fn read(from: &mut ReadHalf<'_>) -> io::Result<Option<(Buffer, usize)>> {
    loop {
        from.readable().await?;
        // Tokio also answers `Pending` once the task's budget is used up: without this line the loop would spin.
        tokio::task::consume_budget().await;
        let mut buffer = Buffer::take();
        // Not `try_read`: after a read that does not fill the buffer, `poll_read` knows that the socket is empty without
        // another one.
        let mut into = ReadBuf::new(&mut buffer.0);
        match poll_fn(|cx| Poll::Ready(Pin::new(&mut *from).poll_read(cx, &mut into))).await {
            Poll::Ready(result) => result?,
            Poll::Pending => continue,
        }
        return Ok(match into.filled().len() {
            0 => None,
            count => Some((buffer, count)),
        });
    }
}

/// Shut down sending to a side, since the other one has finished. The second time the close that follows does that.
fn finish(stream: &WriteHalf<'_>, over: &AtomicBool) {
    if !over.swap(true, Ordering::Relaxed) {
        let stream: &TcpStream = stream.as_ref();
        let _ = socket2::SockRef::from(stream).shutdown(std::net::Shutdown::Write);
    }
}

/// How a connection's part with one task ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ended {
    /// Both have finished.
    Done,
    /// One broke, or the task must stop: the client is broken off, too.
    Broken,
    /// The task takes traffic no more or has too much of it, and nothing is under way: another may go on.
    Reusable,
    /// This node takes traffic no more, and nothing is under way.
    Closed,
}

/// What is under way on a connection.
struct Rest {
    /// Nothing: it is between two exchanges.
    is_idle: bool,
    /// Nothing, and there never was anything.
    is_fresh: bool,
    /// Nothing, and nothing will be: a side has finished, and the other one need not say so, too.
    is_over: bool,
}

/// Follows the HTTP exchanges on a connection, which may go on with another task between two of them.
#[derive(Debug, Default)]
pub(super) struct Watch {
    followed: Mutex<Followed>,
    /// Notified when nothing is under way any more.
    idle: Notify,
    /// The same, but once in [`REVIEW_EVERY`] at most.
    review: Notify,
    /// Where the time to the first byte of an answer is counted.
    counters: Option<Arc<PortCounters>>,
}

#[derive(Debug, Default)]
struct Followed {
    exchanges: Exchanges,
    /// Since when an answer is waited for of which nothing has come.
    asked_at: Option<Instant>,
    /// None until the first answer has ended.
    reviewed_at: Option<Instant>,
    /// Of the task that has the connection, if that is one of this node.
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
    /// Of a connection to a published port.
    pub(super) fn of(counters: Arc<PortCounters>) -> Self {
        Self { counters: Some(counters), ..Self::default() }
    }

    /// What passes from now on is counted for this task, too.
    pub(super) fn count_for(&self, task: Option<Arc<PortCounters>>) {
        self.lock().task = task;
    }

    fn lock(&self) -> MutexGuard<'_, Followed> {
        self.followed.lock()
    }

    fn asked(&self, bytes: &[u8]) {
        let mut followed = self.lock();
        if followed.exchanges.is_idle() {
            followed.asked_at = Some(Instant::now());
        }
        followed.exchanges.asked(bytes);
        followed.count(Side::Client, bytes.len() as u64);
    }

    /// With `finished`, one side has shut down its sending.
    fn rest(&self, finished: bool) -> Rest {
        let followed = self.lock();
        let exchanges = &followed.exchanges;
        Rest {
            is_idle: exchanges.is_idle(),
            is_fresh: exchanges.is_fresh(),
            is_over: finished && exchanges.is_answered(),
        }
    }

    /// Shut down sending to a side, since the other one has finished.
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

    fn answered(&self, bytes: &[u8]) {
        let mut followed = self.lock();
        followed.exchanges.answered(bytes);
        followed.count(Side::Task, bytes.len() as u64);
        // Without HTTP it is not known which bytes are an answer.
        if followed.exchanges.is_opaque() {
            return;
        }
        let now = Instant::now();
        let asked_at = followed.asked_at.take_if(|_| !bytes.is_empty());
        let answers = followed.exchanges.take_answers();
        for counters in self.counters.iter().chain(&followed.task) {
            if let Some(asked_at) = asked_at {
                counters.first_byte.record(now - asked_at);
            }
            add(&counters.answers, answers.all);
            add(&counters.errors, answers.errors);
        }
        if followed.exchanges.is_idle() {
            self.idle.notify_one();
            if !bytes.is_empty() && now - *followed.reviewed_at.get_or_insert(now) >= REVIEW_EVERY {
                followed.reviewed_at = Some(now);
                self.review.notify_one();
            }
        }
    }
}

/// Pass on what came from one side, unless the client breaks off meanwhile: the other side may take nothing for as long as it likes.
/// What a task said before it broke off is still passed on.
async fn pass<T, E>(
    from: &ReadHalf<'_>,
    side: Side,
    passing: impl Future<Output = Result<T, E>>,
) -> Result<T, ()> {
    tokio::select! {
        biased;
        passed = passing => passed.map_err(|_| ()),
        _ = from.ready(Interest::ERROR), if side == Side::Client => Err(()),
    }
}

/// From socket to socket. The kernel splices bulk, except for bytes that the HTTP parser must see.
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
        // A request is parsed before it is sent, since it begins an exchange; an answer after it, since it may end one.
        if side == Side::Client {
            watch.asked(bytes);
        }
        pass(&from, side, write_all(to.as_ref(), bytes)).await?;
        add(counter, count as u64);
        if side == Side::Task {
            watch.answered(bytes);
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
            Side::Client => watch.asked(&buffer.0[..count]),
            Side::Task => watch.answered(&buffer.0[..count]),
        }
        let bytes = Bytes::copy_from_slice(&buffer.0[..count]);
        drop(buffer);
        pass(&from, side, tx.write(bytes)).await?;
        add(counter, count as u64);
    }
    over.store(true, Ordering::Relaxed);
    tx.finish().map_err(|_| ())
}

/// With `given_up`, which returns once the other node has given the connection up.
async fn from_stream(
    (first, rx): (Bytes, &mut dyn Rx),
    side: Side,
    to: WriteHalf<'_>,
    (unread, mut given_up): (&Unread, BoxFuture<'static, ()>),
    watch: &Watch,
    counter: &AtomicU64,
    over: &AtomicBool,
) -> Result<(), ()> {
    let mut next = Some(first);
    while let Some(bytes) = next {
        if side == Side::Client && !bytes.is_empty() {
            watch.asked(&bytes);
        }
        unread.write(to.as_ref(), &bytes, &mut given_up).await?;
        add(counter, bytes.len() as u64);
        if side == Side::Task {
            watch.answered(&bytes);
        }
        next = rx.read().await.map_err(|_| ())?;
    }
    watch.finish(&to, over);
    Ok(())
}

/// Returns when the connection has to leave its task: at once, or when nothing is under way.
async fn leave(
    counted: &mut Counted,
    watch: &Watch,
    over: &AtomicBool,
    is_relieved: impl Fn(&Counted) -> bool,
) -> Ended {
    let mut signal = counted.signal();
    // Until when a client may begin though the node closes.
    let mut first_by = None;
    loop {
        if signal == DrainSignal::Active {
            tokio::select! {
                biased;
                next = counted.next_signal() => signal = next,
                () = watch.review.notified() => {
                    if !over.load(Ordering::Relaxed) && watch.rest(false).is_idle && is_relieved(counted) {
                        return Ended::Reusable;
                    }
                }
            }
            continue;
        }
        let rest = watch.rest(over.load(Ordering::Relaxed));
        match signal {
            DrainSignal::Abort => return Ended::Broken,
            DrainSignal::Draining if rest.is_idle => return Ended::Reusable,
            DrainSignal::Active | DrainSignal::Draining => {}
            DrainSignal::Closing => {
                let first_by = *first_by.get_or_insert_with(|| Instant::now() + FIRST_MAX);
                let is_waited_for = rest.is_fresh && Instant::now() < first_by;
                if rest.is_over || rest.is_idle && !is_waited_for {
                    return Ended::Closed;
                }
            }
        }
        tokio::select! {
            biased;
            next = counted.next_signal() => signal = next,
            () = watch.idle.notified() => {}
            () = until(first_by.filter(|_| rest.is_fresh)) => {}
        }
    }
}

/// Returns at this time; never if there is none.
async fn until(time: Option<Instant>) {
    match time {
        Some(time) => tokio::time::sleep_until(time).await,
        None => std::future::pending().await,
    }
}

/// Between a client and a task, until both have finished, one broke, the task must stop, or another may go on.
/// `is_relieved` is asked now and then between two exchanges whether another should.
pub(super) async fn client(
    unread: &Unread,
    socket: &mut TcpStream,
    upstream: &mut Destination<TcpStream>,
    counted: &mut Counted,
    watch: &Watch,
    bytes: ByteCounts<'_>,
    is_relieved: impl Fn(&Counted) -> bool,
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
                // A task that has ended may have answered all the same: its client gets that, however slowly.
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
        ended = leave(counted, watch, &over, is_relieved) => ended,
    };
    match (ended, upstream) {
        (Ended::Done, _) => {}
        (_, Destination::Local(task)) => reset(task),
        (Ended::Broken, Destination::Remote(tx, ..)) => tx.reset(),
        // It has nothing under way: a plain end is enough.
        (Ended::Reusable | Ended::Closed, Destination::Remote(tx, ..)) => drop(tx.finish()),
    }
    ended
}

/// Between a task of this node and the stream of another node, whose client it is.
pub(super) async fn far(
    unread: &Unread,
    mut task: TcpStream,
    mut tx: Box<dyn Tx>,
    mut rx: Box<dyn Rx>,
    first: Bytes,
    mut counted: Counted,
    counters: Arc<PortCounters>,
) {
    // Here the exchanges are only counted: it is the client's node that moves a connection between two of them.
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
    let ended = tokio::select! {
        biased;
        result = both => result.is_ok(),
        () = counted.cut() => false,
    };
    if !ended {
        reset(&task);
        tx.reset();
    }
}

#[cfg(test)]
#[path = "copy_tests.rs"]
mod tests;
