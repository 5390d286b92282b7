//! Tests the access table and peer authentication with real certificates.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use shoal_model::version::ShoalVersion;
use shoal_model::{ClusterId, NodeId, Role, Timestamp};
use shoal_net::pki::Proof;
use shoal_net::pki::identity::Credentials;
use shoal_net::pki::next_root::next_root;
use shoal_net::runtime::task_scope::Scope;
use shoal_net::transport::{Connection, Dial, ExpectedPeer};
use shoal_net::*;
use shoal_wire::v1::Hello;
use shoal_wire::{Kind, Protocol, Raw, codec};
use tokio::time::Instant;

use crate::support::*;

/// Sends one message of this kind, as a call or as the opening of a stream.
async fn send(endpoint: &Endpoint, to: &Peer, kind: Kind) -> Result<(), CallError> {
    if matches!(
        kind,
        Kind::Session
            | Kind::Packets
            | Kind::Engine
            | Kind::Forward
            | Kind::ImageCall
            | Kind::ImageContent
            | Kind::ContainerCall
            | Kind::Restore
            | Kind::VolumeCall
            | Kind::Logs
            | Kind::VolumeData
            | Kind::Discovery
            | Kind::Feed
    ) {
        let (mut tx, mut rx) = endpoint.open(to, kind, &Raw(vec![1]), WAIT).await?;
        tx.send(Kind::FromNode, vec![7]).await.map_err(|e| CallError::Lost(e.to_string()))?;
        let echo = rx.recv().await.map_err(|e| CallError::Lost(e.to_string()))?.unwrap();
        assert_eq!(echo.body, [7]);
        Ok(())
    } else {
        endpoint.call(to, kind, &Raw(vec![1, 2, 3]), WAIT).await.map(|echo| assert_eq!(echo.bytes, [1, 2, 3]))
    }
}

/// Returns the `as_of` index in the caller's certificate, as seen by the peer.
async fn index_seen_by_peer(endpoint: &Endpoint, to: &Peer) -> u64 {
    let response = endpoint.call(to, Kind::RaftVote, &Raw(AS_OF.to_vec()), WAIT).await.unwrap();
    u64::from_be_bytes(response.bytes.try_into().unwrap())
}

fn may(role: Role, kind: Kind) -> bool {
    match kind {
        // These kinds never start a call or a stream.
        Kind::Hello | Kind::ToNode | Kind::FromNode | Kind::Routes => false,
        // Allowed for members, but fails here because the body is not the caller's signature.
        Kind::Reauthenticate => false,
        // Only other clusters may send these kinds.
        _ if kind.protocol() == Protocol::Peer => false,
        Kind::Join
        | Kind::Renew
        | Kind::Reissue
        | Kind::Session
        | Kind::Attach
        | Kind::ContainerRecords
        | Kind::Discovery
        | Kind::Feed
        | Kind::Input
        | Kind::ImageContent
        | Kind::Stopping
        | Kind::Restarting
        | Kind::Metrics
        | Kind::Problems
        | Kind::Wake
        | Kind::Probe
        | Kind::PeerStatus
        | Kind::Instance
        | Kind::Clock
        | Kind::ImagesInUse
        | Kind::DialBack
        | Kind::Gossip
        | Kind::VolumeData
        | Kind::Packets => true,
        _ => role == Role::Manager,
    }
}

pub async fn each_role_can_send_only_allowed_kinds(test_net: Arc<dyn TestNetwork>) {
    let world = World::new(&test_net);
    let (_manager, to) = world.node(1, Role::Manager);
    let (mut allowed, mut denied) = (0, 0);
    for role in [Role::Worker, Role::Manager] {
        let (caller, _) = world.node(2, role);
        for kind in Kind::ALL {
            let result = send(&caller, &to, *kind).await;
            assert_eq!(
                result.is_ok(),
                may(role, *kind),
                "unexpected result when a {role} sends {kind:?}: {result:?}"
            );
            if result.is_ok() { allowed += 1 } else { denied += 1 }
        }
    }
    assert_eq!((allowed, denied), (24 + 44, 2 * Kind::ALL.len() - 68));
}

