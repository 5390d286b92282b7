//! Keeps the derived parts of the catalog in step with the cluster: members, managed instances, and
//! the registrations that depend on a container.
//!
//! This runs in `apply`, so a change of its results needs a version gate like any other format.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use shoal_model::labels::LABEL_PREFIX;
use shoal_model::{Node, NodeId, NodeState, ObjectId, ServiceId, TaskId};

use super::validate::{META_MAX, is_meta_pair, is_name};
use super::workload::Workload;
use super::{
    Catalog, CatalogNode, Check, CheckSpec, CheckStatus, Health, Instance, Key, MANAGER_SERVICE, Origin,
    SERF_HEALTH, ServiceDefinition, differences, stores_managed,
};
use crate::store::{Event, State};

/// Returns the catalog after a command, without its new indexes. `after` has the command's writes.
/// Returns `None` if the command cannot have changed the catalog.
pub(crate) fn after_command(before: &State, after: &State, events: &[Event]) -> Option<Catalog> {
    let is_written = !std::ptr::eq(before.catalog(), after.catalog());
    // A change to the peers has no event.
    if events.is_empty() && !is_written && before.peers().is_empty() == after.peers().is_empty() {
        return None;
    }
    let is_on = stores_managed(after);
    // Members stay in a catalog that was ever used, because registrations and sessions need them.
    if !is_on && !is_written && after.catalog().nodes.is_empty() {
        return None;
    }
    let mut derivation = Derivation::new(before, after, is_on);
    let is_switched = is_on != stores_managed(before) || after.has_consul_api() != before.has_consul_api();
    if is_switched || !before.tenants().shares_tenants(after.tenants()) || before.catalog().nodes.is_empty() {
        derivation.mark_all();
    } else {
        events.iter().for_each(|event| derivation.mark(event.object));
    }
    Some(derivation.finish())
}

/// Returns the catalog with every derived object computed again, without new indexes.
pub(crate) fn derive_all(state: &State, with_instances: bool) -> Catalog {
    let mut derivation = Derivation::new(state, state, with_instances);
    derivation.mark_all();
    derivation.finish()
}

struct Derivation<'a> {
    before: &'a State,
    state: &'a State,
    with_instances: bool,
    catalog: Catalog,
    nodes: BTreeSet<NodeId>,
    workloads: BTreeSet<TaskId>,
    registered: BTreeSet<Key>,
}

impl<'a> Derivation<'a> {
    fn new(before: &'a State, state: &'a State, with_instances: bool) -> Self {
        let catalog = state.catalog().clone();
        Self {
            before,
            state,
            with_instances,
            catalog,
            nodes: BTreeSet::new(),
            workloads: BTreeSet::new(),
            registered: BTreeSet::new(),
        }
    }

    fn mark_all(&mut self) {
        self.nodes.extend(self.state.nodes().map(|node| node.id).chain(self.catalog.members.keys().copied()));
        self.workloads.extend(self.catalog.by_workload.iter().map(|(id, _)| *id));
        self.workloads.extend(self.state.tasks().map(|task| task.id));
        self.workloads.extend(self.state.containers().map(|container| container.id.as_task()));
        self.registered.extend(self.catalog.instances().map(|instance| instance.key()));
    }

    fn mark(&mut self, object: ObjectId) {
        match object {
            ObjectId::Node(id) => self.nodes.extend([id]),
            // Without managed instances, only the workloads that have registrations matter.
            _ if !self.with_instances && self.catalog.by_workload.is_empty() => {}
            ObjectId::Task(id) => self.workloads.extend([id]),
            ObjectId::Container(id) => self.workloads.extend([id.as_task()]),
            ObjectId::Attachment(id) => self.workloads.extend([id.as_task()]),
            ObjectId::Service(id) if self.affects_tasks(id) => {
                self.workloads.extend(self.state.tasks_of_service(id).map(|task| task.id));
            }
            _ => {}
        }
    }

    /// Returns whether a service has changed in more than, for example, its replica count.
    fn affects_tasks(&self, id: ServiceId) -> bool {
        let [old, new] = [self.before, self.state].map(|state| {
            let spec = &state.service(id)?.spec;
            Some((&spec.name, &spec.labels, &spec.endpoint, state.rollout(id)))
        });
        old != new
    }

    fn finish(mut self) -> Catalog {
        for id in std::mem::take(&mut self.nodes) {
            self.sync_member(id);
        }
        let mut registered = std::mem::take(&mut self.registered);
        for id in std::mem::take(&mut self.workloads) {
            self.sync_managed(id);
            let own = self.catalog.instances_of_workload(id);
            registered.extend(own.filter(|it| !it.is_managed()).map(|it| it.key()));
        }
        self.add_affected_registrations(&mut registered);
        for key in registered {
            self.sync_registered(&key);
        }
        self.catalog
    }

