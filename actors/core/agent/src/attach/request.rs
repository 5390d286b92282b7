//! Validates and plans a node's requests to attach its containers to networks.

use std::cell::LazyCell;
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use shoal_model::fields::VariantSince;
use shoal_model::limits::ALIASES_BYTES_MAX;
use shoal_model::{
    Attachment, AttachmentId, ContainerId, Network, NetworkAttachment, NetworkId, NetworkRequest, NodeId,
    ObjectId, Pool, SHORT_ID_LEN,
};
use shoal_state::store::{ApplyError, State, Write};
use shoal_state::tenancy;

/// Maximum number of attached containers per node.
const CONTAINERS_MAX: usize = 4096;
/// Maximum number of containers in one report of their states.
pub(super) const STATES_MAX: usize = 256;
/// Maximum number of networks per container.
const NETWORKS_MAX: usize = 64;
/// Maximum number of static addresses in a request: one per network and address family.
const ADDRESSES_MAX: usize = NETWORKS_MAX * 2;
/// Maximum number of networks in a request, including the engine's local networks.
const NAMED_MAX: usize = 1024;
/// Maximum number of aliases per container and network.
const ALIASES_MAX: usize = 64;
/// Maximum length of a container ID or name, in bytes.
const NAME_BYTES_MAX: usize = 255;
/// Maximum number of aliases in one request, across all networks.
const REQUEST_ALIASES_MAX: usize = NETWORKS_MAX * ALIASES_MAX;
/// Maximum total size of one node's attachments, as estimated by [`cost`]. Every node keeps them in
/// memory.
const NODE_BYTES_MAX: usize = 2 << 20;

/// An attachment request from a node. A node, identified by its certificate, can only act on its
/// own containers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AttachRequest {
    /// Lists the node's attachments, as seen by the receiving manager.
    List,
    /// Attaches a container to networks. Networks that do not exist in the cluster are ignored.
    Attach {
        /// Proposed attachment ID. A container that is already attached keeps its existing ID.
        id: AttachmentId,
        /// Container ID and name. The ID is empty before creation, and the name is empty if the
        /// engine will choose it.
        container: (String, String),
        networks: Vec<NetworkRequest>,
        /// Static addresses. Each applies to the network that contains it, or else is ignored.
        addresses: Vec<IpAddr>,
    },
    /// Reports that the container was created or renamed.
    Created {
        id: AttachmentId,
        /// Container ID and name.
        container: (String, String),
    },
    /// Reports that the container left a network or was removed.
    Detach {
        id: AttachmentId,
        /// The network to leave, or `None` for all networks.
        network: Option<NetworkId>,
    },
    /// Reports for each of these containers whether it has exited.
    States(#[serde(with = "VariantSince::<4>")] Vec<(AttachmentId, bool)>),
}

impl AttachRequest {
    /// Checks the limits that bound the size of the request in memory.
    ///
    /// # Errors
    /// Returns an error if the request has too many containers, networks, aliases or addresses.
    pub fn check_size(&self) -> Result<(), AttachError> {
        if matches!(self, Self::States(states) if states.len() > STATES_MAX) {
            let reason = format!("too many containers: expected at most {STATES_MAX}");
            return Err(AttachError::LimitExceeded(reason));
        }
        let Self::Attach { networks, addresses, .. } = self else { return Ok(()) };
        if addresses.len() > ADDRESSES_MAX {
            let reason = format!("too many static addresses: expected at most {ADDRESSES_MAX}");
            return Err(AttachError::LimitExceeded(reason));
        }
        // Looking up a short ID scans all networks, and the node is untrusted.
        if networks.len() > NAMED_MAX {
            return Err(too_many());
        }
        if networks.iter().map(|wanted| wanted.aliases.len()).sum::<usize>() > REQUEST_ALIASES_MAX {
            let reason = format!("too many aliases: expected at most {ALIASES_MAX} per network");
            return Err(AttachError::LimitExceeded(reason));
        }
        Ok(())
    }
}

fn too_many() -> AttachError {
    AttachError::LimitExceeded(format!("too many networks: a container can join at most {NETWORKS_MAX}"))
}

/// The approximate size in bytes of a container's entry in one network.
fn cost(aliases: &[String]) -> usize {
    256 + aliases.iter().map(|alias| alias.len() + 64).sum::<usize>()
}

/// Reason for rejecting an attachment request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AttachError {
    #[error(transparent)]
    Rejected(#[from] ApplyError),
    /// A limit is exceeded.
    #[error("{0}")]
    LimitExceeded(String),
}

