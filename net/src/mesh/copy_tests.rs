//! Ends, resets and slow readers, between sockets and between a socket and a stream.

use std::time::Duration;

use shoal_core::model::TaskId;
use shoal_core::task::BoxFuture;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::super::flows::Flows;
use super::*;
use crate::quic::STREAM_BYTES;

/// More than all buffers between two sockets hold.
const LARGE: usize = 64 << 20;
/// A write that takes longer is blocked.
const STANDS: Duration = Duration::from_millis(300);

/// Sends the chunks of a stream in one direction.
type ChunkSender = mpsc::Sender<Result<Bytes, String>>;

/// A stream's sending half, and what tells it that the other one is gone.
#[derive(Debug)]
struct Sends(Option<ChunkSender>, Arc<Notify>);

impl Tx for Sends {
    fn write(&mut self, bytes: Bytes) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let chunks = self.0.as_ref().ok_or("it has finished")?;
            chunks.send(Ok(bytes)).await.map_err(|_| "nobody reads".to_owned())
        })
    }

    fn finish(&mut self) -> Result<(), String> {
        self.0.take().map(drop).ok_or_else(|| "it has finished".to_owned())
    }

    fn reset(&mut self) {
        if let Some(chunks) = self.0.take() {
            tokio::spawn(async move { chunks.send(Err("broken off".into())).await });
        }
    }

    fn stopped(&self) -> BoxFuture<'static, ()> {
        let gone = Arc::clone(&self.1);
        Box::pin(async move { gone.notified().await })
    }
}

/// A stream's receiving half.
#[derive(Debug)]
struct Receives(mpsc::Receiver<Result<Bytes, String>>, Arc<Notify>);

impl Drop for Receives {
    fn drop(&mut self) {
        self.1.notify_one();
    }
}

impl Rx for Receives {
    fn read(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, String>> {
        Box::pin(async move { self.0.recv().await.transpose() })
    }
}

fn stream() -> (Sends, Receives) {
    let (tx, rx) = mpsc::channel(4);
    let gone = Arc::new(Notify::new());
    (Sends(Some(tx), Arc::clone(&gone)), Receives(rx, gone))
}

async fn sockets() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let dialled = TcpStream::connect(listener.local_addr().unwrap());
    let (dialled, accepted) = tokio::join!(dialled, listener.accept());
    (dialled.unwrap(), accepted.unwrap().0)
}

/// A task and the stream that leads to it.
async fn with_stream() -> (TcpStream, Sends, Receives, JoinHandle<()>) {
    with_stream_and(Arc::new(Unread::new(u64::MAX))).await
}

async fn with_stream_and(unread: Arc<Unread>) -> (TcpStream, Sends, Receives, JoinHandle<()>) {
    let (task, near) = sockets().await;
    let ((to_task, rx), (tx, from_task)) = (stream(), stream());
    let counted = Flows::default().enter(TaskId::from_u128(1)).unwrap();
    let passes = tokio::spawn(async move {
        far(&unread, near, Box::new(tx), Box::new(rx), Bytes::new(), counted, Arc::default()).await;
    });
    (task, to_task, from_task, passes)
}

/// A client and a task of its own node.
async fn with_sockets() -> (TcpStream, TcpStream, JoinHandle<Ended>) {
    let ((client, mut front), (task, back)) = (sockets().await, sockets().await);
    let passes = tokio::spawn(async move {
        let mut counted = Flows::default().enter(TaskId::from_u128(1)).unwrap();
        let (there, back_bytes, watch) =
            (AtomicU64::default(), AtomicU64::default(), Watch::of(Arc::default()));
        let bytes = ByteCounts { there: &there, back: &back_bytes };
        let (unread, mut back) = (Unread::new(u64::MAX), Destination::Local(back));
        let ended =
            super::client(&unread, &mut front, &mut back, &mut counted, &watch, bytes, |_| false).await;
        if ended == Ended::Broken {
            reset(&front);
        }
        ended
    });
    (client, task, passes)
}

fn break_off(socket: TcpStream) {
    socket2::SockRef::from(&socket).set_linger(Some(Duration::ZERO)).unwrap();
}

async fn is_broken(mut socket: TcpStream) -> bool {
    socket.read(&mut [0; 8]).await.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionReset)
}

/// The same, after what had come.
async fn is_broken_after_all(mut socket: TcpStream) -> bool {
    let ended = socket.read_to_end(&mut Vec::new()).await;
    ended.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionReset)
}

/// Read to the end.
async fn rest(rx: &mut Receives) -> Result<Vec<u8>, String> {
    let mut all = Vec::new();
    while let Some(bytes) = rx.read().await? {
        all.extend_from_slice(&bytes);
    }
    Ok(all)
}

/// Write until nothing more goes, and tell how much did.
async fn fill(socket: &mut TcpStream) -> usize {
    let (part, mut sent) = (vec![7; 64 << 10], 0);
    while sent < LARGE {
        match timeout(STANDS, socket.write(&part)).await {
            Ok(count) => sent += count.unwrap(),
            Err(_) => break,
        }
    }
    sent
}

#[tokio::test]
async fn a_streams_end_leaves_the_other_direction_open() {
    let (mut task, mut to_task, mut from_task, passes) = with_stream().await;
    to_task.write(Bytes::from_static(b"all that I ask")).await.unwrap();
    to_task.finish().unwrap();
    let mut asked = String::new();
    task.read_to_string(&mut asked).await.unwrap();
    assert_eq!(asked, "all that I ask");
    task.write_all(b"an answer").await.unwrap();
    drop(task);
    assert_eq!(rest(&mut from_task).await.unwrap(), b"an answer");
    passes.await.unwrap();
}

