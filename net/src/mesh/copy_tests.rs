//! Tests half-closes, resets and backpressure, between two sockets and between a socket and a
//! stream.

use std::time::Duration;

use shoal_model::{BoxFuture, TaskId};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::super::flows::Flows;
use super::*;
use crate::transport::quic::STREAM_BYTES;

/// More than the buffers between two sockets can hold.
const LARGE: usize = 64 << 20;
/// A write that takes longer than this counts as blocked.
const BLOCKED_AFTER: Duration = Duration::from_millis(300);

/// Sends the chunks of a stream in one direction.
type ChunkSender = mpsc::Sender<Result<Bytes, String>>;

/// The sending half of a mock stream, with a notification for when the receiver is dropped.
#[derive(Debug)]
struct MockTx(Option<ChunkSender>, Arc<Notify>);

impl Tx for MockTx {
    fn write(&mut self, bytes: Bytes) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let chunks = self.0.as_ref().ok_or("the stream is finished")?;
            chunks.send(Ok(bytes)).await.map_err(|_| "the reader was dropped".to_owned())
        })
    }

    fn finish(&mut self) -> Result<(), String> {
        self.0.take().map(drop).ok_or_else(|| "the stream is finished".to_owned())
    }

    fn reset(&mut self) {
        if let Some(chunks) = self.0.take() {
            tokio::spawn(async move { chunks.send(Err("reset".into())).await });
        }
    }

    fn stopped(&self) -> BoxFuture<'static, ()> {
        let gone = Arc::clone(&self.1);
        Box::pin(async move { gone.notified().await })
    }
}

/// The receiving half of a mock stream.
#[derive(Debug)]
struct MockRx(mpsc::Receiver<Result<Bytes, String>>, Arc<Notify>);

impl Drop for MockRx {
    fn drop(&mut self) {
        self.1.notify_one();
    }
}

impl Rx for MockRx {
    fn read(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, String>> {
        Box::pin(async move { self.0.recv().await.transpose() })
    }
}

fn stream() -> (MockTx, MockRx) {
    let (tx, rx) = mpsc::channel(4);
    let gone = Arc::new(Notify::new());
    (MockTx(Some(tx), Arc::clone(&gone)), MockRx(rx, gone))
}

async fn sockets() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let dialled = TcpStream::connect(listener.local_addr().unwrap());
    let (dialled, accepted) = tokio::join!(dialled, listener.accept());
    (dialled.unwrap(), accepted.unwrap().0)
}

/// Starts a relay between a task socket and a mock stream.
async fn with_stream() -> (TcpStream, MockTx, MockRx, JoinHandle<()>) {
    with_stream_and(Arc::new(UnreadLimit::new(u64::MAX))).await
}

async fn with_stream_and(unread: Arc<UnreadLimit>) -> (TcpStream, MockTx, MockRx, JoinHandle<()>) {
    let (task, near) = sockets().await;
    let ((to_task, rx), (tx, from_task)) = (stream(), stream());
    let counted = Flows::default().enter(TaskId::from_u128(1)).unwrap();
    let passes = tokio::spawn(async move {
        far(&unread, near, Box::new(tx), Box::new(rx), Bytes::new(), counted, Arc::default()).await;
    });
    (task, to_task, from_task, passes)
}

/// Starts a relay between a client socket and a local task socket.
async fn with_sockets() -> (TcpStream, TcpStream, JoinHandle<Ended>) {
    let ((client, mut front), (task, back)) = (sockets().await, sockets().await);
    let passes = tokio::spawn(async move {
        let mut counted = Flows::default().enter(TaskId::from_u128(1)).unwrap();
        let (there, back_bytes, watch) =
            (AtomicU64::default(), AtomicU64::default(), Watch::of(Arc::default()));
        let bytes = ByteCounts { there: &there, back: &back_bytes };
        let (unread, mut back) = (UnreadLimit::new(u64::MAX), Destination::Local(back));
        let ended =
            super::client(&unread, &mut front, &mut back, &mut counted, &watch, bytes, |_| false).await;
        if ended == Ended::Broken {
            reset(&front);
        }
        ended
    });
    (client, task, passes)
}

fn reset_connection(socket: TcpStream) {
    socket2::SockRef::from(&socket).set_linger(Some(Duration::ZERO)).unwrap();
}

async fn is_reset(mut socket: TcpStream) -> bool {
    socket.read(&mut [0; 8]).await.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionReset)
}