/// The writes and the response for an attachment request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    /// Empty if the state already matches the request.
    pub writes: Vec<Write>,
    /// Attachments to include in the response.
    pub response_ids: Vec<AttachmentId>,
}

impl Plan {
    /// Builds the response. Call this after the writes are applied.
    #[must_use]
    pub fn response(&self, state: &State) -> Vec<Arc<Attachment>> {
        self.response_ids.iter().filter_map(|id| state.attachment(*id).cloned()).collect()
    }
}

/// Validates a request from `node` and returns the plan that fulfills it.
///
/// # Errors
/// Returns an error if the request exceeds a limit, has a tenant's name, uses a
/// network that is not attachable, or refers to a missing attachment or one of another node.
pub fn plan(state: &State, node: NodeId, request: &AttachRequest) -> Result<Plan, AttachError> {
    request.check_size()?;
    match request {
        AttachRequest::List => {
            let all = state.attachments_of_node(node);
            Ok(Plan { writes: Vec::new(), response_ids: all.map(|attachment| attachment.id).collect() })
        }
        AttachRequest::Attach { id, container, networks, addresses } => {
            // The name of a new container is stored only once it exists, which is too late to
            // reject it.
            tenancy::check_container_name(state, &container.1)?;
            attach(state, node, *id, container, networks, addresses)
        }
        AttachRequest::Created { id, container } => {
            let known = own(state, node, *id)?.ok_or(ApplyError::NotFound(ObjectId::Attachment(*id)))?;
            Ok(Plan { writes: set_container(*id, Some(known), container)?, response_ids: vec![*id] })
        }
        AttachRequest::Detach { id, network } => {
            let known = own(state, node, *id)?;
            let is_in = |known: &Arc<Attachment>| {
                network.is_none_or(|id| known.networks.iter().any(|membership| membership.network.id == id))
            };
            let leave = Write::Detach { id: *id, network: *network };
            Ok(Plan {
                writes: known.filter(|known| is_in(known)).map(|_| leave).into_iter().collect(),
                response_ids: vec![*id],
            })
        }
        AttachRequest::States(states) => {
            Ok(Plan { writes: set_states(state, node, states), response_ids: Vec::new() })
        }
    }
}

/// Returns the writes for the reported states of `node`'s own containers.
fn set_states(state: &State, node: NodeId, states: &[(AttachmentId, bool)]) -> Vec<Write> {
    let write = |&(id, has_exited): &(AttachmentId, bool)| {
        let known = state.attachment(id).filter(|known| known.node == node)?;
        (known.has_exited != has_exited).then_some(Write::AttachmentState { id, has_exited })
    };
    // Stopping a container must not raise the cluster's minimum version.
    states.iter().filter_map(write).filter(|write| !write.is_newer_than(state)).collect()
}

/// Returns whether `node` must not use this attachment ID, because it belongs to a cluster
/// container that is not currently assigned to `node`.
fn is_reserved(state: &State, node: NodeId, id: AttachmentId) -> bool {
    let id = ContainerId::of_attachment(id);
    match state.container(id) {
        Some(container) => container.node != Some(node),
        None => state.obsolete_copies_of(id).next().is_some(),
    }
}

/// Looks up an attachment. Returns a not-found error if it belongs to another node.
fn own(state: &State, node: NodeId, id: AttachmentId) -> Result<Option<&Arc<Attachment>>, AttachError> {
    match state.attachment(id) {
        Some(known) if known.node != node => Err(ApplyError::NotFound(ObjectId::Attachment(id)).into()),
        known => Ok(known),
    }
}

