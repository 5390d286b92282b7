//! Runs the shared transport suite over QUIC on real sockets, plus QUIC-specific tests.
#![allow(clippy::unwrap_used)]

mod suite;
mod support;

use std::sync::{Arc, mpsc};
use std::time::Duration;

use shoal_model::{BoxFuture, KeyDigest, NodeId, Role, Timestamp};
use shoal_net::limits::admission::Admission;
use shoal_net::pki::Proof;
use shoal_net::pki::identity::{Credentials, key_digest};
use shoal_net::pki::next_root::next_root;
use shoal_net::runtime::task_scope::Scope;
use shoal_net::transport::{Connection, Dial, ExpectedPeer, Window};
use shoal_net::{Caller, Endpoint, FrameReceiver, FrameSender, Handler, KeyCheck, Peer, Rejection};
use shoal_wire::{Kind, Protocol, Raw};
use support::speaker::Speaker;
use support::{CLUSTER, DAY, NOW, TestNetwork, Udp, WAIT, World};

fn run<F: Future<Output = ()> + 'static>(case: fn(Arc<dyn TestNetwork>) -> F) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(case(Arc::new(Udp::default())));
}

suite::cases!(run);

/// Generates a test for each case that targets the real gossip implementation.
macro_rules! intruder {
    ($($case:ident),+) => {
        $(
            #[test]
            fn $case() {
                run(suite::intruder::$case);
            }
        )+
    };
}

intruder!(
    gossip_survives_delta_with_false_max_version,
    gossip_survives_delta_about_receiving_node,
    gossip_survives_non_ascii_key,
    gossip_survives_digest_with_too_many_members,
    gossip_survives_flood_of_incarnations,
    removed_member_is_not_reintroduced_by_peers,
    gossip_connections_per_node_are_limited
);

#[test]
fn mesh_streams_are_served_while_actor_thread_is_blocked() {
    let actors = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let world = World::new(&(Arc::new(Udp::default()) as Arc<dyn TestNetwork>));
    let (_server, to) = actors.block_on(async { world.node(1, Role::Manager) });
    let ((responses, responded), (go, may_go)) = (mpsc::channel(), mpsc::channel());
    let asking = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let (caller, _) = world.node(2, Role::Worker);
            for _ in 0..2 {
                let (mut tx, mut rx) = caller.open(&to, Kind::VolumeData, &Raw(vec![1]), WAIT).await.unwrap();
                tx.send(Kind::FromNode, vec![7]).await.unwrap();
                responses.send(rx.recv().await.unwrap().unwrap().body).unwrap();
                let () = may_go.recv().unwrap();
            }
        });
    });
    // The actor runtime must run to handle the hello. It is no longer driven when the second stream
    // arrives.
    actors.block_on(async {
        while responded.try_recv().is_err() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    });
    go.send(()).unwrap();
    let body = responded.recv_timeout(Duration::from_secs(20));
    go.send(()).unwrap();
    asking.join().unwrap();
    assert_eq!(body, Ok(vec![7]));
}

#[test]
fn anonymous_caller_has_small_buffer_and_frame_limits() {
    run(|test_net| async move {
        let world = World::new(&test_net);
        let (server, to) = world.node(1, Role::Manager);
        let transport = world.transport(Scope::new(), None);
        let speaker = Speaker::join(transport, world.pin(), to.addr).await.unwrap();
        let (taken, _streams) = speaker.hoard(Kind::Join, 16 << 10, 100).await;
        assert!(
            (1..=192 << 10).contains(&taken),
            "expected 1 byte to 192 KiB to be accepted, got {taken} bytes"
        );
        let (caller, _) = world.endpoint(None);
        let too_long =
            caller.join_call(to.addr, world.pin(), Kind::Join, &Raw(vec![1; 20 << 10]), WAIT).await;
        assert!(too_long.is_err(), "{too_long:?}");
        assert_eq!(server.stats().handshake_failures_total, 0);
    });
}