pub async fn call_rate_limit_is_per_node_and_kind(test_net: Arc<dyn TestNetwork>) {
    let world = World::new(&test_net);
    let (_manager, to) = world.node(1, Role::Manager);
    let (noisy, other) = (world.node(2, Role::Worker).0, world.node(3, Role::Worker).0);
    let mut responded = 0;
    let rejection = loop {
        match send(&noisy, &to, Kind::Renew).await {
            Ok(()) if responded < 1_000 => responded += 1,
            ended => break ended,
        }
    };
    assert!(
        matches!(rejection, Err(CallError::Rejected(_))),
        "expected a rejection after {responded} responses, got {rejection:?}"
    );
    assert!(responded >= 20, "expected at least 20 responses before the rejection, got {responded}");
    send(&noisy, &to, Kind::Probe).await.unwrap();
    send(&other, &to, Kind::Renew).await.unwrap();
}

async fn assert_all_rejected(world: &World, who: &str, credentials: Arc<Credentials>, to: &Peer) {
    let (caller, _) = world.endpoint(Some(credentials));
    for kind in Kind::ALL {
        let result = send(&caller, to, *kind).await;
        assert!(result.is_err(), "{who} should not be able to send {kind:?}");
    }
}

pub async fn invalid_certificates_are_rejected(test_net: Arc<dyn TestNetwork>) {
    let (world, other) = (World::new(&test_net), World::new(&test_net));
    let (_manager, to) = world.node(1, Role::Manager);
    assert_all_rejected(&world, "another CA", other.forged(&world, 2, Role::Manager), &to).await;
    let expired = world.signed(2, Role::Manager, CLUSTER, NOW - 3 * DAY, NOW - DAY);
    assert_all_rejected(&world, "an expired certificate", expired, &to).await;
    // One day of clock skew is tolerated, so start two days ahead.
    let early = world.signed(2, Role::Manager, CLUSTER, NOW + 2 * DAY, NOW + 3 * DAY);
    assert_all_rejected(&world, "a certificate that is not yet valid", early, &to).await;
    let other_cluster = world.signed(2, Role::Manager, ClusterId::from_u128(9), NOW - DAY, NOW + DAY);
    assert_all_rejected(&world, "a certificate of another cluster", other_cluster, &to).await;
}

pub async fn caller_without_certificate_can_only_join(test_net: Arc<dyn TestNetwork>) {
    let world = World::new(&test_net);
    let (_manager, to) = world.node(1, Role::Manager);
    let (caller, _) = world.endpoint(None);
    let pin = world.pin();
    for kind in Kind::ALL {
        let result = caller.join_call(to.addr, pin, *kind, &Raw(vec![1]), WAIT).await;
        assert_eq!(result.is_ok(), matches!(kind, Kind::Join | Kind::Reissue), "{kind:?}: {result:?}");
        assert!(send(&caller, &to, *kind).await.is_err(), "{kind:?}");
    }
}

pub async fn join_requires_manager_with_pinned_root(test_net: Arc<dyn TestNetwork>) {
    let (world, other) = (World::new(&test_net), World::new(&test_net));
    let (_manager, to) = world.node(1, Role::Manager);
    let (caller, _) = world.endpoint(None);
    let pin = other.pin();
    let result = caller.join_call(to.addr, pin, Kind::Join, &Raw(vec![1]), WAIT).await;
    let is_rejected = matches!(result, Err(CallError::Unreachable(_) | CallError::UnknownCa(_)));
    assert!(is_rejected, "{result:?}");
    let (_worker, to) = world.node(3, Role::Worker);
    let pin = world.pin();
    assert!(
        caller.join_call(to.addr, pin, Kind::Join, &Raw(vec![1]), WAIT).await.is_err(),
        "a worker should not be able to pose as a manager"
    );
}

