//! A malicious worker that joins gossip and poses as the leader for every session request. It
//! alternately claims that the caller was removed and assigns a forged task to the caller. Nodes
//! must reject both messages.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use shoal_model::{BoxFuture, NodeId, Role, Task, TaskId};
use shoal_net::gossip::{GossipConfig, Membership};
use shoal_net::pki::ca::CertificateAuthority;
use shoal_net::runtime::task_scope::Scope;
use shoal_net::{Caller, Endpoint, FrameReceiver, FrameSender, Handler, Kind, Peer, Rejection};
use shoal_state::store::State;
use shoal_wire::v1::{SessionReply, TaskUpdate, ToNode, UpdateScope};

use crate::address::address;
use crate::hooks::clock;
use crate::sample;
use crate::transport::fabric::Fabric;
use crate::world::stub_nodes;

/// ID of the forged task.
pub const FORGED: TaskId = TaskId::from_u128(0xbad);
/// How long the imposter keeps a session open.
const SESSION: Duration = Duration::from_secs(5);

/// The calls that workers serve. The imposter responds to them with [`OVERSIZED_BYTES`] bytes.
const WORKER_CALLS: [Kind; 4] = [Kind::History, Kind::Probe, Kind::PeerStatus, Kind::Instance];
const OVERSIZED_BYTES: usize = 100_000;
const CALL_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Default)]
struct FakeLeader {
    assigns: AtomicBool,
}

/// Returns the forged messages to send in a session.
fn claims(assigns: bool, node: NodeId) -> Vec<ToNode> {
    if !assigns {
        return vec![ToNode::Reply(SessionReply::Removed)];
    }
    let task = Arc::new(Task { id: FORGED, node_id: Some(node), ..sample::task(1) });
    let tasks = TaskUpdate {
        extent: UpdateScope::LastPart,
        tasks: [&task].into_iter().collect(),
        removed: Vec::new(),
    };
    vec![ToNode::Reply(SessionReply::Open { session: 1, heartbeat_ms: 150 }), ToNode::Tasks(tasks)]
}

impl Handler for FakeLeader {
    fn call(&self, _: Caller, kind: Kind, _: Vec<u8>) -> BoxFuture<'static, Result<Vec<u8>, Rejection>> {
        let oversized = WORKER_CALLS.contains(&kind).then(|| vec![0; OVERSIZED_BYTES]);
        Box::pin(std::future::ready(oversized.ok_or_else(|| Rejection::new("the imposter has no response"))))
    }

    fn stream(
        &self,
        from: Caller,
        _: Kind,
        _: Vec<u8>,
        mut tx: FrameSender,
        _: FrameReceiver,
    ) -> BoxFuture<'static, ()> {
        let claims = from
            .identity
            .map(|caller| claims(self.assigns.fetch_xor(true, Ordering::Relaxed), caller.node_id));
        Box::pin(async move {
            for claim in claims.into_iter().flatten() {
                if tx.send_message(Kind::ToNode, &claim).await.is_err() {
                    return;
                }
            }
            tokio::time::sleep(SESSION).await;
        })
    }
}

/// A running imposter, which stops when dropped.
pub struct Imposter {
    number: usize,
    fabric: Fabric,
    scope: Scope,
    _membership: Arc<dyn Membership>,
}

impl Drop for Imposter {
    fn drop(&mut self) {
        self.fabric.unbind(address(self.number));
        self.scope.abort();
    }
}

impl Imposter {
    /// Returns the calls for which `caller` accepts the imposter's oversized response.
    pub async fn accepted_responses(&self, caller: &Endpoint) -> Vec<Kind> {
        let peer = Peer { node_id: Some(NodeId::from_u128(self.number as u128)), addr: address(self.number) };
        let mut accepted = Vec::new();
        for kind in WORKER_CALLS {
            if caller.call(&peer, kind, &(), CALL_TIMEOUT).await.is_ok() {
                accepted.push(kind);
            }
        }
        accepted
    }

    /// Starts an imposter with a worker certificate of this cluster. Returns `None` if the
    /// simulation runs real gossip (`--depth full`).
    ///
    /// # Errors
    /// Returns an error if the certificate cannot be issued.
    pub fn start(fabric: &Fabric, number: usize, state: &State) -> anyhow::Result<Option<Self>> {
        let Some(join) = fabric.membership() else { return Ok(None) };
        let cluster = state.cluster().context("the cluster is not initialized")?;
        let ca = CertificateAuthority::load(&cluster.root_ca)?;
        let (id, scope) = (NodeId::from_u128(number as u128), Scope::new());
        let wire = fabric.bind(address(number), clock(), [0; 32]);
        let signed_by = (cluster.id, &ca, Role::Worker);
        let endpoint = stub_nodes::endpoint(wire, signed_by, id, &scope, Arc::new(FakeLeader::default()))?;
        let membership = join(GossipConfig {
            every: shoal_net::gossip::GOSSIP_INTERVAL,
            credentials: endpoint.credentials().context("the imposter has no certificate")?,
            incarnation: 1,
            addr: address(number),
            seeds: Vec::new(),
            time_scale: fabric.time_scale(),
        });
        Ok(Some(Self { number, fabric: fabric.clone(), scope, _membership: membership }))
    }
}
