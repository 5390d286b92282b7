//! Routes incoming messages to the actors that handle them. `shoal-net` has already checked that
//! the sender's certificate role may send them.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use shoal_model::version::ShoalVersion;
use shoal_model::{BoxFuture, KeyDigest, Node, NodeId, Role};
use shoal_net::limits::ConcurrencyLimit;
use shoal_net::pki::life_proof;
use shoal_net::transport::peer::PeerConnection;
use shoal_net::{
    CallError, Caller, Endpoint, FrameReceiver, FrameSender, Handler, Identity, KeyCheck, PacketWatch, Peer,
    Rejection,
};
use shoal_raft::{RaftTransport, SharedBody, TransportError};
use shoal_state::store::PeerError;
use shoal_wire::v1::{
    AttachRequest, InputRequest, JoinRejection, JoinRequest, JoinResponse, LivenessChallenge,
    MembershipRequest, NodeMetrics, Outcome, Plot, RecordsRequest, RenewRequest, WakeRequest, WakeResponse,
};
use shoal_wire::{Kind, Payload, Protocol, codec};
use tokio::time::Instant;

use super::manager::Manager;
use super::{Member, RoutedMember};
use crate::dial_back;
use crate::dispatcher::{NodeStopping, serve_session};
use crate::inputs::serve_input;
use crate::manager_client::SUSPENDED;
use crate::peer_addresses::PeerAddresses;
use crate::peering::Evaluate;
use crate::routing::peer_status;

/// Maximum concurrent attach requests, as (total, per node). The limit bounds memory use, because
/// each request stays in memory until it is committed.
const ATTACH_REQUESTS_MAX: (usize, usize) = (usize::MAX, 16);

/// Handles all incoming calls and streams on a node.
pub(super) struct Router {
    member: Arc<RoutedMember>,
    attach_requests: Arc<ConcurrencyLimit<NodeId>>,
}

impl Router {
    pub(super) fn new(member: Arc<RoutedMember>) -> Arc<Self> {
        let attach_requests = Arc::new(ConcurrencyLimit::new(ATTACH_REQUESTS_MAX));
        Arc::new(Self { member, attach_requests })
    }

    fn member(&self) -> Option<Arc<Member>> {
        self.member.get()
    }
}

/// Returns whether a node was demoted after its certificate was issued at log index `as_of`.
///
/// A certificate stays valid after a demotion, so the role in the state takes precedence. But a
/// lagging manager's state may still show the leader as a worker. A manager certificate that is
/// newer than the node's spec proves that the node has been promoted since.
fn demoted_since(node: &Node, as_of: u64) -> bool {
    node.spec.role != Role::Manager && node.meta.spec_version > as_of
}

fn reject(why: impl Into<String>) -> Rejection {
    Rejection::new(why)
}

/// Returns this node's `Manager` and the caller's identity, or rejects the call if either is
/// missing.
fn require_manager_caller(
    manager: Option<Arc<Manager>>,
    from: &Caller,
) -> Result<(Arc<Manager>, Identity), Rejection> {
    let manager = manager.ok_or_else(|| reject("this node is not a manager"))?;
    let identity = from.identity.ok_or_else(|| reject("a client certificate is required"))?;
    Ok((manager, identity))
}

