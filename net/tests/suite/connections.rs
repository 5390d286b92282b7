//! Tests of the connection and stream behavior that every transport must provide.

use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use shoal_model::Role;
use shoal_net::CallError;
use shoal_net::limits::admission::Admission;
use shoal_net::pki::Proof;
use shoal_net::pki::identity::Credentials;
use shoal_net::runtime::task_scope::Scope;
use shoal_net::transport::{
    Closed, Connection, Dial, ExpectedPeer, PresentedCertificate, Rx, STREAMS_MAX, Stream, Transport,
};
use shoal_wire::Protocol;
use tokio::time::{sleep, timeout};

use crate::support::*;

/// Long enough for anything to arrive on a healthy connection.
const TEST_TIMEOUT: Duration = Duration::from_secs(2);
/// A future that is still pending after this time counts as blocked.
const BLOCKED_AFTER: Duration = Duration::from_millis(200);
/// Time within which a silent peer must be detected as dead.
const SILENCE: Duration = Duration::from_secs(8);

/// A listening manager and a worker connected to it. `near` is the worker's end and `far` the
/// manager's.
struct Pair {
    world: World,
    manager: Arc<dyn Transport>,
    worker: Arc<dyn Transport>,
    /// Runs all of the manager's tasks.
    scope: Scope,
    near: Arc<dyn Connection>,
    far: Arc<dyn Connection>,
}

fn identity(credentials: &Credentials) -> PresentedCertificate {
    PresentedCertificate::Identity(*credentials.identity())
}

fn dial(addr: SocketAddr, credentials: Arc<Credentials>) -> Dial {
    let (expected, proof) = (ExpectedPeer::Role(Role::Manager), Proof::Certificate(credentials));
    Dial { addr, protocol: Protocol::Control, expected, proof }
}

async fn accepted(transport: &Arc<dyn Transport>) -> Arc<dyn Connection> {
    let connection = transport.accept(&Admission::default()).await.unwrap().handshake.await.unwrap();
    connection.trust(shoal_net::transport::access::allowance(Some(Role::Manager), Protocol::Control));
    connection
}

async fn pair(test_net: &Arc<dyn TestNetwork>) -> Pair {
    let world = World::new(test_net);
    let (one, two) = (world.credentials(1, Role::Manager), world.credentials(2, Role::Worker));
    let scope = Scope::new();
    let manager = world.transport(scope.clone(), Some(&one));
    let worker = world.transport(Scope::new(), Some(&two));
    let dialled = worker.dial(dial(manager.local_addr().unwrap(), two));
    let (near, far) = tokio::join!(dialled, accepted(&manager));
    Pair { world, manager, worker, scope, near: near.unwrap(), far }
}

/// Opens a stream, sends one byte on it and returns both ends.
async fn stream(near: &Arc<dyn Connection>, far: &Arc<dyn Connection>) -> (Stream, Stream) {
    let (mut tx, rx) = near.open().await.unwrap();
    tx.write(vec![0].into()).await.unwrap();
    let (far_tx, mut far_rx) = with_timeout(far.accept()).await.unwrap();
    assert_eq!(with_timeout(far_rx.read()).await.unwrap().unwrap(), [0].as_slice());
    ((tx, rx), (far_tx, far_rx))
}

async fn with_timeout<T>(work: impl Future<Output = T>) -> T {
    timeout(TEST_TIMEOUT, work).await.expect("the operation should finish before the test timeout")
}

async fn waits<T>(work: impl Future<Output = T>) -> bool {
    timeout(BLOCKED_AFTER, work).await.is_err()
}