    fn sync_member(&mut self, id: NodeId) {
        let old = self.catalog.member(id).cloned();
        let node = self.state.node(id);
        let new = node.and_then(|node| member(node, &self.catalog));
        let is_down = |state: &State| state.node(id).map(|node| node.status.state == NodeState::Down);
        let location = |node: &CatalogNode| (node.name.clone(), node.address.clone());
        if old.as_deref().map(location) != new.as_ref().map(location)
            || is_down(self.before) != is_down(self.state)
        {
            self.workloads.extend(self.state.tasks_of_node(id).map(|task| task.id));
            self.workloads.extend(self.before.containers_of_node(id).map(|it| it.id.as_task()));
            self.workloads.extend(self.before.attachments_of_node(id).map(|it| it.id.as_task()));
        }
        let previous = self.catalog.clone();
        let former = old.filter(|old| new.as_ref().is_none_or(|new| new.name != old.name));
        if let Some(former) = &former {
            self.catalog.remove_node(&former.name);
        }
        let Some(new) = new else { return };
        let name = new.name.clone();
        self.catalog.put_node(new);
        if let Some(former) = former {
            self.copy_entries(&previous, &former.name, &name);
        }
        match node.filter(|_| self.state.has_consul_api()).and_then(|node| manager_instance(node, &name)) {
            Some(instance) => self.catalog.put_instance(instance),
            None => self.catalog.remove_instance(&name, MANAGER_SERVICE),
        }
        self.catalog.put_check(serf_health(name, is_down(self.state) == Some(true)));
    }

    /// Copies the instances and checks of a renamed member. They keep their IDs, because sessions
    /// and clients refer to them.
    fn copy_entries(&mut self, previous: &Catalog, from: &str, to: &str) {
        let mut checks: Vec<_> = previous.checks_of_instance(from, "").collect();
        for instance in previous.instances_of_node(from) {
            self.catalog.put_instance(Instance { node: to.to_owned(), ..Instance::clone(instance) });
            checks.extend(previous.checks_of_instance(from, &instance.service.id));
        }
        for check in checks {
            self.catalog.put_check(Check { node: to.to_owned(), ..Check::clone(check) });
        }
    }

    fn sync_managed(&mut self, id: TaskId) {
        let workload = Workload::find(self.state, id).filter(|_| self.with_instances);
        let current: Vec<_> =
            self.catalog.instances_of_workload(id).filter(|it| it.is_managed()).cloned().collect();
        let wanted = workload.and_then(|it| Some(it.instances(self.catalog.member(it.node.id)?, &current)));
        let wanted = wanted.unwrap_or_default();
        let keys: BTreeSet<Key> = wanted.iter().map(|(instance, _)| instance.key()).collect();
        for (node, id) in current.iter().map(|it| it.key()).filter(|key| !keys.contains(key)) {
            self.catalog.remove_instance(&node, &id);
        }
        for (instance, checks) in wanted {
            let (node, id) = instance.key();
            // A client may have registered this ID first. None of its checks may remain.
            if self.catalog.instance(&node, &id).is_some_and(|old| old.origin != instance.origin) {
                self.catalog.remove_instance(&node, &id);
            }
            self.catalog.put_instance(instance);
            self.catalog.retain_checks(&node, &id, |old| checks.iter().any(|new| new.spec.id == old.spec.id));
            checks.into_iter().for_each(|check| self.catalog.define_check(check));
        }
    }

    /// Adds the registered instances that have changed, and those whose name a service has taken
    /// or released.
    fn add_affected_registrations(&self, registered: &mut BTreeSet<Key>) {
        let (old, mut names) = (self.before.catalog(), BTreeSet::new());
        for (key, before, after) in differences(&old.instances, &self.catalog.instances) {
            registered.extend(after.filter(|it| !it.is_managed()).map(|_| key.clone()));
            names.extend(
                before.into_iter().chain(after).filter(|it| it.is_managed()).map(|it| &it.service.name),
            );
        }
        for name in names {
            let mut others = self.catalog.keys_of_service(name, false).peekable();
            if others.peek().is_some()
                && has_tasks(self.before, old, name) != has_tasks(self.state, &self.catalog, name)
            {
                registered.extend(others.cloned());
            }
        }
    }

    /// Removes a registered instance whose container has ended, or marks it as critical while it
    /// must not be used.
    fn sync_registered(&mut self, key: &Key) {
        let instance = self.catalog.instances.get(key).filter(|instance| !instance.is_managed());
        let Some(instance) = instance.map(Arc::clone) else { return };
        let workload = instance.registered_by.and_then(|id| Workload::find(self.state, id));
        if instance.registered_by.is_some() && workload.is_none_or(|it| self.has_ended(&it, &instance)) {
            self.catalog.remove_instance(&key.0, &key.1);
            if self.catalog.is_unused_external_node(&key.0) {
                self.catalog.remove_node(&key.0);
            }
            return;
        }
        let name = &instance.service.name;
        let problem = if workload.is_some_and(|it| it.is_on_down_node()) {
            Some("The node of the container is down")
        } else if has_tasks(self.state, &self.catalog, name)
            && !workload.is_some_and(|it| it.belongs_to(name))
        {
            Some("The name belongs to a service of the cluster")
        } else {
            None
        };
        let check = Check::derived(&instance, Health::Critical, problem.unwrap_or_default());
        match problem {
            Some(_) => self.catalog.put_check(check),
            None => self.catalog.remove_check(&key.0, &check.spec.id),
        }
    }