/// Checks the caller's key and role against the cluster's records. A certificate alone proves
/// neither the key nor the role, because former managers have the CA key and can issue any
/// certificate.
async fn authorize(member: &Member, from: &Caller, kind: Kind, body: &[u8]) -> Result<(), Rejection> {
    let leaves = |node| from.decode::<MembershipRequest>(body).is_ok_and(|request| request.node_id == node);
    let role = match (kind, kind.protocol()) {
        // The caller is unknown by design, so the handler decides.
        (Kind::Restore, _) => return Ok(()),
        // A demoted manager may still remove itself from the voters.
        (Kind::RemoveVoter, _) if from.identity.is_some_and(|caller| leaves(caller.node_id)) => Role::Worker,
        (Kind::Engine | Kind::History | Kind::Traffic | Kind::Diagnose | Kind::ContainerCall, _)
        | (_, Protocol::Raft | Protocol::Control) => Role::Manager,
        (Kind::VolumeCall | Kind::Elected | Kind::Logs | Kind::Forward | Kind::ImageCall, _) => Role::Manager,
        (_, Protocol::Dispatch) => Role::Worker,
        // Joins and renewals are not checked here, because the CA checks them. The data plane is
        // not checked, because it must work without an up-to-date cluster state.
        (_, Protocol::Join | Protocol::Gossip | Protocol::Mesh | Protocol::Overlay) => return Ok(()),
        (_, Protocol::Peer) => return Err(reject("members may not use the protocol between clusters")),
    };
    let (identity, key) =
        from.identity.zip(from.key).ok_or_else(|| reject("a client certificate is required"))?;
    let node = identity.node_id;
    let Some(manager) = member.manager() else {
        // A worker learns the managers' keys from its first session.
        let has_keys = member.agent.status.borrow().sessions > 0;
        let is_served_by_workers = matches!(kind.protocol(), Protocol::Mesh | Protocol::Gossip);
        if !is_served_by_workers || has_keys && member.addresses.is_manager(node, &key) {
            return Ok(());
        }
        return Err(reject(PeerError::NotManager(node).to_string()));
    };
    if kind.protocol() == Protocol::Dispatch && manager.raft.state().is_suspended(node) {
        return Err(reject(SUSPENDED));
    }
    let result = match (kind, kind.protocol()) {
        (_, Protocol::Raft) => {
            let is_demoted =
                manager.raft.state().node(node).is_some_and(|it| demoted_since(it, identity.as_of));
            if is_demoted && !manager.raft.voters().contains_key(&node) {
                Err(PeerError::NotManager(node))
            } else {
                manager.peers.verify_raft_peer(node, &key)
            }
        }
        // Only the leader accepts sessions, and the leader already has the newest state, so there
        // is no need to catch up. Non-members are let through so that the dispatcher can respond to
        // them.
        (Kind::Session, _) => match manager.peers.verify(node, &key, role) {
            Err(PeerError::NotMember(_)) => Ok(()),
            result => result.inspect_err(|error| manager.peers.log_rejection(error)),
        },
        _ => manager.peers.verify_latest(node, &key, role).await,
    };
    result.map_err(|error| reject(error.to_string()))
}

/// Connects only to the caller's recorded address, which the managers probe in any case.
async fn serve_dial_back(member: &Member, from: &Caller) -> Result<Vec<u8>, Rejection> {
    let (manager, Identity { node_id, .. }) = require_manager_caller(member.manager(), from)?;
    let addr: Option<SocketAddr> =
        manager.raft.state().node(node_id).and_then(|node| node.description.as_ref()?.addr.parse().ok());
    let addr = addr.ok_or_else(|| reject("the node has no address"))?;

    let is_unreachable = dial_back::is_unreachable(&member.node.0.endpoint, node_id, addr).await;
    from.encode(&is_unreachable.then(|| (addr, from.addr.ip().to_canonical())))
}

impl Handler for Router {
    fn check_manager(&self, node: NodeId, key: &KeyDigest) -> KeyCheck {
        let Some(member) = self.member() else { return KeyCheck::Accepted };
        let (is_recorded, is_accepted) = match member.manager() {
            Some(manager) => {
                let is_recorded = manager.peers.verify(node, key, Role::Manager).is_ok();
                (is_recorded, is_recorded || manager.peers.verify_raft_peer(node, key).is_ok())
            }
            None => {
                // Without a session, the list of managers and their keys may be outdated.
                let (is_listed, status) =
                    (member.addresses.is_manager(node, key), member.agent.status.borrow());
                (is_listed && status.sessions > 0, is_listed || status.leader.is_none())
            }
        };
        match (is_recorded, is_accepted) {
            (true, _) => KeyCheck::Accepted,
            (false, true) => KeyCheck::Unknown,
            (false, false) => KeyCheck::Rejected,
        }
    }

