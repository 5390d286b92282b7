//! Queries, filtered by the caller's grants.
//!
//! Read access to a service includes the nodes and node-level checks of its instances. Lists of
//! nodes and of node-level checks need read access to the nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_model::grants::Access;

use super::{
    Catalog, CatalogNode, CatalogTopic, Check, CheckKind, Instance, ServiceEntry, stores_managed, view,
};
use crate::auth::Caller;
use crate::requests::{Body, Query};
use crate::store::State;

/// Returns the topic whose changes affect the query, or `None` if it does not read the catalog.
#[must_use]
pub fn topic(state: &State, caller: &Caller, query: &Query) -> Option<CatalogTopic> {
    Some(match query {
        Query::Nodes => CatalogTopic::Nodes,
        Query::Node(Some(name)) if Reader { catalog: state.catalog(), caller }.may_see_node(name) => {
            CatalogTopic::node(name)
        }
        // The node's own index would reveal whether it exists. This one is independent of the name,
        // and rises when the node becomes visible or hidden.
        Query::Node(Some(_)) => CatalogTopic::Placement,
        Query::Node(None) => match caller.node.and_then(|id| state.catalog().member(id)) {
            Some(node) => CatalogTopic::node(&node.name),
            None => CatalogTopic::Nodes,
        },
        Query::Services { node_meta } if node_meta.is_empty() => CatalogTopic::Services,
        Query::Services { .. } => CatalogTopic::Placement,
        Query::Service(name) => CatalogTopic::service(name),
        Query::Checks => CatalogTopic::Checks,
        _ => return None,
    })
}

/// Returns the index and the result of a query, or `None` if it does not read the catalog.
#[must_use]
pub fn read(state: &State, caller: &Caller, query: &Query) -> Option<(u64, Body)> {
    let topic = topic(state, caller, query)?;
    let catalog = view(state);
    let reader = Reader { catalog: &catalog, caller };
    let body = match query {
        Query::Nodes => {
            Body::Nodes(catalog.nodes().filter(|it| reader.may_read_node(&it.name)).cloned().collect())
        }
        Query::Node(name) => reader.node(name.as_deref()),
        Query::Services { node_meta } => Body::Services(reader.services(node_meta)),
        Query::Service(name) => Body::Service(reader.service(name)),
        _ => reader.checks(),
    };
    // Changes of instances that are derived on demand have no index of their own.
    Some((if stores_managed(state) { catalog.index(&topic) } else { state.discovery_index() }, body))
}

struct Reader<'a> {
    catalog: &'a Catalog,
    caller: &'a Caller,
}

impl Reader<'_> {
    fn may_read_node(&self, name: &str) -> bool {
        self.caller.grants.allows_node(name, Access::Read)
    }

    fn may_read_service(&self, name: &str) -> bool {
        self.caller.grants.allows_service(name, Access::Read)
    }

    /// Returns whether the caller may read the node or one of its instances.
    fn may_see_node(&self, name: &str) -> bool {
        self.may_read_node(name)
            || self.catalog.instances_of_node(name).any(|it| self.may_read_service(&it.service.name))
    }

    fn node(&self, name: Option<&str>) -> Body {
        let node = match name {
            Some(name) => self.catalog.node(name),
            None => self.caller.node.and_then(|id| self.catalog.member(id)),
        };
        let all = node.into_iter().flat_map(|node| self.catalog.instances_of_node(&node.name));
        let instances: Vec<_> =
            all.filter(|it| self.may_read_service(&it.service.name)).map(|it| self.located(it)).collect();
        let node = node.filter(|node| name.is_none() || self.may_see_node(&node.name));
        let checks = node.into_iter().flat_map(|node| self.catalog.checks_of_node(&node.name));
        let checks =
            checks.filter(|it| it.service_name.is_empty() || self.may_read_service(&it.service_name));
        Body::Node { node: node.cloned(), instances, checks: checks.map(redacted).collect() }
    }

    fn services(&self, node_meta: &[(String, String)]) -> BTreeMap<String, Vec<String>> {
        let mut services: BTreeMap<&String, BTreeSet<&String>> = BTreeMap::new();
        if node_meta.is_empty() {
            for (name, tag) in self.catalog.tags.keys() {
                services.entry(name).or_default().extend(tag);
            }
        } else {
            let nodes = self.catalog.nodes();
            let nodes =
                nodes.filter(|node| node_meta.iter().all(|(key, value)| node.meta.get(key) == Some(value)));
            for instance in nodes.flat_map(|node| self.catalog.instances_of_node(&node.name)) {
                services.entry(&instance.service.name).or_default().extend(&instance.service.tags);
            }
        }
        let readable = services.into_iter().filter(|(name, _)| self.may_read_service(name));
        readable.map(|(name, tags)| (name.clone(), tags.into_iter().cloned().collect())).collect()
    }

    fn service(&self, name: &str) -> Vec<ServiceEntry> {
        let mut entries = self.catalog.entries(name);
        entries.retain(|entry| self.may_read_service(&entry.instance.service.name));
        // All instances of a node share its checks, so each is copied only once.
        let mut copies = BTreeMap::new();
        for entry in &mut entries {
            entry.instance = self.located(&entry.instance);
            for check in &mut entry.checks {
                *check = Arc::clone(copies.entry(Arc::as_ptr(check)).or_insert_with(|| redacted(check)));
            }
        }
        entries
    }

    fn checks(&self) -> Body {
        let is_readable = |check: &&Arc<Check>| match check.service_name.as_str() {
            "" => self.may_read_node(&check.node),
            name => self.may_read_service(name),
        };
        let with_checks = |node: &Arc<CatalogNode>| {
            let checks = self.catalog.checks_of_node(&node.name).filter(is_readable);
            let checks: Vec<_> = checks.map(redacted).collect();
            (!checks.is_empty()).then(|| (Arc::clone(node), checks))
        };
        Body::Checks(self.catalog.nodes().filter_map(with_checks).collect())
    }

    /// Returns the instance with the address at which the caller reaches it, and no others.
    fn located(&self, instance: &Arc<Instance>) -> Arc<Instance> {
        if instance.overlay_addresses.is_empty() {
            return Arc::clone(instance);
        }
        let mut located = Instance { overlay_addresses: Vec::new(), ..Instance::clone(instance) };
        (located.service.address, located.service.port) = instance.address_in(self.caller.network);
        Arc::new(located)
    }
}

/// Removes the target of a check, because its URL, headers and body can contain credentials.
fn redacted(check: &Arc<Check>) -> Arc<Check> {
    let kind = match check.spec.kind {
        CheckKind::Http { interval, timeout, .. } => {
            CheckKind::Http { request: Box::default(), interval, timeout }
        }
        CheckKind::Tcp { interval, timeout, .. } => {
            CheckKind::Tcp { address: String::new(), interval, timeout }
        }
        _ => return Arc::clone(check),
    };
    let mut check = Check { allowed_targets: Vec::new(), network: None, ..Check::clone(check) };
    check.spec.kind = kind;
    Arc::new(check)
}
