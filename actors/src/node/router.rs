//! Routes other nodes' messages to the actors that answer them. Who may send what was checked before, by shoal-net's table.

use parking_lot::Mutex;
use std::sync::{Arc, Weak};
use std::time::Duration;

use shoal_core::model::{Node, NodeId, Role};
use shoal_core::release::Release;
use shoal_core::task::BoxFuture;
use shoal_net::life_proof;
use shoal_net::{
    CallError, Caller, Endpoint, FrameReceiver, FrameSender, Handler, Identity, PacketWatch, Peer, Refusal,
};
use shoal_wire::v1::{
    AttachRequest, InputRequest, JoinRefusal, JoinRequest, JoinResponse, LifeQuestion, NodeFigures, Plot,
    RenewRequest, WakeRequest, WakeResponse,
};
use shoal_wire::{Kind, Protocol, codec};
use tokio::time::Instant;

use super::manager::Manager;
use super::member::Member;
use crate::dispatcher::serve_session;
use crate::peer_addresses::PeerAddresses;
use crate::raft::{RaftTransport, TransportError};
use crate::routing::peer_status;

/// The node's end of all calls.
pub(super) struct Router {
    member: Mutex<Weak<Member>>,
}

impl Router {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self { member: Mutex::new(Weak::new()) })
    }

    pub(super) fn set(&self, member: Option<&Arc<Member>>) {
        *self.member.lock() = member.map_or_else(Weak::new, Arc::downgrade);
    }

    fn member(&self) -> Option<Arc<Member>> {
        self.member.lock().upgrade()
    }
}

/// Whether a node was made a worker after its certificate, which was made from the state at index `as_of`.
///
/// A certificate outlives a demotion, so the role in the state counts. But a manager that is catching up has an old state, in
/// which the leader may still be a worker: a certificate that is newer than this state proves the promotion.
fn demoted_since(node: &Node, as_of: u64) -> bool {
    node.spec.role != Role::Manager && node.meta.spec_version > as_of
}

fn refuse(why: impl Into<String>) -> Refusal {
    Refusal::new(why)
}

/// The manager that a node asks here, and who that node is.
fn asked(manager: Option<Arc<Manager>>, from: &Caller) -> Result<(Arc<Manager>, Identity), Refusal> {
    let manager = manager.ok_or_else(|| refuse("this node is not a manager"))?;
    let identity = from.identity.ok_or_else(|| refuse("a certificate is needed"))?;
    Ok((manager, identity))
}