#[tokio::test]
async fn a_tasks_end_leaves_the_other_direction_open() {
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
async fn a_reset_stays_one_on_a_stream() {
    let (task, mut to_task, _from_task, passes) = with_stream().await;
    to_task.reset();
    assert!(is_broken(task).await, "the task saw no reset");
    passes.await.unwrap();
    let (task, _to_task, mut from_task, passes) = with_stream().await;
    break_off(task);
    assert!(rest(&mut from_task).await.is_err(), "the stream ended as if all were well");
    passes.await.unwrap();
}

#[tokio::test]
async fn ends_and_resets_pass_between_sockets() {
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
    break_off(client);
    assert!(is_broken(task).await, "the task saw no reset");
    assert_eq!(passes.await.unwrap(), Ended::Broken);
    let (client, task, passes) = with_sockets().await;
    break_off(task);
    assert!(is_broken(client).await, "the client saw no reset");
    assert_eq!(passes.await.unwrap(), Ended::Broken);
}

#[tokio::test]
async fn who_does_not_read_stops_the_sender_and_loses_nothing() {
    let (mut task, to_task, mut from_task, passes) = with_stream().await;
    let sent = fill(&mut task).await;
    assert!(sent < LARGE, "{sent} bytes went to a stream that nobody reads");
    drop(task);
    drop(to_task);
    assert_eq!(rest(&mut from_task).await.unwrap().len(), sent);
    passes.await.unwrap();
    let (mut client, mut task, passes) = with_sockets().await;
    let sent = fill(&mut task).await;
    assert!(sent < LARGE, "{sent} bytes went to a client that does not read");
    drop(task);
    let mut got = Vec::new();
    client.read_to_end(&mut got).await.unwrap();
    assert_eq!(got.len(), sent);
    drop(client);
    assert_eq!(passes.await.unwrap(), Ended::Done);
}

/// Send until the task, which does not read, takes no more.
async fn fill_task(to_task: &mut Sends) {
    let part = Bytes::from(vec![7; 64 << 10]);
    while timeout(STANDS, to_task.write(part.clone())).await.is_ok() {}
}

#[tokio::test]
async fn a_task_that_does_not_read_is_left_once_the_client_has_given_up() {
    let (task, mut to_task, from_task, passes) = with_stream().await;
    fill_task(&mut to_task).await;
    assert!(!passes.is_finished());
    drop(from_task);
    passes.await.unwrap();
    drop(task);
}

#[tokio::test]
async fn whoever_has_read_nothing_for_the_longest_gives_way_to_others() {
    // Memory for one of them.
    let unread = Arc::new(Unread::new(4 * u64::from(STREAM_BYTES)));
    let mut all = Vec::new();
    for _ in 0..2 {
        let mut one = with_stream_and(Arc::clone(&unread)).await;
        fill_task(&mut one.1).await;
        all.push(one);
    }
    let (second, first) = (all.pop().unwrap(), all.pop().unwrap());
    first.3.await.unwrap();
    assert!(!second.3.is_finished() && unread.broken_off() == 1);
    assert!(is_broken_after_all(first.0).await, "the task saw no reset");
}

#[tokio::test]
async fn a_client_that_broke_off_is_noticed_though_nobody_takes_what_it_sent() {
    let (mut client, mut front) = sockets().await;
    let ((tx, _to_task), (_from_task, rx)) = (stream(), stream());
    let passes = tokio::spawn(async move {
        let (unread, watch, bytes) = (Unread::new(u64::MAX), Watch::default(), AtomicU64::default());
        let mut counted = Flows::default().enter(TaskId::from_u128(1)).unwrap();
        let mut task = Destination::Remote(Box::new(tx), Box::new(rx), Bytes::new());
        let bytes = ByteCounts { there: &bytes, back: &bytes };
        super::client(&unread, &mut front, &mut task, &mut counted, &watch, bytes, |_| false).await
    });
    fill(&mut client).await;
    break_off(client);
    assert_eq!(passes.await.unwrap(), Ended::Broken);
}

const ASK: &[u8] = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n";
const ANSWER: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nab";

#[tokio::test(start_paused = true)]
async fn the_time_to_an_answers_first_byte_is_counted_once_for_each_exchange() {
    let counters = Arc::new(PortCounters::default());
    let watch = Watch::of(Arc::clone(&counters));
    let pass = |ms| tokio::time::advance(Duration::from_millis(ms));
    for _ in 0..2 {
        let (first, rest) = ASK.split_at(7);
        watch.asked(first);
        pass(2).await;
        watch.asked(rest);
        pass(1).await;
        watch.answered(ANSWER);
        pass(10).await;
        // The rest of it is no other answer.
        watch.answered(b"cd");
        pass(20).await;
    }
    let times = counters.first_byte.read();
    assert_eq!((times.count(), times.sum_us), (2, 6_000));
    // Without HTTP/1 nothing is timed.
    let watch = Watch::of(Arc::clone(&counters));
    watch.asked(b"\x16\x03\x01 hello");
    watch.answered(b"hello");
    assert_eq!(counters.first_byte.read().count(), 2);
}
