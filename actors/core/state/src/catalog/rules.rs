//! The security rules for changes to the catalog.
//!
//! - An instance and its checks need write access to the service. Node-level checks need write
//!   access to the node, because they affect all of its instances.
//! - A client changes only the member that has received its request.
//! - Addresses and check targets must be the caller's own, or be granted.
//! - A name under which the cluster publishes tasks or containers is open only to those workloads.
//! - An external node needs write access to it, unless a container registers its own address.

use std::net::IpAddr;

use ipnet::{IpNet, Ipv4Net};
use shoal_model::grants::Access;

use super::workload::{Publication, Workload};
use super::{Catalog, CatalogNode, CheckKind, Instance, MANAGER_SERVICE, target_host};
use crate::auth::{Caller, Denied};
use crate::store::State;

/// A caller, with the state that its request is checked against.
pub(super) struct Rules<'a> {
    pub(super) state: &'a State,
    pub(super) catalog: &'a Catalog,
    pub(super) caller: &'a Caller,
    /// The task or container that has sent the request.
    pub(super) workload: Option<Workload<'a>>,
}

impl<'a> Rules<'a> {
    pub(super) fn new(state: &'a State, catalog: &'a Catalog, caller: &'a Caller) -> Self {
        // A worker could give an attachment the ID of a task on another node.
        let workload = caller.container.and_then(|id| Workload::find(state, id));
        Self { state, catalog, caller, workload: workload.filter(|it| Some(it.node.id) == caller.node) }
    }

    pub(super) fn has_node_grant(&self, node: &CatalogNode) -> bool {
        self.caller.grants.allows_node(&node.name, Access::Write)
    }

    /// Requires that the node is external or has received the request.
    pub(super) fn require_reach(&self, node: &CatalogNode) -> Result<(), Denied> {
        if node.member.is_none() || node.member == self.caller.node || self.caller.is_administrator() {
            return Ok(());
        }
        Err(Denied::Forbidden(format!(
            "the entries of node {:?} can be changed only on that node",
            node.name
        )))
    }

    /// Requires the right to replace or remove an instance or its checks. For `None`, requires the
    /// right to change the node-level checks.
    pub(super) fn require_owner(
        &self,
        node: &CatalogNode,
        instance: Option<&Instance>,
    ) -> Result<(), Denied> {
        self.require_reach(node)?;
        let Some(instance) = instance else { return self.caller.require_node(&node.name, Access::Write) };
        self.caller.require_service(&instance.service.name, Access::Write)?;
        let holder = instance.registered_by.and_then(|id| Workload::find(self.state, id));
        // A replacement often registers the ID of its predecessor.
        let is_successor = (self.workload.zip(holder))
            .is_some_and(|(own, holder)| own.is_replica_of(&holder) || holder.is_on_down_node());
        if node.member.is_some() || is_successor {
            return Ok(());
        }
        self.caller.require_node(&node.name, Access::Write)
    }

    /// Returns whether `host` is an address or name of the calling container.
    pub(super) fn is_own_container(&self, host: &str) -> bool {
        self.workload.is_some_and(|it| it.has_address(host) || it.has_host_name(host))
    }

    /// Returns whether `host` is the address or name of the node that has received the request.
    pub(super) fn is_own_node(&self, host: &str) -> bool {
        let node = self.caller.node.and_then(|id| self.catalog.member(id));
        // A node chooses its own hostname, so one with a dot could be a public domain.
        node.is_some_and(|node| {
            node.address == host || !host.contains('.') && node.name.eq_ignore_ascii_case(host)
        })
    }

    /// Requires the right to direct clients to `host`, which may be empty.
    pub(super) fn require_host(&self, host: &str) -> Result<(), Denied> {
        if host.is_empty() || self.is_own_container(host) || self.is_own_node(host) {
            return Ok(());
        }
        match host.parse() {
            Ok(address) => self.caller.require_address(address),
            Err(_) if host == "localhost" => self.caller.require_address(IpAddr::from([127, 0, 0, 1])),
            // A foreign name can resolve to any address.
            Err(_) if self.caller.grants.address_ranges().any(|it| it.prefix_len() == 0) => Ok(()),
            Err(_) => Err(Denied::Forbidden(format!(
                "the host name {host:?} is not the caller's own: missing grant address:{}:write",
                Ipv4Net::default()
            ))),
        }
    }

    /// Returns the networks that a check may connect to. The node compares a host name with them
    /// after it has resolved it.
    ///
    /// A container's addresses are reused, so they count only if the check ends with the container.
    /// A viewer or deployer whose container is unknown may still be calling from one.
    pub(super) fn allowed_targets(
        &self,
        kind: &CheckKind,
        instance: Option<&Instance>,
    ) -> Result<Vec<IpNet>, Denied> {
        let Some(host) = target_host(kind) else { return Ok(Vec::new()) };
        let mut caller = self.caller.clone();
        let is_temporary = match caller.container {
            Some(container) => Some(container) != instance.and_then(Instance::workload),
            None => caller.is_restricted_user,
        };
        if is_temporary {
            caller.addresses.clear();
        }
        if let Ok(address) = host.parse() {
            caller.require_address(address)?;
        }
        let own = caller.addresses.iter().map(|address| IpNet::from(*address));
        Ok(own.chain(caller.grants.address_ranges()).collect())
    }

    /// Requires that a new instance does not join a managed service that its container is not part
    /// of. A service without tasks keeps its names.
    pub(super) fn require_name(&self, instance: &Instance) -> Result<(), Denied> {
        let name = &instance.service.name;
        // Clients send their tokens to the instances of this service.
        if name.eq_ignore_ascii_case(MANAGER_SERVICE) {
            return Err(Denied::Forbidden(format!(
                "service {name:?} is managed by the cluster: choose another name"
            )));
        }
        if instance.registered_by.is_some() && self.workload.is_some_and(|it| it.belongs_to(name)) {
            return Ok(());
        }
        let mut services = self.state.services().filter(|it| !it.spec.endpoint.ports.is_empty());
        if self.catalog.keys_of_service(name, true).next().is_none()
            && !services.any(|service| Publication::of_service(self.state, service).publishes(name))
        {
            return Ok(());
        }
        Err(Denied::Forbidden(format!(
            "service {name:?} is managed by the cluster: choose another name, or set SERVICE_NAME or \
             SERVICE_IGNORE on the containers that are published under it"
        )))
    }
}
