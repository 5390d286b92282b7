//! Test nodes with real certificates that run on any transport.
#![allow(dead_code, unreachable_pub, clippy::unwrap_used)]

pub mod messages;
pub mod speaker;

use parking_lot::Mutex;
use std::any::Any;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use shoal_model::{BoxFuture, ClusterId, NextRoot, NodeId, Role, Timestamp};
use shoal_net::gossip::{self, GossipConfig, Membership};
use shoal_net::pki::ca::CertificateAuthority;
use shoal_net::pki::identity::{Credentials, NodeKey};
use shoal_net::pki::sha256;
use shoal_net::runtime::task_scope::Scope;
use shoal_net::transport::Transport;
use shoal_net::*;
use shoal_wire::Kind;

pub const NOW: u64 = 1_800_000_000_000;
pub const DAY: u64 = 24 * 3_600_000;
pub const CLUSTER: ClusterId = ClusterId::from_u128(1);
pub const WAIT: Duration = Duration::from_secs(3);

/// Function that joins a node to the gossip membership.
pub type Join = Arc<dyn Fn(GossipConfig) -> Arc<dyn Membership>>;

/// The transport under test.
pub trait TestNetwork: Send + Sync + 'static {
    /// Creates a transport bound to `at`, or to any free address.
    fn wire(&self, at: Option<SocketAddr>) -> Wire;
    /// Simulates killing the process at `at`, which owns the resources in `held`. Completes when
    /// the address can be bound again.
    fn killed(&self, at: SocketAddr, held: Box<dyn Any>) -> BoxFuture<'_, ()>;
    /// Returns an address that never responds.
    fn blackhole_addr(&self) -> SocketAddr;
    /// Returns the simulated membership that replaces gossip, if any.
    fn membership(&self) -> Option<Join> {
        None
    }
}

/// Real UDP sockets on localhost.
#[derive(Default)]
pub struct Udp(Mutex<Vec<UdpSocket>>);

impl TestNetwork for Udp {
    fn wire(&self, at: Option<SocketAddr>) -> Wire {
        let at = at.unwrap_or_else(|| "127.0.0.1:0".parse().unwrap());
        bind_udp(at).unwrap()
    }

    fn killed(&self, at: SocketAddr, held: Box<dyn Any>) -> BoxFuture<'_, ()> {
        drop(held);
        Box::pin(async move {
            while UdpSocket::bind(at).is_err() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        })
    }

    fn blackhole_addr(&self) -> SocketAddr {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let at = socket.local_addr().unwrap();
        self.0.lock().push(socket);
        at
    }
}

/// Handler that echoes request bodies and stream frames.
pub struct Echo;

/// Request body that makes `Echo` return the `as_of` index of the caller's certificate.
pub const AS_OF: &[u8] = b"as of";

impl Handler for Echo {
    fn call(&self, from: Caller, _: Kind, body: Vec<u8>) -> BoxFuture<'static, Result<Vec<u8>, Rejection>> {
        let as_of = from.identity.map_or(0, |identity| identity.as_of);
        Box::pin(async move { Ok(if body == AS_OF { as_of.to_be_bytes().to_vec() } else { body }) })
    }

    fn stream(
        &self,
        _: Caller,
        _: Kind,
        _: Vec<u8>,
        mut tx: FrameSender,
        mut rx: FrameReceiver,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            while let Ok(Some(frame)) = rx.recv().await {
                if tx.send(frame.kind, frame.body).await.is_err() {
                    return;
                }
            }
        })
    }
}

pub struct World {
    pub ca: CertificateAuthority,
    test_net: Arc<dyn TestNetwork>,
}

impl World {
    pub fn new(test_net: &Arc<dyn TestNetwork>) -> Self {
        let ca = CertificateAuthority::create(CLUSTER, Timestamp(NOW), Timestamp(NOW + 9999 * DAY)).unwrap();
        Self { ca, test_net: Arc::clone(test_net) }
    }

    /// Returns the root certificate digest that joining nodes pin.
    pub fn pin(&self) -> [u8; 32] {
        sha256(&self.ca.to_root_ca().cert_der)
    }

    pub fn credentials(&self, id: u128, role: Role) -> Arc<Credentials> {
        self.credentials_as_of(id, role, 1)
    }

    /// Issues credentials that reflect the cluster state at index `as_of`.
    pub fn credentials_as_of(&self, id: u128, role: Role, as_of: u64) -> Arc<Credentials> {
        let identity = Identity { node_id: NodeId::from_u128(id), role, cluster_id: CLUSTER, as_of };
        self.sign(&identity, NOW - DAY, NOW + DAY)
    }