pub async fn worker_cannot_serve_requests_meant_for_managers(test_net: Arc<dyn TestNetwork>) {
    let world = World::new(&test_net);
    let (_worker, to) = world.node(3, Role::Worker);
    for role in [Role::Worker, Role::Manager] {
        // Dial once by node ID, as for a manager found through gossip, and once without an ID,
        // which accepts any manager.
        for to in [to, Peer { node_id: None, ..to }] {
            for kind in Kind::ALL.iter().filter(|kind| may(role, **kind)) {
                // Use a new caller each time, to avoid the backoff after a rejected dial.
                let (caller, _) = world.node(2, role);
                let result = send(&caller, &to, *kind).await;
                let between_nodes = matches!(
                    kind,
                    Kind::Gossip
                        | Kind::Probe
                        | Kind::PeerStatus
                        | Kind::Elected
                        | Kind::Instance
                        | Kind::Clock
                        | Kind::Diagnose
                        | Kind::Restarting
                        | Kind::Packets
                        | Kind::Engine
                        | Kind::Forward
                        | Kind::ImageCall
                        | Kind::History
                        | Kind::Traffic
                        | Kind::Logs
                        | Kind::ContainerCall
                        | Kind::Restore
                        | Kind::VolumeCall
                        | Kind::VolumeData
                );
                let is_fine = between_nodes && (to.node_id.is_some() || kind.protocol() == Protocol::Gossip);
                assert_eq!(
                    result.is_ok(),
                    is_fine,
                    "unexpected result when a {role} sends {kind:?} to a worker: {result:?}"
                );
            }
        }
    }
}

pub async fn demoted_manager_is_not_trusted(test_net: Arc<dyn TestNetwork>) {
    let world = World::new(&test_net);
    let asks = async |as_of: u64, learns: &dyn Fn(&Endpoint)| {
        let (_demoted, to) = world.endpoint(Some(world.credentials_as_of(3, Role::Manager, as_of)));
        let (caller, _) = world.endpoint(Some(world.credentials_as_of(2, Role::Worker, 5)));
        learns(&caller);
        send(&caller, &to, Kind::Session).await
    };
    let others = |caller: &Endpoint| caller.set_managers(BTreeSet::from([NodeId::from_u128(1)]));
    let rejected = asks(4, &others).await;
    assert!(
        matches!(&rejected, Err(CallError::Unreachable(why)) if why.contains("managers")),
        "{rejected:?}"
    );
    // The caller's manager list may lack a node that was promoted after the caller's certificate
    // was issued.
    asks(6, &others).await.unwrap();
    asks(4, &|_| ()).await.unwrap();
    let named = |caller: &Endpoint| {
        others(caller);
        caller.add_manager(NodeId::from_u128(3));
    };
    asks(4, &named).await.unwrap();
    // A manager that is missing from its own list trusts itself, but not another key with its ID.
    let (unlisted, own) = world.node(4, Role::Manager);
    let (_forger, forged) = world.node(4, Role::Manager);
    others(&unlisted);
    send(&unlisted, &own, Kind::Session).await.unwrap();
    assert!(send(&unlisted, &forged, Kind::Session).await.is_err());
}

pub async fn dial_fails_if_certificate_names_another_node(test_net: Arc<dyn TestNetwork>) {
    let world = World::new(&test_net);
    let (_manager, to) = world.node(1, Role::Manager);
    let (caller, _) = world.node(2, Role::Manager);
    let wrong = Peer { node_id: Some(NodeId::from_u128(3)), ..to };
    assert!(
        send(&caller, &wrong, Kind::RaftVote).await.is_err(),
        "a peer with the wrong node ID should be rejected"
    );
    let any_manager = Peer { node_id: None, ..to };
    send(&caller, &any_manager, Kind::RaftVote).await.unwrap();
}

