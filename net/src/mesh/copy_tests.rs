//! Tests half-closes, resets, backpressure and moves between two sockets.

use shoal_model::TaskId;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

use super::super::flows::Flows;
use super::super::table::BackendChanges;
use super::*;

const TASK: TaskId = TaskId::from_u128(1);
/// More than the buffers between two sockets can hold.
const LARGE: usize = 64 << 20;
/// A write that takes longer than this counts as blocked.
const BLOCKED_AFTER: Duration = Duration::from_millis(300);

async fn sockets() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let dialled = TcpStream::connect(listener.local_addr().unwrap());
    let (dialled, accepted) = tokio::join!(dialled, listener.accept());
    (dialled.unwrap(), accepted.unwrap().0)
}

/// Starts a relay between a client socket and a local task socket.
async fn with_sockets() -> (TcpStream, TcpStream, JoinHandle<Ended>) {
    let ((client, mut front), (task, back)) = (sockets().await, sockets().await);
    let passes = tokio::spawn(async move {
        let mut counted = Flows::default().enter(TASK).unwrap();
        let (there, back_bytes, watch) =
            (AtomicU64::default(), AtomicU64::default(), Watch::of(Arc::default()));
        let bytes = ByteCounts { there: &there, back: &back_bytes };
        let ended = relay(&mut front, back, &mut counted, &watch, bytes, |_| false).await;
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
async fn half_close_leaves_other_direction_open() {
    for first in [0, 1] {
        let (client, task, passes) = with_sockets().await;
        let mut both = [client, task];
        for from in [first, 1 - first] {
            both[from].write_all(b"the last word").await.unwrap();
            both[from].shutdown().await.unwrap();
            let mut received = String::new();
            both[1 - from].read_to_string(&mut received).await.unwrap();
            assert_eq!(received, "the last word");
        }
        assert_eq!(passes.await.unwrap(), Ended::Done);
    }
}

#[tokio::test]
async fn reset_propagates_in_both_directions() {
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
async fn response_to_an_unfinished_upload_arrives_before_the_reset() {
    let (mut client, mut task, passes) = with_sockets().await;
    client.write_all(b"PUT / HTTP/1.1\r\nContent-Length: 999999999\r\n\r\n").await.unwrap();
    fill(&mut client).await;

    let response = b"HTTP/1.1 413 Too Large\r\n\r\n";
    task.write_all(response).await.unwrap();
    drop(task);

    let mut received = vec![0; response.len()];
    client.read_exact(&mut received).await.unwrap();
    assert_eq!(received, response);
    assert!(is_reset(client).await);
    assert_eq!(passes.await.unwrap(), Ended::Broken);
}

#[tokio::test]
async fn slow_reader_blocks_sender_without_data_loss() {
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

#[tokio::test]
async fn client_reset_is_detected_while_write_is_blocked() {
    let (mut client, _task, passes) = with_sockets().await;
    let sent = fill(&mut client).await;
    assert!(sent < LARGE && !passes.is_finished(), "a stalled task should block the sender");
    reset_connection(client);
    assert_eq!(passes.await.unwrap(), Ended::Broken);
}

const HTTP_REQUEST: &[u8] = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n";
const HTTP_RESPONSE: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nab";
const EMPTY_RESPONSE: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n";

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

const RESPONSE_TIME: Duration = Duration::from_secs(90);

/// Applies `changes` while a connection waits for the response to `request`. Returns how and when it
/// leaves its task, if it is unwilling to move until `stays_for` has passed.
async fn left(request: &[u8], changes: &BackendChanges, stays_for: Duration) -> Option<(Ended, Duration)> {
    let (flows, watch, over) = (Flows::default(), Watch::default(), AtomicBool::new(false));
    let (mut counted, started) = (flows.enter(TASK).unwrap(), Instant::now());
    watch.on_request_bytes(request);
    flows.drain(TASK);
    flows.follow(changes);
    let task = async {
        tokio::time::sleep(RESPONSE_TIME).await;
        watch.on_response(EMPTY_RESPONSE);
        tokio::time::sleep(Duration::from_secs(3_600)).await;
    };
    tokio::select! {
        biased;
        ended = leave(&mut counted, &watch, &over, |_| started.elapsed() >= stays_for) => Some((ended, started.elapsed())),
        () = task => None,
    }
}

const TLS_HELLO: &[u8] = b"\x16\x03\x01 TLS\r\n\r\n";

#[tokio::test(start_paused = true)]
async fn drain_moves_http_after_its_response_and_never_ends_other_protocols() {
    let (removed, later) =
        (BackendChanges { removed: [TASK].into(), ..BackendChanges::default() }, RESPONSE_TIME * 2);
    assert_eq!(left(HTTP_REQUEST, &removed, Duration::ZERO).await, Some((Ended::Reusable, RESPONSE_TIME)));
    assert_eq!(left(HTTP_REQUEST, &removed, later).await, Some((Ended::Reusable, later)));
    assert_eq!(left(TLS_HELLO, &removed, Duration::ZERO).await, None);
}

#[tokio::test]
async fn close_that_arrives_with_a_response_reaches_the_client_only_without_a_drain() {
    for is_draining in [true, false] {
        let ((mut client, mut front), (mut task, back)) = (sockets().await, sockets().await);
        let (flows, watch, count) = (Flows::default(), Watch::default(), AtomicU64::default());
        let mut counted = flows.enter(TASK).unwrap();
        watch.on_request_bytes(HTTP_REQUEST);
        if is_draining {
            flows.follow(&BackendChanges { removed: [TASK].into(), ..BackendChanges::default() });
        }

        task.write_all(EMPTY_RESPONSE).await.unwrap();
        task.shutdown().await.unwrap();
        while !back.ready(Interest::READABLE).await.unwrap().is_read_closed() {
            tokio::task::yield_now().await;
        }

        let serve = async {
            let bytes = ByteCounts { there: &count, back: &count };
            let ended = relay(&mut front, back, &mut counted, &watch, bytes, |_| is_draining).await;
            if ended == Ended::Reusable {
                front.write_all(b"next").await.unwrap();
            }
            drop(front);
        };
        let receive = async move {
            let mut received = Vec::new();
            client.read_to_end(&mut received).await.unwrap();
            received
        };

        let ((), received) = tokio::join!(serve, receive);
        let rest: &[u8] = if is_draining { b"next" } else { b"" };
        assert_eq!(received, [EMPTY_RESPONSE, rest].concat());
    }
}

#[tokio::test]
async fn drain_does_not_move_a_connection_that_its_task_has_closed() {
    let ((mut client, mut front), (mut task, back)) = (sockets().await, sockets().await);
    let (flows, watch, count) = (Flows::default(), Watch::default(), AtomicU64::default());
    let mut counted = flows.enter(TASK).unwrap();
    watch.on_request_bytes(HTTP_REQUEST);

    let bytes = ByteCounts { there: &count, back: &count };
    let close_then_drain = async {
        task.write_all(EMPTY_RESPONSE).await.unwrap();
        task.shutdown().await.unwrap();
        client.read_to_end(&mut Vec::new()).await.unwrap();
        flows.follow(&BackendChanges { removed: [TASK].into(), ..BackendChanges::default() });
    };

    let (ended, ()) =
        tokio::join!(relay(&mut front, back, &mut counted, &watch, bytes, |_| true), close_then_drain);
    assert_eq!(ended, Ended::Done);
}

#[tokio::test(start_paused = true)]
async fn connections_to_an_abandoned_task_end_at_once() {
    let abandoned = BackendChanges { abandoned: [TASK].into(), ..BackendChanges::default() };
    for request in [HTTP_REQUEST, TLS_HELLO] {
        assert_eq!(left(request, &abandoned, Duration::MAX).await, Some((Ended::Broken, Duration::ZERO)));
    }
}