    /// Returns whether this command has stopped or moved the container, or released the instance's
    /// address. Only the transition counts, because a restarted container can register before its
    /// node has reported the start.
    fn has_ended(&self, now: &Workload<'_>, instance: &Instance) -> bool {
        let Some(then) = Workload::find(self.before, now.id) else { return false };
        let address = match (instance.service.address.as_str(), self.catalog.node(&instance.node)) {
            ("", Some(node)) => &node.address,
            (address, _) => address,
        };
        now.has_exited() && !then.has_exited()
            || now.node.id != then.node.id
            || then.has_address(address) && !now.has_address(address)
    }
}

impl Catalog {
    pub(super) fn is_unused_external_node(&self, name: &str) -> bool {
        self.node(name).is_some_and(|node| node.member.is_none())
            && self.instances_of_node(name).next().is_none()
            && self.checks_of_node(name).next().is_none()
    }
}

/// Returns whether tasks are published under this name. Containers do not count, because they are
/// named after their image, and a `docker run redis` must not disable a registered `redis`.
fn has_tasks(state: &State, catalog: &Catalog, name: &str) -> bool {
    let mut managed = catalog.keys_of_service(name, true).filter_map(|key| catalog.instances.get(key));
    managed.any(|instance| matches!(instance.origin, Origin::Managed(id) if state.task(id).is_some()))
}

/// Returns the entry of a member, or `None` until the node has reported its address.
fn member(node: &Node, catalog: &Catalog) -> Option<CatalogNode> {
    let reported = node.description.as_ref().and_then(|it| it.addr.parse::<SocketAddr>().ok());
    // A malformed report must not discard the node's registrations.
    let address =
        reported.map(|it| it.ip().to_string()).or_else(|| Some(catalog.member(node.id)?.address.clone()))?;
    let labels = node.spec.labels.iter();
    let meta = labels.filter(|(key, value)| !key.starts_with(LABEL_PREFIX) && is_meta_pair(key, value));
    let hex = format!("{:032x}", node.id.as_u128());
    Some(CatalogNode {
        name: member_name(node, catalog),
        id: [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-"),
        member: Some(node.id),
        tagged_addresses: ["lan", "wan"].map(|tag| (tag.to_owned(), address.clone())).into(),
        address,
        meta: meta.take(META_MAX).map(|(key, value)| (key.clone(), value.clone())).collect(),
        ..CatalogNode::default()
    })
}

/// Returns the instance through which clients find a manager, or `None` for a worker.
fn manager_instance(node: &Node, name: &str) -> Option<Instance> {
    let port = node.manager.as_ref()?.addr.parse::<SocketAddr>().ok()?.port();
    let (id, node) = (MANAGER_SERVICE.to_owned(), name.to_owned());
    Some(Instance {
        node,
        service: ServiceDefinition { name: id.clone(), id, port, ..ServiceDefinition::default() },
        origin: Origin::Catalog,
        registered_by: None,
        owner: None,
        overlay_addresses: Vec::new(),
        failover: Vec::new(),
        indexes: super::Indexes::default(),
    })
}

/// Returns a name that no other node has. A worker chooses its own hostname, so the first holder
/// keeps a name. A suffix stays when the name becomes free, because clients use the name.
fn member_name(node: &Node, catalog: &Catalog) -> String {
    let id = node.id.to_string();
    let wanted = if is_name(node.name()) { node.name() } else { &id };
    let mut name = format!("{wanted}-{id}");
    if let Some(current) = catalog.member(node.id).filter(|current| current.name.starts_with(&name)) {
        return current.name.clone();
    }
    let is_free = |name: &str| catalog.node(name).is_none_or(|holder| holder.member == Some(node.id));
    if is_free(wanted) {
        return wanted.to_owned();
    }
    while !is_free(&name) {
        name.push('0');
    }
    name
}

/// The texts are Consul's.
fn serf_health(node: String, is_down: bool) -> Check {
    let status = match is_down {
        false => CheckStatus { health: Health::Passing, output: "Agent alive and reachable".into() },
        true => CheckStatus { health: Health::Critical, output: "Agent not live or unreachable".into() },
    };
    let spec =
        CheckSpec { id: SERF_HEALTH.into(), name: "Serf Health Status".into(), ..CheckSpec::default() };
    Check { node, spec, status, ..Check::default() }
}
