//! Tests the versions in the handshake. The other end is a bare transport that sends the hello of
//! another version. Its layout is the same in all of them.

use std::sync::Arc;

use bytes::Bytes;
use shoal_model::fields::{InfoSince, Since};
use shoal_model::version::ShoalVersion;
use shoal_model::{NodeId, Role};
use shoal_net::limits::admission::Admission;
use shoal_net::pki::Proof;
use shoal_net::runtime::task_scope::Scope;
use shoal_net::transport::{Closed, Dial, ExpectedPeer};
use shoal_net::{CallError, FrameReceiver, Peer};
use shoal_wire::v1::Hello;
use shoal_wire::{Kind, Protocol, codec};

use crate::support::speaker::frame;
use crate::support::{TestNetwork, WAIT, World};

const CURRENT: u16 = ShoalVersion::CURRENT.number();
/// The versions that cannot connect, each with the remedy in its error.
const UNSUPPORTED: [(ShoalVersion, &str); 4] = [
    (ShoalVersion::new(0, 1), "create a new cluster"),
    (ShoalVersion::new(0, 2), "create a new cluster"),
    (ShoalVersion::from_number(CURRENT - 2), "upgrade one minor version at a time"),
    (ShoalVersion::from_number(CURRENT + 2), "upgrade one minor version at a time"),
];
/// The close code of a caller that is not allowed.
const NOT_ALLOWED: u32 = 2;

fn hello(node_id: Option<NodeId>, version: ShoalVersion) -> Vec<u8> {
    codec::encode(&Hello { node_id, version: version.number() }, ShoalVersion::BASE).unwrap()
}

pub async fn caller_of_unsupported_version_is_rejected_with_the_reason(net: Arc<dyn TestNetwork>) {
    let world = World::new(&net);
    let (manager, to) = world.node(1, Role::Manager);
    let (old, id) = (world.credentials(2, Role::Manager), NodeId::from_u128(2));
    let transport = world.transport(Scope::new(), Some(&old));
    for (version, remedy) in UNSUPPORTED {
        for protocol in [Protocol::Join, Protocol::Dispatch, Protocol::Gossip, Protocol::Raft] {
            let (proof, node_id) = match protocol {
                Protocol::Join => (Proof::Pinned(world.pin()), None),
                _ => (Proof::Certificate(Arc::clone(&old)), Some(id)),
            };
            let dial = Dial { addr: to.addr, protocol, expected: ExpectedPeer::Role(Role::Manager), proof };
            let connection = transport.dial(dial).await.unwrap();
            let (mut tx, mut rx) = connection.open().await.unwrap();
            let hello = hello(node_id, version);
            tx.write(frame(Kind::Hello, hello.len(), &hello)).await.unwrap();
            tx.finish().unwrap();
            assert!(rx.read().await.is_err(), "{protocol:?}: the hello should get no response");
            let Some(Closed::ByPeer { code, why }) = connection.closed() else { panic!("not closed") };
            assert!(why.contains(remedy), "{why}");
            assert_eq!(code, NOT_ALLOWED, "the code for a removed node would make it delete its data");
        }
    }
    assert_eq!(manager.node_version(id), None);
}

pub async fn server_of_unsupported_version_is_rejected(net: Arc<dyn TestNetwork>) {
    let world = World::new(&net);
    let transport = world.transport(Scope::new(), Some(&world.credentials(1, Role::Manager)));
    let (addr, admission) = (transport.local_addr().unwrap(), Admission::default());
    let (joining, _) = world.endpoint(None);
    for (version, remedy) in UNSUPPORTED {
        let serve = async {
            let connection = transport.accept(&admission).await.unwrap().handshake.await.unwrap();
            let (mut tx, _rx) = connection.accept().await.unwrap();
            let response = [vec![0], hello(Some(NodeId::from_u128(1)), version)].concat();
            tx.write(Bytes::from(response)).await.unwrap();
            tx.finish().unwrap();
            assert!(connection.accept().await.is_err(), "the join token should not be sent");
        };
        let call = joining.join_call(addr, world.pin(), Kind::Join, b"token", WAIT);
        let (result, ()) = tokio::join!(call, serve);
        let Err(CallError::NotAllowed(why)) = result else { panic!("expected a rejection: {result:?}") };
        assert!(why.contains(&format!("runs {version}: ")) && why.contains(remedy), "{why}");
    }
}

/// The previous version has only `id`.
#[derive(Debug, PartialEq, serde::Serialize, serde::Deserialize)]
struct Marked {
    id: u8,
    #[serde(with = "Since::<CURRENT>")]
    limit: u8,
    #[serde(with = "InfoSince::<CURRENT>")]
    note: u8,
}

pub async fn calls_use_the_format_of_the_older_node(net: Arc<dyn TestNetwork>) {
    let world = World::new(&net);
    let transport = world.transport(Scope::new(), Some(&world.credentials(1, Role::Manager)));
    let to = Peer { node_id: Some(NodeId::from_u128(1)), addr: transport.local_addr().unwrap() };
    let admission = Admission::default();
    let marked = |limit, note| Marked { id: 7, limit, note };

    for (number, version, expected) in
        [(2, ShoalVersion::PREVIOUS, &[7][..]), (3, ShoalVersion::NEXT, &[7, 0, 9])]
    {
        let echo = async {
            let connection = transport.accept(&admission).await.unwrap().handshake.await.unwrap();
            while let Ok((mut tx, rx)) = connection.accept().await {
                let request = FrameReceiver::new(rx, version).recv().await.unwrap().unwrap();
                let body =
                    if request.kind == Kind::Hello { hello(to.node_id, version) } else { request.body };
                tx.write([vec![0], body].concat().into()).await.unwrap();
                tx.finish().unwrap();
            }
        };
        let (caller, _) = world.node(number, Role::Worker);
        let calls = async {
            // The second call uses the pooled connection.
            for _ in 0..2 {
                let response = caller.call(&to, Kind::Renew, &marked(0, 9), WAIT).await.unwrap();
                assert_eq!((&response.bytes[..], response.version), (expected, version.negotiated()));
            }
            caller.call(&to, Kind::Renew, &marked(8, 9), WAIT).await
        };
        let with_limit = tokio::select! {
            biased;
            result = calls => result,
            () = echo => panic!("the connection was closed"),
        };

        match with_limit {
            Ok(response) => {
                assert_eq!((version, response.decode().ok()), (ShoalVersion::NEXT, Some(marked(8, 9))))
            }
            Err(error) => assert!(
                version == ShoalVersion::PREVIOUS
                    && error.to_string().contains(&format!("needs {}", ShoalVersion::CURRENT)),
                "{error}"
            ),
        }
    }
}