/// Returns whether `socket` is reset after any pending data has been read.
async fn is_reset_after_data(mut socket: TcpStream) -> bool {
    let ended = socket.read_to_end(&mut Vec::new()).await;
    ended.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionReset)
}

/// Reads the stream to its end.
async fn rest(rx: &mut MockRx) -> Result<Vec<u8>, String> {
    let mut all = Vec::new();
    while let Some(bytes) = rx.read().await? {
        all.extend_from_slice(&bytes);
    }
    Ok(all)
}

/// Writes until the socket blocks. Returns the number of bytes written.
async fn fill(socket: &mut TcpStream) -> usize {
    let (part, mut sent) = (vec![7; 64 << 10], 0);
    while sent < LARGE {
        match timeout(BLOCKED_AFTER, socket.write(&part)).await {
            Ok(count) => sent += count.unwrap(),
            Err(_) => break,
        }
    }
    sent
}

#[tokio::test]
async fn stream_half_close_leaves_other_direction_open() {
    let (mut task, mut to_task, mut from_task, passes) = with_stream().await;
    to_task.write(Bytes::from_static(b"all that I ask")).await.unwrap();
    to_task.finish().unwrap();
    let mut on_request_bytes = String::new();
    task.read_to_string(&mut on_request_bytes).await.unwrap();
    assert_eq!(on_request_bytes, "all that I ask");
    task.write_all(b"an answer").await.unwrap();
    drop(task);
    assert_eq!(rest(&mut from_task).await.unwrap(), b"an answer");
    passes.await.unwrap();
}

#[tokio::test]
async fn task_half_close_leaves_other_direction_open() {
    let (mut task, mut to_task, mut from_task, passes) = with_stream().await;
    task.write_all(b"no more").await.unwrap();
    task.shutdown().await.unwrap();
    assert_eq!(rest(&mut from_task).await.unwrap(), b"no more");
    to_task.write(Bytes::from_static(b"and yet")).await.unwrap();
    to_task.finish().unwrap();
    let mut received = String::new();
    task.read_to_string(&mut received).await.unwrap();
    assert_eq!(received, "and yet");
    passes.await.unwrap();
}

#[tokio::test]
async fn reset_propagates_between_stream_and_socket() {
    let (task, mut to_task, _from_task, passes) = with_stream().await;
    to_task.reset();
    assert!(is_reset(task).await, "the task should see a reset");
    passes.await.unwrap();
    let (task, _to_task, mut from_task, passes) = with_stream().await;
    reset_connection(task);
    assert!(rest(&mut from_task).await.is_err(), "the stream should end with an error");
    passes.await.unwrap();
}

#[tokio::test]
async fn half_close_and_reset_propagate_between_sockets() {
    let (mut client, mut task, passes) = with_sockets().await;
    for (from, to) in [(0, 1), (1, 0)] {
        let both = [&mut client, &mut task];
        both[from].write_all(b"the last word").await.unwrap();
        both[from].shutdown().await.unwrap();
        let mut received = String::new();
        both[to].read_to_string(&mut received).await.unwrap();
        assert_eq!(received, "the last word");
    }
    assert_eq!(passes.await.unwrap(), Ended::Done);
    let (client, task, passes) = with_sockets().await;
    reset_connection(client);
    assert!(is_reset(task).await, "the task should see a reset");
    assert_eq!(passes.await.unwrap(), Ended::Broken);
    let (client, task, passes) = with_sockets().await;
    reset_connection(task);
    assert!(is_reset(client).await, "the client should see a reset");
    assert_eq!(passes.await.unwrap(), Ended::Broken);
}

#[tokio::test]
async fn slow_reader_blocks_sender_without_data_loss() {
    let (mut task, to_task, mut from_task, passes) = with_stream().await;
    let sent = fill(&mut task).await;
    assert!(sent < LARGE, "an unread stream should block the sender, but {sent} bytes were sent");
    drop(task);
    drop(to_task);
    assert_eq!(rest(&mut from_task).await.unwrap().len(), sent);
    passes.await.unwrap();
    let (mut client, mut task, passes) = with_sockets().await;
    let sent = fill(&mut task).await;
    assert!(sent < LARGE, "a stalled client should block the sender, but {sent} bytes were sent");
    drop(task);
    let mut got = Vec::new();
    client.read_to_end(&mut got).await.unwrap();
    assert_eq!(got.len(), sent);
    drop(client);
    assert_eq!(passes.await.unwrap(), Ended::Done);
}