    pub fn signed(
        &self,
        id: u128,
        role: Role,
        cluster: ClusterId,
        from: u64,
        until: u64,
    ) -> Arc<Credentials> {
        let identity = Identity { node_id: NodeId::from_u128(id), role, cluster_id: cluster, as_of: 1 };
        self.sign(&identity, from, until)
    }

    fn sign(&self, identity: &Identity, from: u64, until: u64) -> Arc<Credentials> {
        let key = NodeKey::generate().unwrap();
        let cert = self.ca.sign(&key.csr().unwrap(), identity, Timestamp(from), Timestamp(until)).unwrap();
        Arc::new(Credentials::new(key, cert, self.ca.to_root_ca().cert_der).unwrap())
    }

    /// Issues manager credentials from the next root, as during a CA rotation or, if `is_over`,
    /// after it.
    pub fn moved(&self, next: &NextRoot, is_over: bool, id: u128) -> Arc<Credentials> {
        let ca = CertificateAuthority::load(&next.ca).unwrap();
        let (key, node_id) = (NodeKey::generate().unwrap(), NodeId::from_u128(id));
        let identity = Identity { node_id, role: Role::Manager, cluster_id: CLUSTER, as_of: 1 };
        let (from, until) = (Timestamp(NOW - DAY), Timestamp(NOW + DAY));
        let mut certs = ca.sign(&key.csr().unwrap(), &identity, from, until).unwrap();
        let mut roots = next.ca.cert_der.clone();
        if !is_over {
            certs.extend(&next.cross_signed);
            roots = [self.ca.to_root_ca().cert_der, roots].concat();
        }
        Arc::new(Credentials::new(key, certs, roots).unwrap())
    }

    /// Joins `endpoint` to the gossip membership.
    pub async fn member(&self, endpoint: &Endpoint, config: GossipConfig) -> Arc<dyn Membership> {
        match self.test_net.membership() {
            Some(join) => join(config),
            None => gossip::start(endpoint, config, &Scope::new()).await.unwrap(),
        }
    }

    /// Issues credentials that are signed by this CA but trust the root of `there`, as an intruder
    /// would use.
    pub fn forged(&self, there: &Self, id: u128, role: Role) -> Arc<Credentials> {
        let key = NodeKey::generate().unwrap();
        let identity = Identity { node_id: NodeId::from_u128(id), role, cluster_id: CLUSTER, as_of: 1 };
        let cert =
            self.ca.sign(&key.csr().unwrap(), &identity, Timestamp(NOW - DAY), Timestamp(NOW + DAY)).unwrap();
        Arc::new(Credentials::new(key, cert, there.ca.to_root_ca().cert_der).unwrap())
    }

    pub fn node(&self, id: u128, role: Role) -> (Endpoint, Peer) {
        self.endpoint(Some(self.credentials(id, role)))
    }

    pub fn endpoint(&self, credentials: Option<Arc<Credentials>>) -> (Endpoint, Peer) {
        self.bound(None, None, Scope::new(), credentials)
    }

    pub fn bound(
        &self,
        at: Option<SocketAddr>,
        reset_key: Option<[u8; RESET_KEY_BYTES]>,
        scope: Scope,
        credentials: Option<Arc<Credentials>>,
    ) -> (Endpoint, Peer) {
        let endpoint = Endpoint::bind(self.config(at, reset_key, scope), Arc::new(Echo)).unwrap();
        let addr: SocketAddr = endpoint.local_addr().unwrap();
        let node_id = credentials.as_ref().map(|c| c.identity().node_id);
        endpoint.set_credentials(credentials);
        (endpoint, Peer { node_id, addr })
    }

    /// Creates a bare transport without an endpoint.
    pub fn transport(&self, scope: Scope, credentials: Option<&Arc<Credentials>>) -> Arc<dyn Transport> {
        self.transport_from(None, scope, credentials)
    }

    /// Creates a bare transport bound to `at`.
    pub fn transport_from(
        &self,
        at: Option<SocketAddr>,
        scope: Scope,
        credentials: Option<&Arc<Credentials>>,
    ) -> Arc<dyn Transport> {
        let transport = self.config(at, None, scope).transport().unwrap();
        transport.set_server(credentials).unwrap();
        transport
    }

    pub fn config(
        &self,
        at: Option<SocketAddr>,
        reset_key: Option<[u8; RESET_KEY_BYTES]>,
        scope: Scope,
    ) -> EndpointConfig {
        EndpointConfig { reset_key, wire: self.test_net.wire(at), scope, clock: Arc::new(|| Timestamp(NOW)) }
    }
}