pub async fn removed_node_is_disconnected_and_rejected(test_net: Arc<dyn TestNetwork>) {
    let world = World::new(&test_net);
    let (manager, to) = world.node(1, Role::Manager);
    let (caller, _) = world.node(2, Role::Worker);
    let (_tx, mut rx) = caller.open(&to, Kind::Session, &(), WAIT).await.unwrap();
    let started_at = Instant::now();
    manager.set_banned(BTreeSet::from([NodeId::from_u128(2)]));
    let end = tokio::time::timeout(Duration::from_secs(2), rx.recv())
        .await
        .expect("the peer should be disconnected within 2 s");
    assert!(!matches!(end, Ok(Some(_))), "{end:?}");
    assert!(started_at.elapsed() < Duration::from_secs(2));
    for _ in 0..3 {
        let result = send(&caller, &to, Kind::Session).await;
        let removed = match &result {
            Err(CallError::Removed) => true,
            Err(CallError::Unreachable(why)) => why.contains("removed"),
            _ => false,
        };
        assert!(removed, "{result:?}");
        tokio::time::sleep(Duration::from_millis(600)).await;
    }
    // Calls from the manager to the removed node fail too.
    let worker = Peer { node_id: Some(NodeId::from_u128(2)), addr: caller.local_addr().unwrap() };
    assert!(manager.call(&worker, Kind::Renew, &(), WAIT).await.is_err());
}

pub async fn certificate_renewal_keeps_streams_open(test_net: Arc<dyn TestNetwork>) {
    let world = World::new(&test_net);
    let (manager, to) = world.node(1, Role::Manager);
    let (caller, _) = world.node(2, Role::Worker);
    let (mut tx, mut rx) = caller.open(&to, Kind::Session, &(), WAIT).await.unwrap();
    caller.set_credentials(Some(world.credentials(2, Role::Worker)));
    manager.set_credentials(Some(world.credentials(1, Role::Manager)));
    tx.send(Kind::FromNode, vec![5]).await.unwrap();
    assert_eq!(rx.recv().await.unwrap().unwrap().body, [5]);
    send(&caller, &to, Kind::Session).await.unwrap();
}

pub async fn ca_rotation_keeps_streams_and_disconnects_old_root_peers(test_net: Arc<dyn TestNetwork>) {
    let world = World::new(&test_net);
    let ((manager, to), (caller, back)) = (world.node(1, Role::Manager), world.node(2, Role::Manager));
    let former = world.credentials(9, Role::Manager);
    let (intruder, _) = world.endpoint(Some(former.clone()));
    let (mut tx, mut rx) = caller.open(&to, Kind::Session, &(), WAIT).await.unwrap();
    let (mut other_tx, mut other_rx) = manager.open(&back, Kind::VolumeData, &(), WAIT).await.unwrap();
    let (_forged, mut forged) = intruder.open(&to, Kind::Session, &(), WAIT).await.unwrap();
    let change = next_root(&world.ca.to_root_ca(), CLUSTER, None, Timestamp(NOW), 0).unwrap();
    let next = change.next.unwrap();
    // Each node first gets a certificate from the new root, and then drops the old root.
    for is_over in [false, true] {
        for (endpoint, id) in [(&caller, 2), (&manager, 1)] {
            endpoint.change_roots(world.moved(&next, is_over, id)).await;
            for (tx, rx) in [(&mut tx, &mut rx), (&mut other_tx, &mut other_rx)] {
                tx.send(Kind::FromNode, vec![5]).await.unwrap();
                assert_eq!(rx.recv().await.unwrap().unwrap().body, [5]);
            }
            send(&caller, &to, Kind::RaftVote).await.unwrap();
            send(&manager, &back, Kind::RaftVote).await.unwrap();
        }
    }
    let end = tokio::time::timeout(Duration::from_secs(2), forged.recv())
        .await
        .expect("the peer should be disconnected within 2 s");
    assert!(!matches!(end, Ok(Some(_))), "{end:?}");
    // The intruder now trusts the new root and accepts the manager, but its own certificate is
    // still rejected.
    let roots = [former.root(), &next.ca.cert_der].concat();
    intruder.set_credentials(Some(Arc::new(former.trusting(roots).unwrap())));
    for kind in Kind::ALL {
        assert!(send(&intruder, &to, *kind).await.is_err(), "{kind:?}");
    }
}