/// Sends to a task that does not read, until the stream blocks.
async fn fill_task(to_task: &mut MockTx) {
    let part = Bytes::from(vec![7; 64 << 10]);
    while timeout(BLOCKED_AFTER, to_task.write(part.clone())).await.is_ok() {}
}

#[tokio::test]
async fn relay_to_stalled_task_ends_when_client_leaves() {
    let (task, mut to_task, from_task, passes) = with_stream().await;
    fill_task(&mut to_task).await;
    assert!(!passes.is_finished());
    drop(from_task);
    passes.await.unwrap();
    drop(task);
}

#[tokio::test]
async fn longest_stalled_connection_is_evicted() {
    // Enough memory for one stalled connection.
    let unread = Arc::new(UnreadLimit::new(4 * u64::from(STREAM_BYTES)));
    let mut all = Vec::new();
    for _ in 0..2 {
        let mut one = with_stream_and(Arc::clone(&unread)).await;
        fill_task(&mut one.1).await;
        all.push(one);
    }
    let (second, first) = (all.pop().unwrap(), all.pop().unwrap());
    first.3.await.unwrap();
    assert!(!second.3.is_finished() && unread.aborted() == 1);
    assert!(is_reset_after_data(first.0).await, "the task should see a reset");
}

#[tokio::test]
async fn client_reset_is_detected_while_write_is_blocked() {
    let (mut client, mut front) = sockets().await;
    let ((tx, _to_task), (_from_task, rx)) = (stream(), stream());
    let passes = tokio::spawn(async move {
        let (unread, watch, bytes) = (UnreadLimit::new(u64::MAX), Watch::default(), AtomicU64::default());
        let mut counted = Flows::default().enter(TaskId::from_u128(1)).unwrap();
        let mut task = Destination::Remote(Box::new(tx), Box::new(rx), Bytes::new());
        let bytes = ByteCounts { there: &bytes, back: &bytes };
        super::client(&unread, &mut front, &mut task, &mut counted, &watch, bytes, |_| false).await
    });
    fill(&mut client).await;
    reset_connection(client);
    assert_eq!(passes.await.unwrap(), Ended::Broken);
}

const HTTP_REQUEST: &[u8] = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n";
const HTTP_RESPONSE: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nab";

#[tokio::test(start_paused = true)]
async fn time_to_first_byte_is_recorded_once_per_exchange() {
    let counters = Arc::new(PortCounters::default());
    let watch = Watch::of(Arc::clone(&counters));
    let pass = |ms| tokio::time::advance(Duration::from_millis(ms));
    for _ in 0..2 {
        let (first, rest) = HTTP_REQUEST.split_at(7);
        watch.on_request_bytes(first);
        pass(2).await;
        watch.on_request_bytes(rest);
        pass(1).await;
        watch.on_response(HTTP_RESPONSE);
        pass(10).await;
        // The rest of the body must not count as another response.
        watch.on_response(b"cd");
        pass(20).await;
    }
    let times = counters.first_byte.read();
    assert_eq!((times.count(), times.sum_us), (2, 6_000));
    // Traffic other than HTTP/1 is not timed.
    let watch = Watch::of(Arc::clone(&counters));
    watch.on_request_bytes(b"\x16\x03\x01 hello");
    watch.on_response(b"hello");
    assert_eq!(counters.first_byte.read().count(), 2);
}

/// Begins a handover while a connection has sent `request`. Returns how it ends, and after how long.
async fn handed_over(request: &[u8], response_after: Duration) -> (Ended, Duration) {
    let (flows, watch, over) = (Flows::default(), Watch::default(), AtomicBool::new(false));
    let (mut counted, started) = (flows.enter(TaskId::from_u128(1)).unwrap(), Instant::now());
    watch.on_request_bytes(request);
    flows.close(DrainSignal::Handover);
    let task = async {
        tokio::time::sleep(response_after).await;
        watch.on_response(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
        std::future::pending().await
    };
    tokio::select! {
        biased;
        ended = leave(&mut counted, &watch, &over, |_| false) => (ended, started.elapsed()),
        never = task => never,
    }
}

#[tokio::test(start_paused = true)]
async fn handover_waits_for_http_response_but_not_for_other_protocols() {
    use super::super::flows::HANDOVER_GRACE;
    let slow = HANDOVER_GRACE * 2;
    assert_eq!(handed_over(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n", slow).await, (Ended::Reusable, slow));
    assert_eq!(handed_over(b"\x16\x03\x01 TLS\r\n\r\n", slow).await, (Ended::Broken, HANDOVER_GRACE));
}