#[test]
fn member_is_served_during_anonymous_connection_flood() {
    run(|test_net| async move {
        let world = World::new(&test_net);
        let (server, to) = world.node(1, Role::Manager);
        let member = world.node(2, Role::Worker).0;
        member.call(&to, Kind::Renew, &Raw(vec![1]), WAIT).await.unwrap();
        // None of these connections sends a hello.
        let mut held = Vec::new();
        while server.stats().shed_callers_total == 0 {
            let elsewhere = Some("127.0.0.9:0".parse().unwrap());
            let transport = world.transport_from(elsewhere, Scope::new(), None);
            let (expected, proof) = (ExpectedPeer::Role(Role::Manager), Proof::Pinned(world.pin()));
            let dial = Dial { addr: to.addr, protocol: Protocol::Join, expected, proof };
            held.push((transport.dial(dial).await, transport));
            assert!(held.len() < 200, "the number of connections should be limited");
        }
        member.call(&to, Kind::Renew, &Raw(vec![1]), WAIT).await.unwrap();
    });
}

#[test]
fn unexpected_stream_types_cannot_be_opened() {
    async fn assert_no_streams_open(connection: &dyn Connection, include_bidi: bool) {
        let quic = connection.quic().unwrap();
        let wait = Duration::from_millis(200);
        assert!(
            tokio::time::timeout(wait, quic.open_uni()).await.is_err(),
            "opening a unidirectional stream should block"
        );
        if include_bidi {
            assert!(
                tokio::time::timeout(wait, quic.open_bi()).await.is_err(),
                "opening a bidirectional stream should block"
            );
        }
    }
    run(|test_net| async move {
        let world = World::new(&test_net);
        let (_server, to) = world.node(1, Role::Manager);
        let (node, intruder) = (world.node(2, Role::Manager).0, world.credentials(3, Role::Manager));
        // Check both a connection to a node and a connection opened by a node.
        let transport = world.transport(Scope::new(), Some(&intruder));
        let (expected, proof) = (ExpectedPeer::Role(Role::Manager), Proof::Certificate(intruder));
        let dial = Dial { addr: to.addr, protocol: Protocol::Control, expected, proof };
        assert_no_streams_open(&*transport.dial(dial).await.unwrap(), false).await;
        let here = Peer { node_id: None, addr: transport.local_addr().unwrap() };
        let calling = node.call(&here, Kind::Renew, &1u8, WAIT);
        let admission = Admission::default();
        let called = async {
            let connection = transport.accept(&admission).await.unwrap().handshake.await.unwrap();
            assert_no_streams_open(&*connection, true).await;
        };
        tokio::select! {
            biased;
            () = called => {}
            response = calling => panic!("{response:?}"),
        }
    });
}

#[test]
fn small_window_limits_unread_data() {
    run(|test_net| async move {
        let world = World::new(&test_net);
        let ((_server, to), (caller, _)) = (world.node(1, Role::Worker), world.node(2, Role::Manager));
        let (mut tx, _rx) = caller.open_with(&to, Kind::Engine, &(), WAIT, Window::Small).await.unwrap();
        // The peer echoes each frame. The unread echo fills this end's small window, after which
        // the sent data fills the peer's 1.25 MB window.
        let mut sent = 0;
        while tokio::time::timeout(WAIT / 6, tx.send(Kind::FromNode, vec![0; 4_000])).await.is_ok() {
            sent += 4_000;
            assert!(sent < 2_000_000);
        }
    });
}

#[test]
fn round_trip_time_is_reported_for_open_connection() {
    run(|test_net| async move {
        let world = World::new(&test_net);
        let (_server, to) = world.node(1, Role::Manager);
        let (caller, _) = world.node(2, Role::Worker);
        assert_eq!(caller.round_trips(), []);
        let (mut tx, mut rx) = caller.open(&to, Kind::VolumeData, &Raw(vec![1]), WAIT).await.unwrap();
        tx.send(Kind::FromNode, vec![7]).await.unwrap();
        rx.recv().await.unwrap().unwrap();
        let measured = caller.round_trips();
        assert_eq!(measured.iter().map(|(node, _)| Some(*node)).collect::<Vec<_>>(), [to.node_id]);
        assert!(measured[0].1 > Duration::ZERO && measured[0].1 < WAIT, "{measured:?}");
    });
}

#[test]
fn peer_address_stays_ipv4_on_wildcard_listener() {
    run(|test_net| async move {
        let world = World::new(&test_net);
        let (_server, to) = world.node(1, Role::Manager);
        let (all, credentials) = ("0.0.0.0:0".parse().unwrap(), world.credentials(2, Role::Worker));
        let (caller, _) = world.bound(Some(all), None, Scope::new(), Some(credentials));
        let _open = caller.open(&to, Kind::VolumeData, &Raw(vec![1]), WAIT).await.unwrap();
        assert_eq!(caller.proven_addr(to.node_id.unwrap()), Some(to.addr));
    });
}