fn attach(
    state: &State,
    node: NodeId,
    id: AttachmentId,
    container: &(String, String),
    wanted: &[NetworkRequest],
    addresses: &[IpAddr],
) -> Result<Plan, AttachError> {
    let mut networks: Vec<NetworkAttachment> = Vec::new();
    let ids: LazyCell<Vec<_>, _> =
        LazyCell::new(|| state.networks().map(|it| (it.id.to_string(), it)).collect());
    let with_id = |prefix: &str| {
        let mut found = ids.iter().filter(|(id, _)| id.starts_with(prefix)).map(|(_, network)| *network);
        found.next().filter(|_| found.next().is_none())
    };
    for wanted in wanted {
        let name = wanted.network.as_str();
        // A shorter prefix could be the name of one of the engine's networks.
        let found =
            state.network_named(name).or_else(|| (name.len() >= SHORT_ID_LEN).then(|| with_id(name))?);
        let Some(found) = found.filter(|found| networks.iter().all(|known| known.network != found.id)) else {
            continue;
        };
        if networks.len() == NETWORKS_MAX {
            return Err(too_many());
        }
        let bytes: usize = wanted.aliases.iter().map(String::len).sum();
        if wanted.aliases.len() > ALIASES_MAX || bytes > ALIASES_BYTES_MAX {
            let reason = format!(
                "network {}: too many aliases: expected at most {ALIASES_MAX} aliases and \
                 {ALIASES_BYTES_MAX} bytes in total",
                found.spec.name
            );
            return Err(AttachError::LimitExceeded(reason));
        }
        if !found.spec.attachable {
            return Err(ApplyError::NotAttachable(found.spec.name.clone()).into());
        }
        check_address_quota(state, node, found)?;
        networks.push(NetworkAttachment::new(found.id, wanted.aliases.clone()));
    }
    if networks.is_empty() {
        return Ok(Plan { writes: Vec::new(), response_ids: Vec::new() });
    }
    if is_reserved(state, node, id) {
        return Err(ApplyError::NotFound(ObjectId::Attachment(id)).into());
    }
    let known = match own(state, node, id)? {
        None if !container.0.is_empty() => {
            state.attachments_of_node(node).find(|known| known.container == container.0)
        }
        known => known,
    };
    let id = known.map_or(id, |known| known.id);
    let is_new = |attachment: &NetworkAttachment| {
        known.is_none_or(|known| {
            known.networks.iter().all(|membership| membership.network.id != attachment.network)
        })
    };
    networks.retain(is_new);
    if known.map_or(0, |known| known.networks.len()) + networks.len() > NETWORKS_MAX {
        return Err(too_many());
    }
    if known.is_none() && state.attachments_of_node(node).count() >= CONTAINERS_MAX {
        let reason =
            format!("too many containers: a node can attach at most {CONTAINERS_MAX} to cluster networks");
        return Err(AttachError::LimitExceeded(reason));
    }
    let mut writes = Vec::new();
    if !networks.is_empty() {
        let present = state.attachments_of_node(node).flat_map(|known| &known.networks);
        let aliases = present.map(|it| &it.aliases).chain(networks.iter().map(|it| &it.aliases));
        if aliases.map(|aliases| cost(aliases)).sum::<usize>() > NODE_BYTES_MAX {
            return Err(AttachError::LimitExceeded(
                "the network attachments and aliases of this node's containers exceed 2 MiB: remove \
                 unused containers or use fewer aliases"
                    .into(),
            ));
        }
        writes.push(Write::Attach { id, node, networks, addresses: addresses.to_vec() });
    }
    if !container.0.is_empty() {
        writes.extend(set_container(id, known, container)?);
    }
    Ok(Plan { writes, response_ids: vec![id] })
}

/// Minimum number of containers that each node may attach to a network, even in a small subnet.
const SHARE_MIN: u128 = 16;

/// Limits a node's containers to half of a network's addresses (but at least `SHARE_MIN`), leaving
/// the rest to other nodes. Single-node clusters have no limit.
fn check_address_quota(state: &State, node: NodeId, network: &Network) -> Result<(), AttachError> {
    let others = state.nodes().len() > 1;
    let capacity = network.spec.pools.iter().map(Pool::capacity).min();
    let Some(share) = capacity.filter(|_| others).map(|capacity| (capacity / 2).max(SHARE_MIN)) else {
        return Ok(());
    };
    let exists = |known: &&Arc<Attachment>| {
        known.networks.iter().any(|membership| membership.network.id == network.id)
    };
    let taken = state.attachments_of_node(node).filter(exists).count() as u128;
    if taken >= share {
        let reason = format!(
            "network {}: this node's containers already use {taken} addresses, and half of the \
             addresses are reserved for other nodes: give the network a larger subnet",
            network.spec.name
        );
        return Err(AttachError::LimitExceeded(reason));
    }
    Ok(())
}

fn set_container(
    id: AttachmentId,
    known: Option<&Arc<Attachment>>,
    (container, name): &(String, String),
) -> Result<Vec<Write>, AttachError> {
    if container.len() > NAME_BYTES_MAX || name.len() > NAME_BYTES_MAX {
        return Err(AttachError::LimitExceeded(format!(
            "container ID or name is too long: expected at most {NAME_BYTES_MAX} bytes"
        )));
    }
    let is_known = known.is_some_and(|known| known.container == *container && known.name == *name);
    let write = Write::AttachmentContainer { id, container: container.clone(), name: name.clone() };
    Ok(if is_known { Vec::new() } else { vec![write] })
}
