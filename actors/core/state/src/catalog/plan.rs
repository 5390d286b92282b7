//! Turns a client's request into writes, after validating and authorizing it.

use std::sync::Arc;

use shoal_model::grants::Access;

use super::rules::Rules;
use super::validate::{self, CHECKS_MAX, failover_of, invalid, truncated};
use super::{
    Catalog, CatalogError, CatalogNode, CatalogWrite, Check, CheckKind, CheckSpec, CheckStatus, Health,
    Indexes, Instance, NODE_MAINTENANCE, Origin, Registration, SERVICE_MAINTENANCE_PREFIX, ServiceDefinition,
    target_host, view,
};
use crate::auth::{Caller, Denied, Principal};
use crate::requests::{Mutation, RequestError};
use crate::store::{State, Write};

/// Maximum number of instances that one container registers for itself.
const WORKLOAD_INSTANCES_MAX: usize = 256;
/// Maximum number of checks that a node runs, as (total, per client).
const NODE_CHECKS_MAX: (usize, usize) = (2048, 1024);
/// Maximum number of instances and checks that one client has on one node. The cost of a change
/// to a node grows with them.
const NODE_OBJECTS_MAX: usize = 4096;

type Planned = Result<(), RequestError>;

/// Returns the writes for a change to the catalog, which must be proposed in one command. There
/// are none if the request changes nothing.
///
/// # Errors
/// Returns an error if the request is invalid, is not allowed, refers to a missing object or
/// exceeds a limit.
pub fn plan(state: &State, caller: &Caller, mutation: &Mutation) -> Result<Vec<Write>, RequestError> {
    if matches!(caller.principal, Principal::Peer(_)) {
        return Err(Denied::Forbidden("a peer datacenter cannot change the catalog".into()).into());
    }
    let catalog = view(state);
    let rules = Rules::new(state, &catalog, caller);
    let mut planner = Planner { rules, result: Catalog::clone(&catalog), writes: Vec::new() };
    planner.mutation(mutation)?;
    let is_changed = planner.result.stamp(&catalog, 0);
    Ok(planner.writes.into_iter().filter(|_| is_changed).map(Write::Catalog).collect())
}

struct Planner<'a> {
    rules: Rules<'a>,
    /// The catalog after `writes`.
    result: Catalog,
    writes: Vec<CatalogWrite>,
}

impl<'a> Planner<'a> {
    fn mutation(&mut self, mutation: &Mutation) -> Planned {
        match mutation {
            Mutation::CatalogRegister { node, skip_node_update, registration } => {
                self.catalog_register(node, *skip_node_update, validate::registration(registration, false)?)
            }
            Mutation::CatalogDeregister { node, service_id, check_id } => {
                self.catalog_deregister(node, service_id, check_id)
            }
            Mutation::AgentRegister(registration) => {
                self.register(self.own_node()?, Origin::Agent, validate::registration(registration, true)?)
            }
            Mutation::AgentDeregisterService(id) => self.remove_instance(self.own_node()?, id),
            Mutation::AgentDeregisterCheck(id) => self.remove_check(self.own_node()?, id),
            Mutation::CheckUpdate { check_id, status } => {
                self.update_check(self.own_node()?, check_id, status)
            }
            Mutation::Maintenance { service_id, reason } => {
                self.maintenance(self.own_node()?, service_id.as_deref(), reason.as_deref())
            }
            _ => Err(RequestError::Invalid("invalid request: expected a change to the catalog".into())),
        }
    }

    fn write(&mut self, write: CatalogWrite) -> Planned {
        self.result.apply(write.clone())?;
        self.writes.push(write);
        Ok(())
    }

