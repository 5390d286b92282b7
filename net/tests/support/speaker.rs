//! A raw protocol client that acts as an attacker with a stolen certificate or none. Shared by the
//! `net` tests and the cluster tests.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use shoal_model::version::ShoalVersion;
use shoal_model::{NodeId, Role};
use shoal_net::pki::Proof;
use shoal_net::pki::identity::Credentials;
use shoal_net::transport::{Connection, Dial, ExpectedPeer, Transport};
use shoal_wire::v1::Hello;
use shoal_wire::{Kind, Protocol, codec};
use tokio::time::timeout;

/// Timeout for responses.
const WAIT: Duration = Duration::from_secs(3);
/// A write that blocks for this long is assumed to block forever.
const BLOCKED_AFTER: Duration = Duration::from_millis(300);
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// Encodes a frame header that declares `length`, followed by `body`, which may be shorter.
pub fn frame(kind: Kind, length: usize, body: &[u8]) -> Bytes {
    let length = u32::try_from(length).unwrap().to_be_bytes();
    [&length[..], &(kind as u16).to_be_bytes(), body].concat().into()
}

/// A connection that has completed the hello exchange.
pub struct Speaker {
    pub connection: Arc<dyn Connection>,
    /// Keeps the connection's transport alive.
    _transport: Arc<dyn Transport>,
}

impl Speaker {
    /// Dials and sends a hello. Returns `None` if the node rejects the connection.
    async fn exchange_hello(transport: Arc<dyn Transport>, dial: Dial, us: Option<NodeId>) -> Option<Self> {
        let connection = transport.dial(dial).await.ok()?;
        let hello = codec::encode(
            &Hello { node_id: us, version: ShoalVersion::CURRENT.number() },
            ShoalVersion::BASE,
        )
        .unwrap();
        let (mut tx, mut rx) = connection.open().await.ok()?;
        tx.write(frame(Kind::Hello, hello.len(), &hello)).await.ok()?;
        tx.finish().ok()?;
        (*rx.read().await.ok()??.first()? == 0).then_some(Self { connection, _transport: transport })
    }

    /// Connects with `credentials` using `protocol`.
    pub async fn member(
        transport: Arc<dyn Transport>,
        credentials: Arc<Credentials>,
        protocol: Protocol,
        addr: SocketAddr,
    ) -> Option<Self> {
        let us = credentials.identity().node_id;
        let (expected, proof) = (ExpectedPeer::Any, Proof::Certificate(credentials));
        Self::exchange_hello(transport, Dial { addr, protocol, expected, proof }, Some(us)).await
    }

    /// Connects with the join protocol and no certificate.
    pub async fn join(transport: Arc<dyn Transport>, pin: [u8; 32], addr: SocketAddr) -> Option<Self> {
        let (expected, proof) = (ExpectedPeer::Role(Role::Manager), Proof::Pinned(pin));
        Self::exchange_hello(transport, Dial { addr, protocol: Protocol::Join, expected, proof }, None).await
    }

    /// Sends a gossip message as a node would, in a datagram if it fits and otherwise on a stream.
    /// Returns whether it was sent.
    pub async fn send(&self, message: Vec<u8>) -> bool {
        let connection = self.connection.quic().unwrap();
        if connection.max_datagram_size().is_some_and(|most| message.len() <= most) {
            return connection.send_datagram(message.into()).is_ok();
        }
        let sent = async {
            let mut stream = connection.open_uni().await.ok()?;
            stream.write_all(&message).await.ok()?;
            stream.finish().ok()
        };
        timeout(WAIT, sent).await.is_ok_and(|sent| sent.is_some())
    }

    /// Receives the next gossip message from the node.
    pub async fn response(&self) -> Option<Vec<u8>> {
        let connection = self.connection.quic().unwrap();
        let response = async {
            tokio::select! {
                biased;
                datagram = connection.read_datagram() => Some(datagram.ok()?.to_vec()),
                stream = connection.accept_uni() => stream.ok()?.read_to_end(RESPONSE_BYTES_MAX).await.ok(),
            }
        };
        timeout(WAIT, response).await.ok().flatten()
    }

    /// Sends a request and returns its stream without reading the response.
    pub async fn request(&self, kind: Kind, body: &[u8]) -> shoal_net::transport::Stream {
        let (mut tx, rx) = self.connection.open().await.unwrap();
        tx.write(frame(kind, body.len(), body)).await.unwrap();
        (tx, rx)
    }

    /// Opens up to `most` streams and sends on each a frame of `length` bytes without its last
    /// byte. Returns the number of bytes accepted and a guard that keeps the streams open.
    pub async fn hoard(&self, kind: Kind, length: usize, most: usize) -> (usize, impl Sized + use<>) {
        let (mut streams, mut taken) = (Vec::new(), 0);
        while streams.len() < most
            && let Ok(Ok((mut tx, rx))) = timeout(BLOCKED_AFTER, self.connection.open()).await
        {
            let message = frame(kind, length, &vec![0; length - 1]);
            for part in message.chunks(1 << 10) {
                match timeout(BLOCKED_AFTER, tx.write(message.slice_ref(part))).await {
                    Ok(Ok(())) => taken += part.len(),
                    _ => break,
                }
            }
            streams.push((tx, rx));
        }
        (taken, streams)
    }
}