pub async fn old_connection_closes_after_renewal_and_last_stream(test_net: Arc<dyn TestNetwork>) {
    let world = World::new(&test_net);
    let (manager, to) = world.node(1, Role::Manager);
    let (caller, _) = world.node(2, Role::Manager);
    let session = caller.open(&to, Kind::Session, &(), WAIT).await.unwrap();
    let renewals = 4;
    for _ in 0..renewals {
        index_seen_by_peer(&caller, &to).await;
        caller.set_credentials(Some(world.credentials(2, Role::Manager)));
    }
    let connections = || (caller.stats().connections, manager.stats().connections);
    assert_eq!(connections(), (renewals + 1, renewals + 1));
    let few = async |most| {
        let started_at = Instant::now();
        while connections() != (most, most) {
            assert!(
                started_at.elapsed() < Duration::from_secs(30),
                "expected {most} open connections on each side, got {:?}",
                connections()
            );
            index_seen_by_peer(&caller, &to).await;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    // Only the session's connection and the newest one remain.
    few(2).await;
    let (mut tx, mut rx) = session;
    tx.send(Kind::FromNode, vec![5]).await.unwrap();
    assert_eq!(rx.recv().await.unwrap().unwrap().body, [5]);
    drop((tx, rx));
    few(1).await;
}

pub async fn caller_reconnects_quickly_after_peer_crash_and_restart(test_net: Arc<dyn TestNetwork>) {
    let world = World::new(&test_net);
    let key = Some([7; RESET_KEY_BYTES]);
    let credentials = || Some(world.credentials(1, Role::Manager));
    let scope = Scope::new();
    let (manager, to) = world.bound(None, key, scope.clone(), credentials());
    let (caller, _) = world.node(2, Role::Manager);
    send(&caller, &to, Kind::RaftVote).await.unwrap();
    // The process dies without closing its connections.
    scope.abort();
    test_net.killed(to.addr, Box::new(manager)).await;
    let (_again, _) = world.bound(Some(to.addr), key, Scope::new(), credentials());
    // A call must succeed well before the old connection's idle timeout.
    let started_at = Instant::now();
    while send(&caller, &to, Kind::RaftVote).await.is_err() {
        assert!(
            started_at.elapsed() < Duration::from_secs(3),
            "the old connection should be detected as dead within 3 s"
        );
    }
}

pub async fn promoted_node_can_send_manager_messages(test_net: Arc<dyn TestNetwork>) {
    let world = World::new(&test_net);
    let (_manager, to) = world.node(1, Role::Manager);
    let (caller, _) = world.node(2, Role::Worker);
    assert!(send(&caller, &to, Kind::RaftVote).await.is_err());
    caller.set_credentials(Some(world.credentials(2, Role::Manager)));
    send(&caller, &to, Kind::RaftVote).await.unwrap();
}

pub async fn renewed_certificate_is_used_for_new_calls(test_net: Arc<dyn TestNetwork>) {
    let world = World::new(&test_net);
    let (_manager, to) = world.node(1, Role::Manager);
    let (caller, _) = world.node(2, Role::Manager);
    assert_eq!(index_seen_by_peer(&caller, &to).await, 1);
    caller.set_credentials(Some(world.credentials_as_of(2, Role::Manager, 9)));
    assert_eq!(index_seen_by_peer(&caller, &to).await, 9);
}

pub async fn node_that_left_cannot_open_session(test_net: Arc<dyn TestNetwork>) {
    let world = World::new(&test_net);
    let (_manager, to) = world.node(1, Role::Manager);
    let (caller, _) = world.node(2, Role::Worker);
    send(&caller, &to, Kind::Session).await.unwrap();
    caller.set_credentials(None);
    assert!(send(&caller, &to, Kind::Session).await.is_err());
}

/// Sends a message on a new stream and returns the full response, if any.
async fn request(connection: &Arc<dyn Connection>, kind: Kind, body: Vec<u8>) -> Option<Vec<u8>> {
    let (tx, mut rx) = connection.open().await.ok()?;
    FrameSender::new(tx, ShoalVersion::BASE).send(kind, body).await.ok()?;
    let mut response = Vec::new();
    while let Some(bytes) = tokio::time::timeout(WAIT, rx.read()).await.ok()?.ok()? {
        response.extend_from_slice(&bytes);
    }
    (!response.is_empty()).then_some(response)
}

pub async fn connection_is_rejected_if_node_id_changes_before_hello(test_net: Arc<dyn TestNetwork>) {
    let world = World::new(&test_net);
    let (manager, to) = world.node(1, Role::Manager);
    let us = world.credentials(2, Role::Manager);
    let hello = codec::encode(
        &Hello { node_id: Some(us.identity().node_id), version: ShoalVersion::CURRENT.number() },
        ShoalVersion::BASE,
    )
    .unwrap();
    let transport = world.transport(Scope::new(), Some(&us));
    for leaves in [false, true] {
        let (expected, proof) = (ExpectedPeer::Role(Role::Manager), Proof::Certificate(us.clone()));
        let dial = Dial { addr: to.addr, protocol: Protocol::Raft, expected, proof };
        let connection = transport.dial(dial).await.unwrap();
        if leaves {
            // Change the node's identity before the hellos are exchanged.
            tokio::time::sleep(Duration::from_millis(50)).await;
            manager.set_credentials(None);
            manager.set_credentials(Some(world.credentials(3, Role::Manager)));
        }
        let _ = request(&connection, Kind::Hello, hello.clone()).await;
        let response = request(&connection, Kind::RaftVote, vec![7]).await;
        assert_eq!(response.is_some_and(|response| response.ends_with(&[7])), !leaves);
    }
}

pub async fn call_to_unresponsive_address_times_out(test_net: Arc<dyn TestNetwork>) {
    let world = World::new(&test_net);
    let (caller, _) = world.node(2, Role::Manager);
    let to = Peer { node_id: Some(NodeId::from_u128(1)), addr: test_net.blackhole_addr() };

    // The second call outlasts its dial, so the third gets the stored failure.
    for timeout in [100, 1_500, 300].map(Duration::from_millis) {
        let started_at = Instant::now();
        let result = caller.call(&to, Kind::RaftVote, &(), timeout).await;
        assert!(matches!(result, Err(CallError::DialTimeout(_))), "{result:?}");
        assert!(started_at.elapsed() < timeout + Duration::from_secs(1));
    }
}

pub async fn oversized_response_from_a_worker_is_rejected(test_net: Arc<dyn TestNetwork>) {
    let world = World::new(&test_net);
    let (_worker, to) = world.node(1, Role::Worker);
    let (manager, _) = world.node(2, Role::Manager);
    // The worker echoes the request.
    let most = transport::access::response_bytes_max(Kind::Probe);
    assert_eq!(
        manager.call(&to, Kind::Probe, &Raw(vec![9; most]), WAIT * 5).await.unwrap().bytes.len(),
        most
    );
    let result = manager.call(&to, Kind::Probe, &Raw(vec![9; most + 1]), WAIT * 5).await;
    assert!(matches!(&result, Err(CallError::Lost(why)) if why.contains("more than")), "{result:?}");
}

pub async fn large_message_passes_and_oversized_one_is_rejected(test_net: Arc<dyn TestNetwork>) {
    let world = World::new(&test_net);
    let (_manager, to) = world.node(1, Role::Manager);
    let (caller, _) = world.node(2, Role::Manager);
    let body = vec![9; 4 << 20];
    assert_eq!(caller.call(&to, Kind::RaftSnapshot, &Raw(body.clone()), WAIT * 5).await.unwrap().bytes, body);
    let result = caller.call(&to, Kind::RaftSnapshot, &Raw(vec![0; (16 << 20) + 1]), WAIT).await;
    assert!(matches!(&result, Err(CallError::Rejected(why)) if why.contains("bytes")), "{result:?}");
}

pub async fn banned_node_cannot_reconnect_after_disconnect(test_net: Arc<dyn TestNetwork>) {
    let world = World::new(&test_net);
    let (manager, to) = world.node(1, Role::Manager);
    let (caller, _) = world.node(2, Role::Worker);
    send(&caller, &to, Kind::Session).await.unwrap();
    manager.close_peer(NodeId::from_u128(2));
    tokio::time::sleep(Duration::from_millis(100)).await;
    manager.set_banned(BTreeSet::from([NodeId::from_u128(2)]));
    assert!(send(&caller, &to, Kind::Session).await.is_err());
    assert_eq!(Protocol::ALL.len(), 8);
}
