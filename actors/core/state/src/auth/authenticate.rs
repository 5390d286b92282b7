//! Identifies the client of a request from its credential and location.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use shoal_model::grants::Grants;
use shoal_model::labels::GRANTS;
use shoal_model::{AuditKind, Author, Network, NetworkId, NodeId, TaskId, TaskNetwork, Timestamp};

use super::{Caller, Credential, Denied, Principal};
use crate::requests::Source;
use crate::store::State;

/// The party that passed a request to this manager, as authenticated by the transport.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Sender {
    /// This manager itself.
    Manager(NodeId),
    /// Another node. It is not trusted.
    Worker(NodeId),
    /// The peer datacenter with this name. Its requests have the grants that are exported to it.
    Peer(String),
}

/// The unverified identity of a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Claim {
    sender: Sender,
    proof: Proof,
    source: Source,
}

/// A [`Credential`] without its secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Proof {
    Anonymous,
    TokenDigest([u8; 32]),
    Node,
    Administrator,
    User([u8; 32]),
}

impl Claim {
    /// Creates a claim. `digest` computes the SHA-256 digest of a token's secret.
    pub fn new(
        sender: Sender,
        credential: &Credential,
        source: Source,
        digest: fn(&[u8]) -> [u8; 32],
    ) -> Self {
        let proof = match credential {
            Credential::Anonymous => Proof::Anonymous,
            Credential::Token(secret) => Proof::TokenDigest(digest(&secret.0)),
            Credential::Node => Proof::Node,
            Credential::Administrator => Proof::Administrator,
            Credential::User(digest) => Proof::User(*digest),
        };
        Self { sender, proof, source }
    }

    /// Verifies the claim.
    ///
    /// # Errors
    /// Returns an error if the credential is missing or invalid, or the sender may not use it.
    pub fn authenticate(&self, state: &State, now: Timestamp) -> Result<Caller, Denied> {
        let node = match &self.sender {
            Sender::Peer(name) => return peer(state, name),
            Sender::Worker(node) if state.node(*node).is_none() => {
                return Err(Denied::Forbidden(format!("node {node} is not a member of this cluster")));
            }
            Sender::Manager(node) | Sender::Worker(node) => *node,
        };
        let location = Location::of(state, node, self.source);
        let (principal, grants) = match self.proof {
            Proof::Administrator if self.sender == Sender::Manager(node) => {
                (Principal::Administrator, Arc::new(Grants::all()))
            }
            Proof::User(digest) if self.sender == Sender::Manager(node) => token(state, &digest, now)?,
            Proof::Administrator | Proof::User(_) => {
                return Err(Denied::Forbidden("users and administrators must connect to a manager".into()));
            }
            _ if !state.has_consul_api() => {
                return Err(Denied::Forbidden("the Consul API is turned off in this cluster".into()));
            }
            Proof::Node => (Principal::Node(node), Arc::default()),
            Proof::TokenDigest(digest) => token(state, &digest, now)?,
            Proof::Anonymous => {
                let network =
                    location.network.and_then(|id| state.network(id)).ok_or(Denied::NoCredential)?;
                let grants = network_grants(network).ok_or(Denied::NoCredential)?;
                (Principal::Network(network.id), Arc::new(grants))
            }
        };
        let Location { container_node, network, container, addresses } = location;
        let node = container_node.unwrap_or(node);
        let user = self.token().and_then(|digest| state.tokens().user(digest));
        let is_restricted_user = user.is_some_and(|user| user.role != super::Role::Administrator);
        Ok(Caller { principal, grants, node: Some(node), network, container, addresses, is_restricted_user })
    }

    /// Returns the time at which the credential expires, if it does.
    #[must_use]
    pub fn expires_at(&self, state: &State) -> Option<Timestamp> {
        state.tokens().with_digest(self.token()?)?.expires_at
    }

    /// Returns the author for audit records: a peer as `peer:NAME`, which no user can be called, or
    /// the user whose token's secret is in the request.
    pub(crate) fn author(&self, state: &State, kind: AuditKind) -> Option<Author> {
        let (name, node) = match (&self.sender, &self.proof) {
            // Unlike its writes, a peer's denied requests have no rate limit.
            (Sender::Peer(name), _) if kind == AuditKind::Change => (format!("peer:{name}"), None),
            (Sender::Manager(node) | Sender::Worker(node), Proof::TokenDigest(digest)) => {
                (state.tokens().user(digest)?.name.clone(), state.node(*node))
            }
            _ => return None,
        };
        Some(Author::Client { name, node: node.map(|node| node.name().to_owned()).unwrap_or_default() })
    }

    /// Returns the digest of the token that the client has presented.
    fn token(&self) -> Option<&[u8; 32]> {
        let (Proof::TokenDigest(digest) | Proof::User(digest)) = &self.proof else { return None };
        Some(digest)
    }
}