    fn peer(&self, connection: PeerConnection) -> BoxFuture<'static, ()> {
        let manager = self.member().and_then(|member| member.manager());
        let parts = manager.map(|manager| (manager.peering.clone(), Arc::clone(&manager.discovery)));
        Box::pin(async move {
            let Some((peering, discovery)) = parts else { return };
            let evaluate: Evaluate = Arc::new(move |name, operation| {
                let discovery = Arc::clone(&discovery);
                Box::pin(async move { discovery.serve_peer(&name, operation).await })
            });
            peering.accept(connection, evaluate).await;
        })
    }

    fn is_impostor(&self, node: NodeId, key: &KeyDigest) -> bool {
        let manager = self.member().and_then(|member| member.manager());
        manager
            .is_some_and(|it| matches!(it.peers.verify(node, key, Role::Worker), Err(PeerError::WrongKey(_))))
    }

    fn call(
        &self,
        from: Caller,
        kind: Kind,
        body: Vec<u8>,
    ) -> BoxFuture<'static, Result<Vec<u8>, Rejection>> {
        let (member, attach_requests) = (self.member(), Arc::clone(&self.attach_requests));
        Box::pin(async move {
            let manager = member.as_ref().and_then(|m| m.manager());
            if let Some(member) = &member {
                authorize(member, &from, kind, &body).await?;
            }
            match (kind, kind.protocol()) {
                (Kind::Join | Kind::Renew | Kind::Reissue, _) => {
                    let response: JoinResponse = match manager {
                        None => Err(JoinRejection::Unavailable("this node is not a manager".into())),
                        Some(manager) if kind == Kind::Join => match from.decode::<JoinRequest>(&body) {
                            Ok(request) => manager.ca.join(request, &from).await,
                            Err(Rejection(error)) => Err(JoinRejection::BadCsr(error)),
                        },
                        Some(manager) if kind == Kind::Reissue => match from.decode(&body) {
                            Ok(request) => manager.ca.reissue(&from, request).await,
                            Err(Rejection(error)) => Err(JoinRejection::BadCsr(error)),
                        },
                        Some(manager) => match from.decode::<RenewRequest>(&body) {
                            Ok(request) => manager.ca.renew(&from, request).await,
                            Err(Rejection(error)) => Err(JoinRejection::BadCsr(error)),
                        },
                    };
                    from.encode(&response)
                }
                (Kind::PeerStatus, _) => {
                    let member = member.ok_or_else(|| reject("this node is not part of a cluster"))?;
                    let routing = member
                        .data_plane
                        .routing
                        .as_ref()
                        .ok_or_else(|| reject("this node has no data plane"))?;
                    let status = peer_status(routing, &member.runtime.runner).await;
                    from.encode(&status)
                }
                (Kind::Probe, _) => {
                    let challenge =
                        LivenessChallenge::try_from(&body[..]).map_err(|error| reject(error.to_string()))?;
                    let credentials = member.and_then(|member| member.node.endpoint().credentials());
                    let proof = credentials.and_then(|own| life_proof::sign(&own, &challenge));
                    let proof = proof.ok_or_else(|| reject("this node is not part of a cluster"))?;
                    from.encode(&proof)
                }
                (Kind::Elected, _) => {
                    if let Some((member, caller)) = member.zip(from.identity) {
                        member.agent.elected.send_replace(caller.node_id);
                    }
                    Ok(Vec::new())
                }
                (Kind::Instance, _) => {
                    let member = member.ok_or_else(|| reject("this node is not part of a cluster"))?;
                    from.encode(&member.instance())
                }
                (Kind::Clock, _) => {
                    let member = member.ok_or_else(|| reject("this node is not part of a cluster"))?;
                    from.encode(&(member.node.0.clock)())
                }
                (Kind::Diagnose, _) => {
                    let member = member.ok_or_else(|| reject("this node is not part of a cluster"))?;
                    let overlays = from.decode(&body).unwrap_or_default();
                    let findings = Box::pin(member.node.doctor().findings(overlays)).await;
                    from.encode(&findings)
                }
                (Kind::DialBack, _) => {
                    let member = member.ok_or_else(|| reject("this node is not part of a cluster"))?;
                    Box::pin(serve_dial_back(&member, &from)).await
                }
                (Kind::ImagesInUse, _) => {
                    let (manager, _) = require_manager_caller(manager, &from)?;
                    let query = from.decode(&body)?;
                    manager.raft.read_index().await.map_err(|error| reject(error.to_string()))?;
                    let in_use = shoal_agent::image::cleanup::keys_in_use(&manager.raft.state(), &query);
                    from.encode(&in_use)
                }
                (Kind::Restarting, _) => {
                    if let Some((member, caller)) = member.zip(from.identity) {
                        member.data_plane.mesh.iter().for_each(|mesh| mesh.peer_restarting(caller.node_id));
                    }
                    Ok(Vec::new())
                }
                (Kind::Stopping, _) => {
                    let (manager, identity) = require_manager_caller(manager, &from)?;
                    manager.dispatcher.do_send(NodeStopping(identity.node_id));
                    Ok(Vec::new())
                }
                (Kind::Metrics, _) => {
                    let (_, identity) = require_manager_caller(manager, &from)?;
                    // Ignore trailing fields that other versions may append, so that their metrics
                    // are still accepted during an upgrade.
                    let node_metrics = codec::decode_prefix::<NodeMetrics>(&body, from.version);
                    let node_metrics = node_metrics.map_err(|error| reject(error.to_string()))?;
                    if let Some(member) = member
                        && let Some(known) = &member.components.metrics.node_metrics
                    {
                        known.take(identity.node_id, node_metrics, (member.node.0.clock)());
                    }
                    Ok(Vec::new())
                }
                (Kind::Problems, _) => {
                    let (_, identity) = require_manager_caller(manager, &from)?;
                    let report = from.decode(&body)?;
                    if let Some(member) = member
                        && let Some(known) = &member.components.metrics.node_metrics
                    {
                        known.take_problems(identity.node_id, report, (member.node.0.clock)());
                    }
                    Ok(Vec::new())
                }
                (Kind::Wake, _) => {
                    let (manager, _) = require_manager_caller(manager, &from)?;
                    let WakeRequest { service } = from.decode(&body)?;
                    let hold = manager.waker.wake(service).await.map_err(reject)?.unwrap_or_default();
                    let hold_ms = u32::try_from(hold.as_millis()).unwrap_or(u32::MAX);
                    from.encode(&WakeResponse { hold_ms })
                }
                (Kind::History, _) => {
                    let member = member.ok_or_else(|| reject("this node is not part of a cluster"))?;
                    let plot = from.decode::<Plot>(&body)?;
                    let points = member
                        .components
                        .metrics
                        .local_history(plot)
                        .await
                        .map_err(|error| reject(error.to_string()))?;
                    from.encode(&points)
                }
                (Kind::Traffic, _) => {
                    let member = member.ok_or_else(|| reject("this node is not part of a cluster"))?;
                    let query = from.decode(&body)?;
                    from.encode(&member.components.traffic.local(&query).await.ok())
                }
                (Kind::Attach, _) => {
                    let (manager, identity) = require_manager_caller(manager, &from)?;
                    let ask = from.decode::<AttachRequest>(&body)?;
                    let response = match (ask.check_size(), attach_requests.take(identity.node_id)) {
                        (Err(error), _) => Outcome::Conflict(error.to_string()),
                        (Ok(()), None) => Outcome::Unavailable("too many concurrent attach requests".into()),
                        (Ok(()), Some(_permit)) => manager.attachments.attach(identity.node_id, &ask).await,
                    };
                    from.encode(&response)
                }
                (Kind::ContainerRecords, _) => {
                    let (manager, identity) = require_manager_caller(manager, &from)?;
                    let request = from.decode::<RecordsRequest>(&body)?;
                    let (records, node) = (&manager.records, identity.node_id);
                    match request {
                        RecordsRequest::Network(id) => from.encode(&records.network(node, id)),
                        RecordsRequest::NameWarnings(id) => from.encode(&records.name_warnings(node, id)),
                        request => from.encode(&records.serve(node, &request).await),
                    }
                }
                (Kind::Input, _) => {
                    let (manager, identity) = require_manager_caller(manager, &from)?;
                    let request = from.decode::<InputRequest>(&body)?;
                    let response = serve_input(&manager.raft, identity.node_id, request).await;
                    from.encode(&response)
                }
                (Kind::SessionRenew, _) => {
                    let (manager, _) = require_manager_caller(manager, &from)?;
                    let request = from.decode(&body)?;
                    let response = manager.sessions.renew_as_leader(&request).await;
                    from.encode(&response)
                }
                (Kind::StateDigest, _) => {
                    let (manager, _) = require_manager_caller(manager, &from)?;
                    from.encode(&manager.state_check.digest_at(from.decode(&body)?).await)
                }
                (_, Protocol::Raft | Protocol::Control) => {
                    let (manager, identity) = require_manager_caller(manager, &from)?;
                    let body = Payload { bytes: body, version: from.version };
                    manager.raft.handle(identity.node_id, kind, body).await.map_err(reject)
                }
                _ => Err(reject(format!("unexpected request type {kind:?}"))),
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
            if let Some(member) = &member
                && let Err(Rejection(error)) = authorize(member, &from, kind, &body).await
            {
                return tracing::debug!(error, ?kind, "stream rejected");
            }
            let node = identity.node_id;
            if kind == Kind::Session {
                let dispatcher = member.and_then(|member| Some(member.manager()?.dispatcher.clone()));
                return serve_session(dispatcher, node, from.addr, body, tx, rx).await;
            }
            let Some(member) = member else { return };
            // The large futures are boxed. Otherwise they would enlarge the enclosing future, which
            // is created for every stream.
            let components = &member.components;
            match kind {
                Kind::Packets => {
                    let Some(mesh) = member.data_plane.mesh.clone() else { return };
                    drop(member);
                    mesh.serve(node, from.addr, tx, rx).await;
                }
                Kind::ImageContent => _ = Box::pin(components.images.serve_image(node, &body, tx, rx)).await,
                Kind::ImageCall => {
                    let Ok(call) = from.decode(&body) else { return };
                    Box::pin(components.images.serve_call(node, call, tx)).await;
                }
                Kind::Engine => Box::pin(components.engines.serve(node, tx, rx)).await,
                Kind::Forward => {
                    let Ok(request) = from.decode(&body) else { return };
                    Box::pin(components.engines.serve_forward(node, request, tx, rx)).await;
                }
                Kind::Logs => _ = Box::pin(components.logs.serve(tx, rx)).await,
                Kind::ContainerCall => _ = Box::pin(components.containers.serve(node, tx, rx)).await,
                Kind::VolumeCall => _ = Box::pin(components.volumes.serve_call(node, tx, rx)).await,
                Kind::VolumeData => _ = Box::pin(components.volumes.serve_data(node, &body, tx, rx)).await,
                Kind::Restore => Box::pin(member.serve_restore(identity, from.has_old_root, &body, tx)).await,
                Kind::Discovery | Kind::Feed => {
                    let Some(manager) = member.manager() else { return };
                    drop(member);
                    if kind == Kind::Discovery {
                        Box::pin(manager.serve_discovery(node, tx, rx)).await;
                    } else {
                        Box::pin(manager.feed.serve(node, &body, tx, rx)).await;
                    }
                }
                _ => {}
            }
        })
    }
}