    fn own_node(&self) -> Result<&'a CatalogNode, RequestError> {
        let node = self.rules.caller.node.and_then(|id| self.rules.catalog.member(id));
        node.map(Arc::as_ref)
            .ok_or_else(|| RequestError::Unavailable("this node has not reported its address yet".into()))
    }

    /// Returns whether the caller is the node itself, which runs the checks.
    fn is_runner(&self, node: &CatalogNode) -> bool {
        node.member.is_some_and(|id| self.rules.caller.principal == Principal::Node(id))
    }

    /// Requires the right to change the checks of an instance, or of the node if `id` is empty.
    fn require_owner(&self, node: &CatalogNode, id: &str) -> Planned {
        let instance = self.result.instance(&node.name, id);
        if instance.is_none() && !id.is_empty() {
            return Err(CatalogError::UnknownInstance(id.to_owned()).into());
        }
        Ok(self.rules.require_owner(node, instance.map(Arc::as_ref))?)
    }

    /// Returns the owner of the objects that the caller creates.
    fn owner(&self) -> Option<Principal> {
        Some(&self.rules.caller.principal).filter(|it| **it != Principal::Administrator).cloned()
    }

    /// Requires that the caller may add an instance or a check to the node.
    fn require_room(&self, node: &CatalogNode) -> Planned {
        let owner = self.owner();
        let instances = self.result.instances_of_node(&node.name).map(|it| &it.owner);
        let owners = instances.chain(self.result.checks_of_node(&node.name).map(|it| &it.owner));
        if owner.is_some() && owners.filter(|it| **it == owner).count() >= NODE_OBJECTS_MAX {
            return Err(too_many("instances and checks of this client on this node", NODE_OBJECTS_MAX));
        }
        Ok(())
    }

    /// Requires that the node may run one more check for `owner`.
    fn require_runner(&self, node: &CatalogNode, owner: Option<&Principal>) -> Planned {
        let running = || self.result.checks_of_node(&node.name).filter(|it| it.spec.kind.is_run_by_node());
        let (total_max, own_max) = NODE_CHECKS_MAX;
        if owner.is_some() && running().filter(|it| it.owner.as_ref() == owner).count() >= own_max {
            return Err(too_many("checks on this node for this client", own_max));
        }
        if running().count() >= total_max { Err(too_many("checks on this node", total_max)) } else { Ok(()) }
    }

    fn find_check(&self, node: &CatalogNode, id: &str) -> Result<&'a Check, CatalogError> {
        let check = self.rules.catalog.check(&node.name, id);
        check.map(Arc::as_ref).ok_or_else(|| CatalogError::UnknownCheck(id.to_owned()))
    }

    fn catalog_register(&mut self, node: &CatalogNode, skip_update: bool, mut new: Registration) -> Planned {
        validate::node(node)?;
        let old = self.rules.catalog.node(&node.name);
        // The cluster maintains a member's own fields.
        let mut is_kept = old.is_some_and(|old| skip_update || old.member.is_some());
        if !is_kept && node.address.is_empty() {
            return Err(invalid("Address", "", "an IP address or a host name"));
        }
        let known = old.map_or(node, Arc::as_ref);
        if old.is_none_or(|old| old.member.is_none()) && !self.rules.has_node_grant(known) {
            let address = if is_kept { &known.address } else { &node.address };
            is_kept |= self.join_external_node(known, address, &mut new)?;
        }
        match old.filter(|_| is_kept) {
            Some(old) => self.register(old, Origin::Catalog, new),
            None => {
                let owner = old.map_or_else(|| self.owner(), |old| old.owner.clone());
                let node = CatalogNode { name: known.name.clone(), member: None, owner, ..node.clone() };
                self.put_node(&node)?;
                self.register(&node, Origin::Catalog, new)
            }
        }
    }

    /// Lets a container without a node grant register its own address on an external node that has
    /// only such entries. Returns whether other containers use the node, which must then not change.
    fn join_external_node(
        &self,
        node: &CatalogNode,
        address: &str,
        new: &mut Registration,
    ) -> Result<bool, RequestError> {
        let (rules, catalog) = (&self.rules, self.rules.catalog);
        let instances: Vec<_> = catalog.instances_of_node(&node.name).collect();
        let is_open = (catalog.node(&node.name).is_none() || !instances.is_empty())
            && instances.iter().all(|instance| instance.registered_by.is_some());
        let is_own = |service: &ServiceDefinition| {
            rules.is_own_container(if service.address.is_empty() { address } else { &service.address })
        };
        if !is_open || !new.service.as_ref().map_or(!instances.is_empty(), is_own) {
            rules.caller.require_node(&node.name, Access::Write)?;
        }
        let Some(service) = &mut new.service else { return Ok(true) };
        let own = rules.workload.map(|it| it.id);
        let is_shared = instances.iter().any(|it| it.service.id != service.id && it.registered_by != own);
        if is_shared && service.address.is_empty() {
            address.clone_into(&mut service.address);
        }
        Ok(is_shared)
    }

    fn put_node(&mut self, node: &CatalogNode) -> Planned {
        for host in node.tagged_addresses.values().chain([&node.address]) {
            self.rules.require_host(host)?;
        }
        // Clients identify instances by node ID and instance ID, so a copied ID could hide one.
        let is_duplicate =
            |other: &Arc<CatalogNode>| other.id.eq_ignore_ascii_case(&node.id) && other.name != node.name;
        if !node.id.is_empty() && self.result.nodes().any(is_duplicate) {
            return Err(invalid("ID", &node.id, "an ID that no other node has"));
        }
        self.write(CatalogWrite::PutNode(Box::new(node.clone())))
    }

    fn register(&mut self, node: &CatalogNode, origin: Origin, new: Registration) -> Planned {
        self.rules.require_reach(node)?;
        if let Some(service) = new.service {
            let (id, has_probe) =
                (service.id.clone(), new.checks.iter().any(|(spec, _)| target_host(&spec.kind).is_some()));
            self.put_instance(node, origin, service, has_probe)?;
            let is_unlisted = |old: &&Arc<Check>| {
                !old.is_derived()
                    && old.spec.kind != CheckKind::Maintenance
                    && new.checks.iter().all(|(spec, _)| spec.id != old.spec.id)
            };
            let unlisted: Vec<_> =
                self.result.checks_of_instance(&node.name, &id).filter(is_unlisted).cloned().collect();
            for old in unlisted {
                if new.replace_checks {
                    self.write(CatalogWrite::RemoveCheck {
                        node: node.name.clone(),
                        id: old.spec.id.clone(),
                    })?;
                }
            }
        }
        new.checks.into_iter().try_for_each(|(spec, status)| self.put_check(node, spec, status))
    }

    fn put_instance(
        &mut self,
        node: &CatalogNode,
        origin: Origin,
        service: ServiceDefinition,
        has_probe: bool,
    ) -> Planned {
        let rules = &self.rules;
        rules.caller.require_service(&service.name, Access::Write)?;
        let old = rules.catalog.instance(&node.name, &service.id);
        match old {
            Some(old) => rules.require_owner(node, Some(old))?,
            None => self.require_room(node)?,
        }
        for host in service.tagged_addresses.values().map(|it| &it.address).chain([&service.address]) {
            rules.require_host(host)?;
        }
        let host = if service.address.is_empty() { &node.address } else { &service.address };
        // A check must not outlive the container, because its address is reused.
        let workload = rules.workload.filter(|it| {
            rules.is_own_container(host)
                || rules.is_own_node(host) && (has_probe || it.belongs_to(&service.name))
        });
        // Another client may have registered this ID first, under a name that it is allowed to use.
        let owner = self.owner();
        let previous = old.filter(|old| !old.is_replaced_by(&service.name, owner.as_ref()));
        // Earlier checks may lead to the container that the instance has belonged to so far.
        let mut checks = rules.catalog.checks_of_instance(&node.name, &service.id);
        let is_probed = checks.any(|check| target_host(&check.spec.kind).is_some());
        let registered_by =
            workload.map(|it| it.id).or_else(|| previous?.registered_by.filter(|_| is_probed));
        let instance = Instance {
            node: node.name.clone(),
            origin: old.map(|old| old.origin).filter(|old| *old == Origin::Agent).unwrap_or(origin),
            registered_by,
            overlay_addresses: Vec::new(),
            failover: failover_of(&service.meta).transpose()?.unwrap_or_default(),
            owner: previous.map_or(owner, |old| old.owner.clone()),
            indexes: Indexes::default(),
            service,
        };
        // An instance that had its name first can still be updated, but not by another container.
        let identity = |it: &Instance| (it.service.name.clone(), it.registered_by);
        if old.is_none_or(|old| identity(old) != identity(&instance)) {
            rules.require_name(&instance)?;
        }
        let own = workload.iter().flat_map(|it| rules.catalog.instances_of_workload(it.id));
        if old.is_none() && own.filter(|it| !it.is_managed()).count() >= WORKLOAD_INSTANCES_MAX {
            return Err(too_many("instances of this container", WORKLOAD_INSTANCES_MAX));
        }
        self.write(CatalogWrite::PutInstance(Box::new(instance)))
    }

    /// Makes an instance end with the calling container if that adds a check of itself, as if it had
    /// registered both together.
    fn bind_instance(&mut self, node: &CatalogNode, spec: &CheckSpec) -> Planned {
        let Some(instance) = self.result.instance(&node.name, &spec.service_id).cloned() else {
            return Ok(());
        };
        let (rules, address) = (&self.rules, &instance.service.address);
        let is_granted = rules.caller.grants.address_ranges().next().is_some();
        let is_own_check =
            target_host(&spec.kind).is_some_and(|host| !is_granted || rules.is_own_container(host));
        let is_on_own_node = rules.is_own_node(if address.is_empty() { &node.address } else { address });
        if rules.workload.is_some() && instance.workload().is_none() && is_own_check && is_on_own_node {
            return self.put_instance(node, instance.origin, instance.service.clone(), true);
        }
        // A concurrent registration could release the instance before the check is added.
        let is_bound = instance.registered_by.is_some() && instance.registered_by == rules.caller.container;
        let is_put = |write: &CatalogWrite| matches!(write, CatalogWrite::PutInstance(it) if it.key() == instance.key());
        if is_bound && target_host(&spec.kind).is_some() && !self.writes.iter().any(is_put) {
            self.write(CatalogWrite::PutInstance(Box::new(Instance::clone(&instance))))?;
        }
        Ok(())
    }

    fn put_check(&mut self, node: &CatalogNode, spec: CheckSpec, status: CheckStatus) -> Planned {
        self.require_owner(node, &spec.service_id)?;
        let old = self.result.check(&node.name, &spec.id);
        match old {
            Some(old) => self.require_owner(node, &old.spec.service_id)?,
            None => self.require_room(node)?,
        }
        let owner = old.map_or_else(|| self.owner(), |old| old.owner.clone());
        if old.is_none_or(|old| old.spec.service_id != spec.service_id)
            && spec.kind != CheckKind::Maintenance
            && self.result.checks_of_instance(&node.name, &spec.service_id).count() >= CHECKS_MAX
        {
            return Err(too_many("checks of this instance or node", CHECKS_MAX));
        }
        if spec.kind.is_run_by_node() && old.is_none_or(|old| !old.spec.kind.is_run_by_node()) {
            self.require_runner(node, owner.as_ref())?;
        }
        self.bind_instance(node, &spec)?;
        let instance = self.result.instance(&node.name, &spec.service_id);
        let allowed_targets = self.rules.allowed_targets(&spec.kind, instance.map(Arc::as_ref))?;
        let network = target_host(&spec.kind).and(self.rules.caller.network);
        let is_confined = network.is_some() && self.rules.caller.grants.address_ranges().next().is_none();
        let node = node.name.clone();
        let check =
            Check { node, spec, status, allowed_targets, network, is_confined, owner, ..Check::default() };
        self.write(CatalogWrite::PutCheck(Box::new(check)))
    }

    fn catalog_deregister(&mut self, name: &str, service_id: &str, check_id: &str) -> Planned {
        if name.is_empty() {
            return Err(invalid("Node", name, "the name of a node"));
        }
        let Some(node) = self.rules.catalog.node(name) else { return Ok(()) };
        let result = match (service_id, check_id) {
            ("", "") => {
                let instances: Vec<_> = self.rules.catalog.instances_of_node(name).collect();
                // A container removes the node that it has registered by removing its instances.
                if node.member.is_none() && !self.rules.has_node_grant(node) && !instances.is_empty() {
                    return instances.iter().try_for_each(|it| self.remove_instance(node, &it.service.id));
                }
                self.require_owner(node, "")?;
                self.write(CatalogWrite::RemoveNode(node.name.clone()))
            }
            ("", id) => self.remove_check(node, id),
            (id, _) => self.remove_instance(node, id),
        };
        result.or_else(|error| if matches!(error, RequestError::NotFound(_)) { Ok(()) } else { Err(error) })
    }

    fn remove_instance(&mut self, node: &CatalogNode, id: &str) -> Planned {
        if self.result.instance(&node.name, id).is_none() {
            return Err(CatalogError::UnknownInstance(id.to_owned()).into());
        }
        let has_expired =
            |it: &Arc<Check>| it.spec.deregister_after.is_some() && it.status.health == Health::Critical;
        if !(self.is_runner(node) && self.result.checks_of_instance(&node.name, id).any(has_expired)) {
            self.require_owner(node, id)?;
        }
        self.write(CatalogWrite::RemoveInstance { node: node.name.clone(), id: id.to_owned() })?;
        // Without a node grant, the caller could not remove the empty node later.
        if self.result.is_unused_external_node(&node.name) && !self.rules.has_node_grant(node) {
            self.write(CatalogWrite::RemoveNode(node.name.clone()))?;
        }
        Ok(())
    }

    fn remove_check(&mut self, node: &CatalogNode, id: &str) -> Planned {
        self.require_owner(node, &self.find_check(node, id)?.spec.service_id)?;
        self.write(CatalogWrite::RemoveCheck { node: node.name.clone(), id: id.to_owned() })
    }

    fn update_check(&mut self, node: &CatalogNode, id: &str, status: &CheckStatus) -> Planned {
        let spec = &self.find_check(node, id)?.spec;
        if !self.is_runner(node) {
            self.require_owner(node, &spec.service_id)?;
            if !matches!(spec.kind, CheckKind::Ttl(_)) {
                return Err(RequestError::NotFound(format!("CheckID {id:?} does not have associated TTL")));
            }
        }
        let status = CheckStatus { health: status.health, output: truncated(&status.output) };
        self.write(CatalogWrite::SetStatus { node: node.name.clone(), id: id.to_owned(), status })
    }

    /// The IDs and texts are Consul's.
    fn maintenance(&mut self, node: &CatalogNode, service_id: Option<&str>, reason: Option<&str>) -> Planned {
        let (id, name, subject) = match service_id {
            Some("") => return Err(invalid("service ID", "", "the ID of an instance")),
            Some(id) => (format!("{SERVICE_MAINTENANCE_PREFIX}{id}"), "Service Maintenance Mode", "service"),
            None => (NODE_MAINTENANCE.to_owned(), "Node Maintenance Mode", "node"),
        };
        let service_id = service_id.unwrap_or_default().to_owned();
        self.require_owner(node, &service_id)?;
        let notes = match reason {
            None => return self.write(CatalogWrite::RemoveCheck { node: node.name.clone(), id }),
            Some(_) if self.result.check(&node.name, &id).is_some() => return Ok(()),
            Some("") => format!(
                "Maintenance mode is enabled for this {subject}, but no reason was provided. This is a \
                 default message."
            ),
            Some(reason) => truncated(reason),
        };
        let kind = CheckKind::Maintenance;
        let spec = CheckSpec { id, name: name.to_owned(), notes, service_id, kind, deregister_after: None };
        self.put_check(node, spec, CheckStatus::default())
    }
}

fn too_many(objects: &str, max: usize) -> RequestError {
    RequestError::Quota(format!("too many {objects}: expected at most {max}"))
}
