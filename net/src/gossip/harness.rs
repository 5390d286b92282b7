//! Test harness that feeds arbitrary messages through validation into a real chitchat instance.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use chitchat::transport::{Socket, Transport};
use chitchat::{
    ChitchatConfig, ChitchatHandle, ChitchatId, ChitchatMessage, FailureDetectorConfig, Serializable as _,
    spawn_chitchat,
};
use shoal_model::{ClusterId, NodeId};
use tokio::sync::{mpsc, watch};

use super::check::Rules;
use super::hub::ReceivedMessage;
use super::message::{DeltaEntry, MESSAGE_BYTES_MAX};
use super::transport::Incoming;
use super::{entry, messages};

pub(crate) const CLUSTER: ClusterId = ClusterId::from_u128(1);
/// A node that was removed from the cluster.
pub(crate) const REMOVED: NodeId = NodeId::from_u128(8);
/// Address of an honest peer.
const PEER: ([u8; 4], u16) = ([127, 0, 0, 9], 9);

/// Returns the chitchat ID for an incarnation of node number `node`.
pub(crate) fn incarnation(node: u128, incarnation: u64) -> ChitchatId {
    ChitchatId::new(NodeId::from_u128(node).to_string(), incarnation, ([127, 0, 0, 1], node as u16).into())
}

/// Returns the chitchat ID of the node under test.
pub(crate) fn own() -> ChitchatId {
    incarnation(1, 5)
}

pub(crate) fn config() -> ChitchatConfig {
    let second = Duration::from_secs(1);
    ChitchatConfig {
        chitchat_id: own(),
        cluster_id: CLUSTER.to_string(),
        gossip_interval: second,
        listen_addr: own().gossip_advertise_addr,
        seed_nodes: Vec::new(),
        failure_detector_config: FailureDetectorConfig::new(4.0, 20, second * 8, second, second * 20),
        marked_for_deletion_grace_period: second * 20,
        catchup_callback: None,
        extra_liveness_predicate: None,
    }
}

/// A stand-in for signature checks, which random input could never pass. An entry is valid if it
/// ends with `signed`.
pub(super) fn is_signed(announced: &DeltaEntry, _: Option<&str>) -> bool {
    announced.text.ends_with("signed")
}

/// A gossip node that uses channels instead of connections.
pub(crate) struct Harness {
    pub(crate) handle: ChitchatHandle,
    sent: mpsc::Sender<ReceivedMessage>,
    received: mpsc::UnboundedReceiver<(SocketAddr, Vec<u8>)>,
}

impl Harness {
    pub(crate) async fn start() -> Self {
        let (responses, received) = mpsc::unbounded_channel();
        let send = move |to, message| drop(responses.send((to, message)));
        let (handle, sent) = spawn(config(), Arc::new(is_signed), Arc::new(send)).await;
        Self { handle, sent, received }
    }

    async fn deliver(&self, addr: SocketAddr, message: Vec<u8>) {
        let datagram = ReceivedMessage { from: NodeId::from_u128(9), addr, bytes: message.into() };
        self.sent.send(datagram).await.expect("the node's gossip should still be running");
    }

    /// Delivers `message` to the node under test.
    pub(crate) async fn send(&self, message: Vec<u8>) {
        self.deliver(([127, 0, 0, 8], 8).into(), message).await;
    }

    /// Asserts that the node still responds to an honest peer, that no peer has set its entry, and
    /// that it stores only signed entries.
    pub(crate) async fn assert_alive(&mut self) {
        let peer = SocketAddr::from(PEER);
        self.deliver(peer, messages::syn(&CLUSTER.to_string(), &[])).await;
        let response = async {
            while let Some((to, response)) = self.received.recv().await {
                assert!(
                    response.len() <= MESSAGE_BYTES_MAX,
                    "the response should fit the size limit, but has {} bytes",
                    response.len()
                );
                if to == peer {
                    return;
                }
            }
            panic!("the node's gossip should still be running");
        };
        tokio::time::timeout(Duration::from_secs(5), response)
            .await
            .expect("the node's gossip should keep responding");
        let chitchat = self.handle.chitchat();
        let mut chitchat = chitchat.lock().await;
        let own = chitchat.self_node_state();
        assert_eq!(own.num_key_values(), 0, "peers should not be able to set the local node's entry");
        own.set(entry::KEY, "worker signed");
        assert_eq!(own.max_version(), 1);
        for (id, state) in chitchat.node_states() {
            let entries: Vec<_> = state.key_values().collect();
            assert!(entries.len() <= 1, "{id:?} should have at most one entry: {entries:?}");
            assert!(
                entries.iter().all(|(_, text)| text.ends_with("signed")),
                "{id:?} should have only signed entries: {entries:?}"
            );
        }
    }
}

pub(super) type Send = Arc<dyn Fn(SocketAddr, Vec<u8>) + core::marker::Send + Sync>;
pub(super) type IsGenuine = Arc<dyn Fn(&DeltaEntry, Option<&str>) -> bool + core::marker::Send + Sync>;

/// Starts chitchat with message validation. Returns its handle and the sender for incoming
/// messages.
pub(super) async fn spawn(
    config: ChitchatConfig,
    is_genuine: IsGenuine,
    send: Send,
) -> (ChitchatHandle, mpsc::Sender<ReceivedMessage>) {
    let (sent, queue) = mpsc::channel(1024);
    let (publish_chitchat, chitchat_started) = watch::channel(None);
    let incoming = Incoming::new(queue, chitchat_started);
    let socket = ChannelSocket { incoming, is_genuine, send };
    let transport = ChannelTransport(parking_lot::Mutex::new(Some(socket)));
    let handle = spawn_chitchat(config, Vec::new(), &transport).await.expect("chitchat should start");
    publish_chitchat.send_replace(Some(handle.chitchat()));
    (handle, sent)
}

/// A chitchat transport that can only be opened once.
struct ChannelTransport(parking_lot::Mutex<Option<ChannelSocket>>);

struct ChannelSocket {
    incoming: Incoming,
    is_genuine: IsGenuine,
    send: Send,
}

#[async_trait]
impl Transport for ChannelTransport {
    async fn open(&self, _: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        Ok(Box::new(self.0.lock().take().expect("the socket should be opened only once")))
    }
}

#[async_trait]
impl Socket for ChannelSocket {
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        (self.send)(to, message.serialize_to_vec());
        Ok(())
    }

    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        let rules = Rules { is_removed: &|node| node == REMOVED, is_genuine: &*self.is_genuine };
        self.incoming.next(&rules, |_, _| ()).await
    }
}

/// Feeds a node the messages in `data`, each with a two-byte length prefix.
#[cfg(any(test, fuzzing))]
pub(crate) fn fuzz(mut data: &[u8]) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .expect("the runtime should start");
    runtime.block_on(async {
        let mut trial = Harness::start().await;
        while let Some((len, rest)) = data.split_first_chunk() {
            let (message, rest) = rest.split_at(rest.len().min(u16::from_le_bytes(*len).into()));
            trial.send(message.to_vec()).await;
            data = rest;
        }
        trial.assert_alive().await;
    });
}