/// Raft transport that sends messages through the node's endpoint.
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
        body: SharedBody,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Payload, TransportError>> {
        let (endpoint, addresses) = (self.endpoint.clone(), self.addresses.clone());
        Box::pin(async move {
            let addr = addresses.addr_of(target).or_else(|| addr.parse().ok());
            let addr = addr.ok_or_else(|| {
                TransportError::Unreachable(format!("the address of manager {target} is unknown"))
            })?;
            let peer = Peer { node_id: Some(target), addr };
            endpoint.call(&peer, kind, &*body, timeout).await.map_err(transport_error)
        })
    }

    fn node_version(&self, node: NodeId) -> Option<ShoalVersion> {
        self.endpoint.node_version(node)
    }

    fn last_packet(&self, node: NodeId) -> Option<Instant> {
        let heard = self.endpoint.keeps_alive().then(|| self.endpoint.heard(&mut self.packets.lock()))?;
        heard.get(&node).copied()
    }
}

fn transport_error(error: CallError) -> TransportError {
    match error {
        CallError::Unreachable(why) => TransportError::Unreachable(why),
        CallError::DialTimeout(addr) => {
            TransportError::Unreachable(format!("timed out connecting to {addr}"))
        }
        CallError::Timeout(after) => TransportError::Timeout(after),
        CallError::Lost(why) => TransportError::Failed(why),
        CallError::Rejected(why) | CallError::NotAllowed(why) => TransportError::Rejected(why),
        CallError::Removed => TransportError::Rejected(error.to_string()),
        CallError::UnknownCa(_) => TransportError::Unreachable(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn demotion_does_not_apply_to_a_newer_certificate() {
        let mut node = Node::default();
        node.spec.role = Role::Worker;
        node.meta.spec_version = 100;
        // Demoted at index 100: an older certificate is invalid, but one issued after a later
        // promotion is valid.
        assert!(demoted_since(&node, 99));
        assert!(!demoted_since(&node, 150));
        node.spec.role = Role::Manager;
        assert!(!demoted_since(&node, 99));
    }
}