/// Handler that has one recorded node key and no leader to check other keys with. Its `Kind::Input`
/// responses exceed a stream's receive window.
struct Records(KeyDigest);

const LARGE_BYTES: usize = 3 << 20;

impl Handler for Records {
    fn call(&self, _: Caller, kind: Kind, _: Vec<u8>) -> BoxFuture<'static, Result<Vec<u8>, Rejection>> {
        Box::pin(async move { Ok(vec![0; if kind == Kind::Input { LARGE_BYTES } else { 0 }]) })
    }

    fn stream(
        &self,
        _: Caller,
        _: Kind,
        _: Vec<u8>,
        _: FrameSender,
        _: FrameReceiver,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }

    fn check_manager(&self, _: NodeId, _: &KeyDigest) -> KeyCheck {
        KeyCheck::Unknown
    }

    fn is_impostor(&self, _: NodeId, key: &KeyDigest) -> bool {
        *key != self.0
    }
}

fn with_records(world: &World, own: Arc<Credentials>, recorded: &Credentials) -> (Endpoint, Peer) {
    let handler = Arc::new(Records(key_digest(recorded.certificates()).unwrap()));
    let endpoint = Endpoint::bind(world.config(None, None, Scope::new()), handler).unwrap();
    let peer = Peer { node_id: Some(own.identity().node_id), addr: endpoint.local_addr().unwrap() };
    endpoint.set_credentials(Some(own));
    (endpoint, peer)
}

async fn dispatch(world: &World, credentials: &Arc<Credentials>, to: &Peer) -> Speaker {
    let transport = world.transport(Scope::new(), None);
    Speaker::member(transport, Arc::clone(credentials), Protocol::Dispatch, to.addr).await.unwrap()
}

#[test]
fn impostor_neither_evicts_nor_rate_limits_the_real_node() {
    run(|test_net| async move {
        let world = World::new(&test_net);
        let (real, forged) = (world.credentials(2, Role::Worker), world.credentials(2, Role::Worker));
        let (_server, to) = with_records(&world, world.credentials(1, Role::Manager), &real);
        let connected = dispatch(&world, &real, &to).await;
        let mut impostors = Vec::new();
        for _ in 0..10 {
            impostors.push(dispatch(&world, &forged, &to).await);
        }
        let (impostor, _) = world.endpoint(Some(forged));
        while impostor.call(&to, Kind::Stopping, &(), WAIT).await.is_ok() {}
        let (_tx, mut rx) = connected.request(Kind::Stopping, &[]).await;
        assert_eq!(rx.read().await.unwrap().unwrap()[..], [0]);
    });
}

#[test]
fn leaderless_node_accepts_unknown_manager_only_from_new_root() {
    run(|test_net| async move {
        let world = World::new(&test_net);
        let change = next_root(&world.ca.to_root_ca(), CLUSTER, None, Timestamp(NOW - DAY), 0).unwrap();
        let next = change.next.unwrap();
        let own = world.moved(&next, false, 1);
        let (node, _) = with_records(&world, Arc::clone(&own), &own);
        let ((_old, old), (_new, new)) =
            (world.node(2, Role::Manager), world.endpoint(Some(world.moved(&next, false, 3))));
        assert!(node.call(&old, Kind::ReadIndex, &(), WAIT).await.is_err());
        node.call(&new, Kind::ReadIndex, &(), WAIT).await.unwrap();
    });
}

#[test]
fn unread_large_responses_are_limited() {
    run(|test_net| async move {
        let world = World::new(&test_net);
        let worker = world.credentials(2, Role::Worker);
        let (_server, to) = with_records(&world, world.credentials(1, Role::Manager), &worker);
        let speaker = dispatch(&world, &worker, &to).await;
        let mut streams = Vec::new();
        for _ in 0..12 {
            streams.push(speaker.request(Kind::Input, &[]).await);
        }
        // All earlier requests have been handled once this one is.
        speaker.request(Kind::Stopping, &[]).await.1.read().await.unwrap();
        let mut complete = 0;
        for (_, rx) in &mut streams {
            let mut received = 0;
            while let Ok(Some(bytes)) = rx.read().await {
                received += bytes.len();
            }
            complete += usize::from(received > LARGE_BYTES);
        }
        assert_eq!(complete, 8);
    });
}