/// Returns the grants of a network's containers, or `None` if they have none.
#[must_use]
pub fn network_grants(network: &Network) -> Option<Grants> {
    GRANTS.stored(&network.spec.labels).filter(|grants| !grants.0.is_empty())
}

/// Returns whether a principal may have lost grants between two states. The labels of a network
/// cannot change, and it cannot be removed while it has containers.
#[must_use]
pub fn may_revoke(old: &State, new: &State) -> bool {
    let exports = |state: &State, name| state.peers().get(name).map(|peer| Arc::clone(&peer.exports));
    new.tokens().revokes_any_of(old.tokens())
        || old.peers().names().any(|name| exports(old, name) != exports(new, name))
        || old.has_consul_api() != new.has_consul_api()
        || !old.tenants().shares_tenants(new.tenants())
}

fn token(state: &State, digest: &[u8; 32], now: Timestamp) -> Result<(Principal, Arc<Grants>), Denied> {
    let token = state.tokens().with_digest(digest).filter(|token| !token.is_expired(now));
    let token = token.ok_or(Denied::InvalidToken)?;
    let mut grants = Arc::clone(&token.grants);
    let names = state.tokens().user(digest).into_iter().flat_map(|user| user.role.tenants());
    for tenant in names.filter_map(|name| state.tenants().get(name)) {
        let own = tenant.names().filter_map(|name| format!("service:{name}:read").parse().ok());
        Arc::make_mut(&mut grants).0.extend(own.flat_map(|it: Grants| it.0));
    }
    Ok((Principal::Token(token.name.clone()), grants))
}

fn peer(state: &State, name: &str) -> Result<Caller, Denied> {
    let unknown = || Denied::Forbidden(format!("datacenter {name} is not a peer"));
    Ok(Caller {
        principal: Principal::Peer(name.to_owned()),
        grants: Arc::clone(&state.peers().get(name).ok_or_else(unknown)?.exports),
        node: None,
        network: None,
        container: None,
        addresses: Vec::new(),
        is_restricted_user: false,
    })
}

/// The verified part of a [`Source`].
#[derive(Default)]
struct Location {
    container_node: Option<NodeId>,
    network: Option<NetworkId>,
    container: Option<TaskId>,
    addresses: Vec<IpAddr>,
}

impl Location {
    fn of(state: &State, node: NodeId, source: Source) -> Self {
        match source {
            Source::Host => Self { addresses: host_addresses(state, node), ..Self::default() },
            // The host's loopback addresses do not belong to a remote client.
            Source::Remote(address) if address.to_canonical().is_loopback() => Self::default(),
            // A container that calls a listener of its node keeps its address only for a while.
            Source::Remote(address) if is_in_overlay(state, address.to_canonical()) => Self::default(),
            Source::Remote(address) => Self { addresses: vec![address.to_canonical()], ..Self::default() },
            Source::Overlay(network, address) => {
                // Nodes that share an engine also share its gateways, and any of them can listen there.
                nodes_of_engine(state, node)
                    .into_iter()
                    .find_map(|node| Self::of_container(state, node, network, address.to_canonical()))
                    .unwrap_or_default()
            }
        }
    }

    /// Finds the container among those of `node`, so that a worker cannot use the grants of a
    /// network in which it has no container.
    fn of_container(state: &State, node: NodeId, network: NetworkId, address: IpAddr) -> Option<Self> {
        let is_source = |it: &TaskNetwork| it.network.id == network && it.addresses.contains(&address);
        let tasks = state
            .tasks_at(address)
            .filter(|task| task.node_id == Some(node) && !state.yields_address(task, address))
            .map(|task| (task.id, &task.networks));
        let standalone = state.attachments_of_node(node).map(|it| (it.id.as_task(), &it.networks));
        let (id, networks) = tasks.chain(standalone).find(|(_, networks)| networks.iter().any(is_source))?;
        let addresses = networks.iter().flat_map(|it| it.addresses.iter().copied()).collect();
        Some(Self { container_node: Some(node), network: Some(network), container: Some(id), addresses })
    }
}

/// Returns the nodes that use the engine of `node`, including itself.
fn nodes_of_engine(state: &State, node: NodeId) -> Vec<NodeId> {
    if !state.shares_engine(node) {
        return vec![node];
    }

    state.nodes().map(|it| it.id).filter(|id| state.shares_engine(*id)).collect()
}

fn is_in_overlay(state: &State, address: IpAddr) -> bool {
    let overlays = state.networks().filter(|network| network.spec.kind.local().is_none());
    overlays.flat_map(|network| &network.spec.pools).any(|pool| pool.subnet.contains(&address))
}

/// Returns the addresses that belong to every process on a node's host.
fn host_addresses(state: &State, node: NodeId) -> Vec<IpAddr> {
    let description = state.node(node).and_then(|node| node.description.as_ref());
    let advertised = description.and_then(|it| it.addr.parse::<SocketAddr>().ok()).map(|addr| addr.ip());
    let loopback = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
    advertised.into_iter().chain(loopback).collect()
}
