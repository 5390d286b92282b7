//! Routes of standalone containers and cluster containers.

use std::net::SocketAddr;
use std::sync::Arc;

use shoal_model::labels::allows_domain_aliases;
use shoal_model::{
    Attachment, AttachmentId, ClusterContainer, ContainerId, ContainerState, NetworkId, Node, NodeId,
    NodeState, PortMode, SHORT_ID_LEN, Slot, TaskNetwork,
};
use shoal_state::store::State;

use super::routes::backend;
use super::{Backend, Options, Route, RouteNetwork, RouteOwner};

impl Route {
    /// Builds the route of the cluster container or the standalone container with this ID.
    pub(super) fn for_container(state: &State, id: AttachmentId) -> Option<Self> {
        let container = ContainerId::of_attachment(id);
        match state.container(container) {
            Some(container) => Self::from_record(state, container),
            None if state.obsolete_copies_of(container).next().is_some() => None,
            None => Self::from_attachment(state, state.attachment(id)?),
        }
    }

    /// Builds a standalone container's route. Returns `None` until the container is created.
    #[must_use]
    pub fn from_attachment(state: &State, attachment: &Attachment) -> Option<Self> {
        let node = state.node(attachment.node).filter(|_| !attachment.container.is_empty())?;
        let names = (attachment.name.as_str(), attachment.short_id());
        Some(route(state, attachment.id, names, node, &attachment.networks, !attachment.has_exited))
    }

    /// Builds a cluster container's route. Returns `None` if the container has no node, or if it
    /// has neither ingress ports nor networks.
    fn from_record(state: &State, container: &ClusterContainer) -> Option<Self> {
        let (id, node) = (container.id.as_attachment(), state.node(container.node?)?);
        // Nodes choose attachment IDs, so another node could have claimed this container's ID.
        let attachment = state.attachment(id).filter(|attachment| attachment.node == node.id);
        let networks = attachment.map_or(&[][..], |attachment| &attachment.networks);
        let ports = container.ports.iter().filter(|port| port.mode == PortMode::Ingress);
        let ports: Vec<_> = ports.filter(|_| container.state.exists()).cloned().collect();
        if ports.is_empty() && networks.is_empty() {
            return None;
        }
        // A container in the `Created` state counts as live, because it may already be running
        // before its node reports the start.
        let is_live = matches!(container.state, ContainerState::Created | ContainerState::Running);
        let short_id = container.engine_id.get(..SHORT_ID_LEN).unwrap_or_default();
        Some(Self { ports, ..route(state, id, (&container.name, short_id), node, networks, is_live) })
    }

    /// Returns the backend of a container's route, whether or not it receives traffic.
    #[must_use]
    pub fn container(&self) -> Option<&Arc<Backend>> {
        self.tasks().next().filter(|_| matches!(self.owner, RouteOwner::Container(_)))
    }

    /// Returns whether the Docker engine on the host of `node` already binds the route's ports. The
    /// routing mesh must not bind them there. Nodes with a loopback address all share one host.
    #[must_use]
    pub fn is_bound_by_engine(&self, node: NodeId) -> bool {
        self.container().is_some_and(|backend| {
            backend.node == node || backend.addr.parse().is_ok_and(|addr: SocketAddr| addr.ip().is_loopback())
        })
    }
}

/// Returns whether other nodes resolve the names with a dot that the containers of `node` have in
/// `network`. A worker could use such a name to spoof a public domain.
pub(crate) fn publishes_domains(state: &State, node: NodeId, network: NetworkId) -> bool {
    state.node(node).is_some_and(|node| node.manager.is_some())
        || state.network(network).is_some_and(|network| allows_domain_aliases(&network.spec))
}

/// Builds a container's route without ports. If `is_live` is false, the container keeps its
/// addresses, but DNS does not return them.
fn route(
    state: &State,
    id: AttachmentId,
    (name, short_id): (&str, &str),
    node: &Node,
    memberships: &[TaskNetwork],
    is_live: bool,
) -> Route {
    // The node reports the container ID and is untrusted. An ID with a dot could spoof `tasks.db`
    // or a public domain.
    let short_id = Some(short_id).filter(|id| !id.is_empty() && !id.contains('.'));
    let network = |membership: &TaskNetwork| {
        let has_domains = publishes_domains(state, node.id, membership.network.id);
        let names = membership.aliases.iter().map(String::as_str).chain(name.contains('.').then_some(name));
        let names = names.filter(|name| has_domains || !name.contains('.')).chain(short_id);
        RouteNetwork {
            network: Arc::clone(&membership.network),
            aliases: names.map(str::to_owned).collect(),
            addresses: Vec::new(),
            gateway_subnets: Vec::new(),
        }
    };
    let it = vec![backend(id.as_task(), node, Slot::Replica(1), memberships)];
    let is_listed = is_live && node.status.state != NodeState::Down;
    let (backends, others) = if is_listed { (it, Vec::new()) } else { (Vec::new(), it) };
    Route {
        owner: RouteOwner::Container(id),
        // A name with a dot is an alias in the networks that allow it.
        name: if name.contains('.') { String::new() } else { name.to_owned() },
        ports: Vec::new(),
        options: Options::default(),
        backends: backends.into(),
        networks: memberships.iter().filter(|it| it.is_overlay()).map(network).collect(),
        others: others.into(),
        stack: None,
        http: Default::default(),
        next_version_field: false,
    }
}