impl Handler for Router {
    fn call(&self, from: Caller, kind: Kind, body: Vec<u8>) -> BoxFuture<'static, Result<Vec<u8>, Refusal>> {
        let member = self.member();
        Box::pin(async move {
            let manager = member.as_ref().and_then(|m| m.manager());
            match (kind, kind.protocol()) {
                (Kind::Join | Kind::Renew, _) => {
                    let response: JoinResponse = match manager {
                        None => Err(JoinRefusal::Unavailable("this node is not a manager".into())),
                        Some(manager) if kind == Kind::Join => match codec::decode::<JoinRequest>(&body) {
                            Ok(request) => manager.authority.join(request, &from).await,
                            Err(error) => Err(JoinRefusal::BadCsr(error.to_string())),
                        },
                        Some(manager) => match codec::decode::<RenewRequest>(&body) {
                            Ok(request) => manager.authority.renew(&from, request).await,
                            Err(error) => Err(JoinRefusal::BadCsr(error.to_string())),
                        },
                    };
                    codec::encode(&response).map_err(|error| refuse(error.to_string()))
                }
                (Kind::Probe, _) if body.is_empty() => {
                    let member = member.ok_or_else(|| refuse("this node is not in a cluster"))?;
                    let routing =
                        member.routing.as_ref().ok_or_else(|| refuse("this node has no data plane"))?;
                    let status = peer_status(routing, &member.runner).await;
                    codec::encode(&status).map_err(|error| refuse(error.to_string()))
                }
                (Kind::Probe, _) => {
                    let question =
                        LifeQuestion::try_from(&body[..]).map_err(|error| refuse(error.to_string()))?;
                    let credentials = member.and_then(|member| member.node.endpoint().credentials());
                    let proof = credentials.and_then(|own| life_proof::sign(&own, &question));
                    let proof = proof.ok_or_else(|| refuse("this node is no member"))?;
                    codec::encode(&proof).map_err(|error| refuse(error.to_string()))
                }
                (Kind::Instance, _) => {
                    let member = member.ok_or_else(|| refuse("this node is not part of a cluster"))?;
                    codec::encode(&member.instance()).map_err(|error| refuse(error.to_string()))
                }
                (Kind::Stopping, _) => {
                    let (manager, identity) = asked(manager, &from)?;
                    manager.stops(identity.node_id);
                    Ok(Vec::new())
                }
                (Kind::Figures, _) => {
                    let (manager, identity) = asked(manager, &from)?;
                    let figures =
                        codec::decode::<NodeFigures>(&body).map_err(|error| refuse(error.to_string()))?;
                    if let Some(known) = member.as_ref().and_then(|member| member.figures.as_ref()) {
                        known.take(identity.node_id, figures, manager.now());
                    }
                    Ok(Vec::new())
                }
                (Kind::Wake, _) => {
                    let (manager, _) = asked(manager, &from)?;
                    let WakeRequest { service } =
                        codec::decode(&body).map_err(|error| refuse(error.to_string()))?;
                    let hold = manager.waker.wake(service).await.map_err(refuse)?.unwrap_or_default();
                    let hold_ms = u32::try_from(hold.as_millis()).unwrap_or(u32::MAX);
                    codec::encode(&WakeResponse { hold_ms }).map_err(|error| refuse(error.to_string()))
                }
                (Kind::History, _) => {
                    let member = member.ok_or_else(|| refuse("this node is no member"))?;
                    let plot = codec::decode::<Plot>(&body).map_err(|error| refuse(error.to_string()))?;
                    let points = member.own_history(plot).await.map_err(|error| refuse(error.to_string()))?;
                    codec::encode(&points).map_err(|error| refuse(error.to_string()))
                }
                (Kind::Attach, _) => {
                    let (manager, identity) = asked(manager, &from)?;
                    let ask =
                        codec::decode::<AttachRequest>(&body).map_err(|error| refuse(error.to_string()))?;
                    let response = manager.attach(identity.node_id, &ask).await;
                    codec::encode(&response).map_err(|error| refuse(error.to_string()))
                }
                (Kind::Input, _) => {
                    let (manager, identity) = asked(manager, &from)?;
                    let request =
                        codec::decode::<InputRequest>(&body).map_err(|error| refuse(error.to_string()))?;
                    let response = manager.input(identity.node_id, request).await;
                    codec::encode(&response).map_err(|error| refuse(error.to_string()))
                }
                (_, Protocol::Raft | Protocol::Control) => {
                    let (manager, identity) = asked(manager, &from)?;
                    let leaving = kind == Kind::RemoveVoter;
                    if !leaving
                        && manager
                            .raft
                            .state()
                            .node(identity.node_id)
                            .is_some_and(|node| demoted_since(node, identity.as_of))
                        && !manager.raft.voters().contains_key(&identity.node_id)
                    {
                        return Err(refuse("this node is a manager no longer"));
                    }
                    manager.raft.handle(identity.node_id, kind, body).await.map_err(refuse)
                }
                _ => Err(refuse(format!("{kind:?} is not a call"))),
            }
        })
    }

    fn stream(
        &self,
        from: Caller,
        kind: Kind,
        body: Vec<u8>,
        tx: FrameSender,
        rx: FrameReceiver,
    ) -> BoxFuture<'static, ()> {
        let member = self.member();
        Box::pin(async move {
            let Some(identity) = from.identity else { return };
            if matches!(kind, Kind::Connect | Kind::Packets) {
                let mesh = member.and_then(|member| member.mesh.clone());
                if let Some(mesh) = mesh {
                    mesh.serve(identity.node_id, kind, body, tx, rx).await;
                }
                return;
            }
            if kind == Kind::Image {
                if let Some(member) = member {
                    member.serve_image(identity.node_id, &body, tx).await;
                }
                return;
            }
            if kind == Kind::Engine {
                if let Some(member) = member {
                    member.serve_engine(identity.node_id, tx, rx).await;
                }
                return;
            }
            if kind != Kind::Session {
                return;
            }
            match member.and_then(|m| m.manager()) {
                Some(manager) => manager.serve(identity.node_id, from.addr, body, tx, rx).await,
                None => serve_session(None, identity.node_id, from.addr, body, tx, rx).await,
            }
        })
    }
}

/// Raft's messages over the endpoint.
pub(super) struct RaftOverEndpoint {
    endpoint: Endpoint,
    addresses: PeerAddresses,
    packets: Mutex<PacketWatch>,
}

impl RaftOverEndpoint {
    pub(super) fn new(endpoint: Endpoint, addresses: PeerAddresses) -> Self {
        Self { endpoint, addresses, packets: Mutex::default() }
    }
}

impl RaftTransport for RaftOverEndpoint {
    fn send(
        &self,
        target: NodeId,
        addr: String,
        kind: Kind,
        body: Vec<u8>,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, TransportError>> {
        let (endpoint, addresses) = (self.endpoint.clone(), self.addresses.clone());
        Box::pin(async move {
            let addr = addresses.addr_of(target).or_else(|| addr.parse().ok());
            let addr =
                addr.ok_or_else(|| TransportError::Unreachable(format!("no address of manager {target}")))?;
            let peer = Peer { node_id: Some(target), addr };
            endpoint.call(&peer, kind, body, timeout).await.map_err(transport_error)
        })
    }

    fn release_of(&self, node: NodeId) -> Option<Release> {
        self.endpoint.release_of(node)
    }

    fn last_packet(&self, node: NodeId) -> Option<Instant> {
        let heard = self.endpoint.keeps_alive().then(|| self.endpoint.heard(&mut self.packets.lock()))?;
        heard.get(&node).copied()
    }
}

fn transport_error(error: CallError) -> TransportError {
    match error {
        CallError::Unreachable(why) => TransportError::Unreachable(why),
        CallError::Timeout(after) => TransportError::Timeout(after),
        CallError::Lost(why) => TransportError::Failed(why),
        CallError::Refused(why) | CallError::NotAllowed(why) => TransportError::Refused(why),
        CallError::Removed => TransportError::Refused(error.to_string()),
        CallError::UnknownAuthority(_) => TransportError::Unreachable(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_state_says_nothing_against_a_newer_certificate() {
        let mut node = Node::default();
        node.spec.role = Role::Worker;
        node.meta.spec_version = 100;
        // Demoted at 100: the certificate of before counts no more, one made after the next promotion does.
        assert!(demoted_since(&node, 99));
        assert!(!demoted_since(&node, 150));
        node.spec.role = Role::Manager;
        assert!(!demoted_since(&node, 99));
    }
}