async fn until(most: Duration, what: &str, mut holds: impl FnMut() -> bool) {
    let wait = async {
        while !holds() {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(most, wait).await.unwrap_or_else(|_| panic!("expected before the timeout: {what}"));
}

async fn all(rx: &mut Box<dyn Rx>) -> Result<Vec<u8>, String> {
    let mut all = Vec::new();
    while let Some(bytes) = rx.read().await? {
        all.extend_from_slice(&bytes);
    }
    Ok(all)
}

pub async fn both_ends_see_peer_identity(test_net: Arc<dyn TestNetwork>) {
    let pair = pair(&test_net).await;
    assert_eq!(pair.near.presented(), identity(&pair.world.credentials(1, Role::Manager)));
    assert_eq!(pair.far.presented(), identity(&pair.world.credentials(2, Role::Worker)));
    assert_eq!(pair.near.remote(), pair.manager.local_addr().unwrap());
    assert_eq!(pair.far.remote(), pair.worker.local_addr().unwrap());
    for connection in [&pair.near, &pair.far] {
        assert_eq!((connection.protocol(), connection.closed()), (Some(Protocol::Control), None));
    }
    assert_eq!((pair.manager.open_connections(), pair.worker.open_connections()), (1, 1));
    // A caller without a certificate is anonymous, but still verifies the server.
    let pin = shoal_net::pki::sha256(&pair.world.ca.to_root_ca().cert_der);
    let (addr, expected) = (pair.manager.local_addr().unwrap(), ExpectedPeer::Role(Role::Manager));
    let dialled =
        pair.worker.dial(Dial { addr, protocol: Protocol::Join, expected, proof: Proof::Pinned(pin) });
    let (near, far) = tokio::join!(dialled, accepted(&pair.manager));
    let near = near.unwrap();
    assert_eq!((near.presented(), far.presented()), (pair.near.presented(), PresentedCertificate::Nothing));
    assert_eq!(far.protocol(), Some(Protocol::Join));
    assert!(near.id() != pair.near.id() && far.id() != pair.far.id());
}

pub async fn stream_delivers_data_in_order_then_eof(test_net: Arc<dyn TestNetwork>) {
    let pair = pair(&test_net).await;
    let ((mut tx, _rx), (_far_tx, mut far_rx)) = stream(&pair.near, &pair.far).await;
    let pieces: Vec<Vec<u8>> = (0..200u8).map(|at| vec![at; usize::from(at) * 50]).collect();
    let written = pieces.concat();
    let write = async {
        for piece in pieces {
            tx.write(piece.into()).await.unwrap();
        }
        tx.finish().unwrap();
    };
    let ((), read) = with_timeout(async { tokio::join!(write, all(&mut far_rx)) }).await;
    assert_eq!(read.unwrap(), written);
    assert_eq!(with_timeout(far_rx.read()).await, Ok(None), "reading after EOF should return EOF again");
}

pub async fn dropping_sender_finishes_only_its_direction(test_net: Arc<dyn TestNetwork>) {
    let pair = pair(&test_net).await;
    let ((tx, mut rx), (mut far_tx, mut far_rx)) = stream(&pair.near, &pair.far).await;
    drop(tx);
    assert_eq!(with_timeout(far_rx.read()).await, Ok(None));
    far_tx.write(vec![5].into()).await.unwrap();
    assert_eq!(with_timeout(rx.read()).await.unwrap().unwrap(), [5].as_slice());
    // Dropping a stream without writing also delivers EOF.
    drop(pair.near.open().await.unwrap());
    let (_, mut far_rx) = with_timeout(pair.far.accept()).await.unwrap();
    assert_eq!(with_timeout(far_rx.read()).await, Ok(None));
}

pub async fn write_after_finish_fails(test_net: Arc<dyn TestNetwork>) {
    let pair = pair(&test_net).await;
    let ((mut tx, _rx), (_far_tx, mut far_rx)) = stream(&pair.near, &pair.far).await;
    tx.finish().unwrap();
    assert!(tx.finish().is_err());
    assert!(tx.write(vec![1].into()).await.is_err());
    assert_eq!(with_timeout(far_rx.read()).await, Ok(None));
}

pub async fn read_and_accept_are_cancel_safe(test_net: Arc<dyn TestNetwork>) {
    let pair = pair(&test_net).await;
    let ((mut tx, _rx), (_far_tx, mut far_rx)) = stream(&pair.near, &pair.far).await;
    let mut read = Vec::new();
    for at in 1..=50u8 {
        tx.write(vec![at].into()).await.unwrap();
        while let Ok(bytes) = timeout(Duration::from_micros(300), far_rx.read()).await {
            read.extend_from_slice(&bytes.unwrap().unwrap());
        }
    }
    drop(tx);
    read.extend(with_timeout(all(&mut far_rx)).await.unwrap());
    assert_eq!(read, (1..=50).collect::<Vec<u8>>());
    // Cancelling `accept` does not lose a stream either.
    assert!(waits(pair.far.accept()).await);
    stream(&pair.near, &pair.far).await;
}

pub async fn write_blocks_until_peer_reads(test_net: Arc<dyn TestNetwork>) {
    let pair = pair(&test_net).await;
    let ((mut tx, _rx), (_far_tx, mut far_rx)) = stream(&pair.near, &pair.far).await;
    let piece = vec![7; 64 << 10];
    let mut written = 0;
    while !waits(tx.write(piece.clone().into())).await {
        written += piece.len();
        assert!(written < 64 << 20, "writes should eventually block");
    }
    let read = async {
        let mut read = 0;
        while read < written {
            read += far_rx.read().await.unwrap().unwrap().len();
        }
    };
    let write = async { tx.write(piece.clone().into()).await.unwrap() };
    with_timeout(async { tokio::join!(read, write) }).await;
    // A blocked stream does not block other streams.
    while !waits(tx.write(piece.clone().into())).await {}
    stream(&pair.near, &pair.far).await;
}

pub async fn write_fails_after_reader_is_dropped(test_net: Arc<dyn TestNetwork>) {
    let pair = pair(&test_net).await;
    let ((mut tx, mut rx), (mut far_tx, far_rx)) = stream(&pair.near, &pair.far).await;
    drop(far_rx);
    let write = async {
        while tx.write(vec![1].into()).await.is_ok() {
            sleep(Duration::from_millis(10)).await
        }
    };
    with_timeout(write).await;
    // The opposite direction still works.
    far_tx.write(vec![5].into()).await.unwrap();
    assert_eq!(with_timeout(rx.read()).await.unwrap().unwrap(), [5].as_slice());
    // A write that is blocked by flow control fails too.
    let ((mut tx, _rx), (_far_tx, far_rx)) = stream(&pair.near, &pair.far).await;
    let write = async { while tx.write(vec![1; 64 << 10].into()).await.is_ok() {} };
    let let_go = async {
        sleep(BLOCKED_AFTER).await;
        drop(far_rx);
    };
    with_timeout(async { tokio::join!(write, let_go) }).await;
}

pub async fn streams_are_accepted_in_open_order(test_net: Arc<dyn TestNetwork>) {
    let pair = pair(&test_net).await;
    let mut open = Vec::new();
    for at in 0..50u8 {
        let (mut tx, rx) = pair.near.open().await.unwrap();
        tx.write(vec![at].into()).await.unwrap();
        open.push((tx, rx));
    }
    for at in 0..50u8 {
        let (_, mut rx) = with_timeout(pair.far.accept()).await.unwrap();
        assert_eq!(with_timeout(rx.read()).await.unwrap().unwrap(), [at].as_slice());
    }
}

pub async fn open_blocks_at_stream_limit(test_net: Arc<dyn TestNetwork>) {
    let pair = pair(&test_net).await;
    let (mut near, mut far) = (Vec::new(), Vec::new());
    for _ in 0..STREAMS_MAX {
        let (one, other) = stream(&pair.near, &pair.far).await;
        near.push(one);
        far.push(other);
    }
    assert!(waits(pair.near.open()).await);
    // Stream credit is returned in batches, so close many streams.
    far.truncate(STREAMS_MAX / 2);
    assert!(
        waits(pair.near.open()).await,
        "streams closed on only one side should still count toward the limit"
    );
    near.truncate(STREAMS_MAX / 2);
    with_timeout(pair.near.open()).await.unwrap();
}

pub async fn peer_receives_close_code_and_reason(test_net: Arc<dyn TestNetwork>) {
    let pair = pair(&test_net).await;
    let ((mut tx, mut rx), (mut far_tx, mut far_rx)) = stream(&pair.near, &pair.far).await;
    let closed = Closed::ByPeer { code: 7, why: "enough".into() };
    pair.near.close(7, "enough");
    pair.near.close(8, "again");
    let why = with_timeout(async { tokio::join!(pair.far.accept(), far_rx.read()) }).await;
    assert_eq!(why.0.unwrap_err(), closed);
    assert!(why.1.is_err());
    assert_eq!(pair.far.closed(), Some(closed.clone()));
    assert_eq!(pair.far.open().await.unwrap_err(), closed);
    assert!(far_tx.write(vec![1].into()).await.is_err());
    // The side that closed the connection reports `Broken`.
    assert!(matches!(pair.near.closed(), Some(Closed::Broken(_))), "{:?}", pair.near.closed());
    assert!(matches!(pair.near.open().await, Err(Closed::Broken(_))));
    assert!(matches!(pair.near.accept().await, Err(Closed::Broken(_))));
    assert!(tx.write(vec![1].into()).await.is_err() && rx.read().await.is_err());
    until(TEST_TIMEOUT, "no connection is open", || {
        pair.manager.open_connections() + pair.worker.open_connections() == 0
    })
    .await;
}

pub async fn data_received_before_close_stays_readable(test_net: Arc<dyn TestNetwork>) {
    let pair = pair(&test_net).await;
    let (mut tx, _rx) = pair.near.open().await.unwrap();
    tx.write(vec![5].into()).await.unwrap();
    tx.finish().unwrap();
    sleep(BLOCKED_AFTER).await;
    pair.near.close(0, "");
    until(TEST_TIMEOUT, "the peer to see the close", || pair.far.closed().is_some()).await;
    let (_, mut far_rx) = pair.far.accept().await.unwrap();
    assert_eq!(all(&mut far_rx).await.unwrap(), [5]);
    assert!(pair.far.accept().await.is_err());
}

pub async fn connection_closes_when_last_handle_is_dropped(test_net: Arc<dyn TestNetwork>) {
    let Pair { near, far, worker, .. } = pair(&test_net).await;
    let ((mut tx, rx), (_far_tx, mut far_rx)) = stream(&near, &far).await;
    drop(near);
    assert!(waits(far.accept()).await, "an open stream should keep the connection alive");
    tx.write(vec![5].into()).await.unwrap();
    assert_eq!(with_timeout(far_rx.read()).await.unwrap().unwrap(), [5].as_slice());
    drop((tx, rx));
    assert_eq!(with_timeout(far.accept()).await.unwrap_err(), Closed::ByPeer { code: 0, why: String::new() });
    until(TEST_TIMEOUT, "no connection is open", || worker.open_connections() == 0).await;
}

pub async fn received_packet_counter_increases_on_both_ends(test_net: Arc<dyn TestNetwork>) {
    let pair = pair(&test_net).await;
    let ((mut tx, _rx), _far) = stream(&pair.near, &pair.far).await;
    sleep(BLOCKED_AFTER).await;
    let before = (pair.near.heard(), pair.far.heard());
    tx.write(vec![1].into()).await.unwrap();
    // The sender gets an acknowledgement, which counts, too.
    until(TEST_TIMEOUT, "both sides to receive packets", || {
        pair.near.heard() > before.0 && pair.far.heard() > before.1
    })
    .await;
}

pub async fn cancelled_dial_leaves_no_connection(test_net: Arc<dyn TestNetwork>) {
    let pair = pair(&test_net).await;
    let credentials = pair.world.credentials(2, Role::Worker);
    assert!(waits(pair.worker.dial(dial(test_net.blackhole_addr(), credentials))).await);
    until(TEST_TIMEOUT, "the connection to be removed", || pair.worker.open_connections() == 1).await;
}

pub async fn server_without_certificate_accepts_no_connections(test_net: Arc<dyn TestNetwork>) {
    let pair = pair(&test_net).await;
    let credentials = pair.world.credentials(2, Role::Worker);
    let at = pair.manager.local_addr().unwrap();
    pair.manager.set_server(None).unwrap();
    let mut dialled = pair.worker.dial(dial(at, credentials));
    assert!(waits(&mut dialled).await, "the dial should stay pending while no peer responds");
    // Existing connections keep working.
    stream(&pair.near, &pair.far).await;
    pair.manager.set_server(Some(&pair.world.credentials(1, Role::Manager))).unwrap();
    let (near, far) = with_timeout(async { tokio::join!(dialled, accepted(&pair.manager)) }).await;
    stream(&near.unwrap(), &far).await;
}

pub async fn closed_transport_notifies_peers_and_rejects_dials(test_net: Arc<dyn TestNetwork>) {
    let pair = pair(&test_net).await;
    pair.manager.close(3, "enough").await;
    let closed = Closed::ByPeer { code: 3, why: "enough".into() };
    assert_eq!(with_timeout(pair.near.accept()).await.unwrap_err(), closed);
    assert!(with_timeout(pair.manager.accept(&Admission::default())).await.is_none());
    assert!(matches!(pair.far.closed(), Some(Closed::Broken(_))));
    let (worker, manager) = (pair.worker.local_addr().unwrap(), pair.manager.local_addr().unwrap());
    let credentials = pair.world.credentials(1, Role::Manager);
    let rejected = with_timeout(pair.manager.dial(dial(worker, credentials))).await;
    assert!(matches!(rejected, Err(CallError::Unreachable(_))), "{rejected:?}");
    let credentials = pair.world.credentials(2, Role::Worker);
    let rejected = with_timeout(pair.worker.dial(dial(manager, credentials))).await;
    assert!(matches!(rejected, Err(CallError::Unreachable(_))), "{rejected:?}");
    until(TEST_TIMEOUT, "no connection is open", || {
        pair.manager.open_connections() + pair.worker.open_connections() == 0
    })
    .await;
}

pub async fn dead_peer_is_detected(test_net: Arc<dyn TestNetwork>) {
    let Pair { near, far, manager, worker, scope, .. } = pair(&test_net).await;
    let ((mut tx, mut rx), theirs) = stream(&near, &far).await;
    let at = manager.local_addr().unwrap();
    scope.abort();
    test_net.killed(at, Box::new((theirs, far, manager))).await;
    tx.write(vec![1].into()).await.unwrap();
    let why = timeout(SILENCE, rx.read()).await.expect("the lost connection should be detected");
    assert!(why.is_err(), "{why:?}");
    assert!(matches!(near.closed(), Some(Closed::Broken(_))), "{:?}", near.closed());
    until(TEST_TIMEOUT, "no connection is open", || worker.open_connections() == 0).await;
}
