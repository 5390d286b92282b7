//! The objects of the catalog, with their lookup tables.

use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};
use shoal_model::{NodeId, TaskId};

use super::indexes::TopicIndexes;
use super::{CatalogNode, CatalogTopic, Check, Instance, ServiceEntry};
use crate::difference::{Difference, shared};
use crate::tables::auth::Principal;

/// The name of a node in lowercase, and the ID of an instance or check on it.
pub(crate) type Key = (String, String);

pub(crate) fn key(node: &str, id: &str) -> Key {
    (node.to_ascii_lowercase(), id.to_owned())
}

/// Nodes, instances and checks. The names of nodes and services ignore case, as in DNS.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Catalog {
    pub(crate) nodes: OrdMap<String, Arc<CatalogNode>>,
    pub(crate) instances: OrdMap<Key, Arc<Instance>>,
    pub(crate) checks: OrdMap<Key, Arc<Check>>,
    pub(crate) topics: TopicIndexes,
    // This field and the following ones are derived, and are rebuilt on load.
    pub(crate) members: OrdMap<NodeId, String>,
    /// Instances by lowercase service name, and by whether they are managed.
    by_service: OrdSet<(String, bool, Key)>,
    pub(crate) by_workload: OrdSet<(TaskId, Key)>,
    /// Check IDs by instance. Node-level checks have an empty instance ID.
    checks_by_instance: OrdSet<(Key, String)>,
    /// Number of instances of each service (`None`), and of those with each tag.
    pub(crate) tags: OrdMap<(String, Option<String>), usize>,
    /// Size of the objects that count against the quota.
    pub(crate) bytes: usize,
    /// The part of `bytes` that each client owns.
    pub(crate) bytes_by_owner: OrdMap<Principal, usize>,
}

/// The snapshot form of a part of the catalog. Checks follow their instances.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum CatalogRecord {
    Node(Arc<CatalogNode>),
    Instance(Arc<Instance>),
    Check(Arc<Check>),
    Index(CatalogTopic, u64),
    Tombstone(CatalogTopic, u64),
    Floor(u64),
}

fn on_node<'a, T>(map: &'a OrdMap<Key, T>, node: &str) -> impl Iterator<Item = &'a T> + use<'a, T> {
    let node = node.to_ascii_lowercase();
    map.range(key(&node, "")..).take_while(move |(key, _)| key.0 == node).map(|(_, object)| object)
}

impl Catalog {
    #[must_use]
    pub fn node(&self, name: &str) -> Option<&Arc<CatalogNode>> {
        self.nodes.get(&name.to_ascii_lowercase())
    }

    /// Returns the entry of a cluster member. Its name has a suffix if another node had the name
    /// first.
    #[must_use]
    pub fn member(&self, id: NodeId) -> Option<&Arc<CatalogNode>> {
        self.nodes.get(self.members.get(&id)?)
    }

    /// Returns all nodes, ordered by name.
    pub fn nodes(&self) -> impl ExactSizeIterator<Item = &Arc<CatalogNode>> {
        self.nodes.values()
    }

    #[must_use]
    pub fn instance(&self, node: &str, id: &str) -> Option<&Arc<Instance>> {
        self.instances.get(&key(node, id))
    }

    /// Returns all instances, ordered by node and ID.
    pub fn instances(&self) -> impl ExactSizeIterator<Item = &Arc<Instance>> {
        self.instances.values()
    }

    pub fn instances_of_node<'a>(&'a self, node: &str) -> impl Iterator<Item = &'a Arc<Instance>> + use<'a> {
        on_node(&self.instances, node)
    }

    #[must_use]
    pub fn check(&self, node: &str, id: &str) -> Option<&Arc<Check>> {
        self.checks.get(&key(node, id))
    }

    /// Returns all checks, ordered by node and ID.
    pub fn checks(&self) -> impl ExactSizeIterator<Item = &Arc<Check>> {
        self.checks.values()
    }

    /// Returns the checks of a node and of its instances.
    pub fn checks_of_node<'a>(&'a self, node: &str) -> impl Iterator<Item = &'a Arc<Check>> + use<'a> {
        on_node(&self.checks, node)
    }

    /// Returns the checks of an instance, or the node-level checks if `id` is empty.
    pub fn checks_of_instance<'a>(
        &'a self,
        node: &str,
        id: &str,
    ) -> impl Iterator<Item = &'a Arc<Check>> + use<'a> {
        let instance = key(node, id);
        let from = self.checks_by_instance.range((instance.clone(), String::new())..);
        from.take_while(move |(other, _)| *other == instance)
            .filter_map(|((node, _), id)| self.check(node, id))
    }

    /// Returns the names of all services, as they were registered.
    pub fn service_names(&self) -> impl Iterator<Item = &str> {
        self.tags.keys().filter(|(_, tag)| tag.is_none()).map(|(name, _)| name.as_str())
    }

    /// Returns all instances of a service, healthy or not, ordered by node and ID.
    #[must_use]
    pub fn entries(&self, service: &str) -> Vec<ServiceEntry> {
        let mut keys: Vec<_> = self.keys_of_service(service, false).collect();
        keys.extend(self.keys_of_service(service, true));
        keys.sort();
        let entry = |key: &Key| {
            let checks = self.checks_of_instance(&key.0, "").chain(self.checks_of_instance(&key.0, &key.1));
            Some(ServiceEntry {
                node: Arc::clone(self.nodes.get(&key.0)?),
                instance: Arc::clone(self.instances.get(key)?),
                checks: checks.cloned().collect(),
            })
        };
        keys.into_iter().filter_map(entry).collect()
    }

    /// Returns the number of nodes, instances and checks.
    #[must_use]
    pub fn counts(&self) -> (usize, usize, usize) {
        (self.nodes.len(), self.instances.len(), self.checks.len())
    }

    /// Returns either the managed or the registered instances of a service.
    pub(crate) fn keys_of_service<'a>(
        &'a self,
        service: &str,
        is_managed: bool,
    ) -> impl Iterator<Item = &'a Key> + use<'a> {
        let name = service.to_ascii_lowercase();
        let from = self.by_service.range((name.clone(), is_managed, Key::default())..);
        from.take_while(move |entry| entry.0 == name && entry.1 == is_managed).map(|entry| &entry.2)
    }

    /// Returns the managed instances of a task or container, and those that end with it.
    pub(crate) fn instances_of_workload(&self, id: TaskId) -> impl Iterator<Item = &Arc<Instance>> {
        let from = self.by_workload.range((id, Key::default())..);
        from.take_while(move |entry| entry.0 == id).filter_map(|entry| self.instances.get(&entry.1))
    }

    fn charge(&mut self, owner: Option<&Principal>, bytes: usize) {
        self.bytes += bytes;
        if let Some(owner) = owner.filter(|_| bytes > 0) {
            *self.bytes_by_owner.entry(owner.clone()).or_default() += bytes;
        }
    }

    fn refund(&mut self, owner: Option<&Principal>, bytes: usize) {
        self.bytes -= bytes;
        let Some(owner) = owner else { return };
        match self.bytes_by_owner.get_mut(owner) {
            Some(used) if *used > bytes => *used -= bytes,
            _ => drop(self.bytes_by_owner.remove(owner)),
        }
    }

    pub(crate) fn put_node(&mut self, mut node: CatalogNode) {
        let old = self.node(&node.name);
        node.indexes = old.map(|old| old.indexes).unwrap_or_default();
        if old.is_none_or(|old| **old != node) {
            self.insert_node(Arc::new(node));
        }
    }

    fn insert_node(&mut self, node: Arc<CatalogNode>) {
        let name = node.name.to_ascii_lowercase();
        if let Some(id) = node.member {
            self.members.insert(id, name.clone());
        }
        self.charge(node.owner.as_ref(), node.quota_bytes());
        if let Some(old) = self.nodes.insert(name, node) {
            self.refund(old.owner.as_ref(), old.quota_bytes());
        }
    }

    /// Removes a node with its instances and checks.
    pub(crate) fn remove_node(&mut self, name: &str) {
        let Some(node) = self.nodes.remove(&name.to_ascii_lowercase()) else { return };
        self.refund(node.owner.as_ref(), node.quota_bytes());
        if let Some(id) = node.member {
            self.members.remove(&id);
        }
        for instance in self.instances_of_node(name).cloned().collect::<Vec<_>>() {
            self.remove_instance(name, &instance.service.id);
        }
        self.retain_checks(name, "", |_| false);
    }

    /// Inserts or replaces an instance. It keeps its checks.
    pub(crate) fn put_instance(&mut self, mut instance: Instance) {
        let (node, id) = instance.key();
        let old = self.instance(&node, &id);
        instance.indexes = old.map(|old| old.indexes).unwrap_or_default();
        if old.is_some_and(|old| **old == instance) {
            return;
        }
        self.insert_instance(Arc::new(instance));
        for check in self.checks_of_instance(&node, &id).map(|it| Check::clone(it)).collect::<Vec<_>>() {
            self.put_check(check);
        }
    }

    fn insert_instance(&mut self, instance: Arc<Instance>) {
        let key = instance.key();
        self.take_instance(&key);
        self.charge(instance.owner.as_ref(), instance.quota_bytes());
        self.by_service.insert(service_key(&instance));
        self.by_workload.extend(instance.workload().map(|id| (id, key.clone())));
        for tag in tag_keys(&instance) {
            *self.tags.entry(tag).or_default() += 1;
        }
        self.instances.insert(key, instance);
    }

    fn take_instance(&mut self, key: &Key) {
        let Some(instance) = self.instances.remove(key) else { return };
        self.refund(instance.owner.as_ref(), instance.quota_bytes());
        self.by_service.remove(&service_key(&instance));
        if let Some(id) = instance.workload() {
            self.by_workload.remove(&(id, key.clone()));
        }
        for tag in tag_keys(&instance) {
            match self.tags.get_mut(&tag) {
                Some(count) if *count > 1 => *count -= 1,
                _ => drop(self.tags.remove(&tag)),
            }
        }
    }

    /// Removes an instance with its checks.
    pub(crate) fn remove_instance(&mut self, node: &str, id: &str) {
        if self.instance(node, id).is_some() {
            self.take_instance(&key(node, id));
            self.retain_checks(node, id, |_| false);
        }
    }

    /// Inserts or replaces a check, and copies the name and tags of its service into it.
    pub(crate) fn put_check(&mut self, mut check: Check) {
        if let Some(instance) = self.instance(&check.node, &check.spec.service_id) {
            check.service_name.clone_from(&instance.service.name);
            check.service_tags.clone_from(&instance.service.tags);
        }
        let old = self.check(&check.node, &check.spec.id);
        check.indexes = old.map(|old| old.indexes).unwrap_or_default();
        if old.is_none_or(|old| **old != check) {
            self.insert_check(Arc::new(check));
        }
    }

    /// Like [`Self::put_check`], but a check that the node already runs keeps its last result.
    pub(crate) fn define_check(&mut self, mut check: Check) {
        if let Some(old) = self.check(&check.node, &check.spec.id)
            && old.spec.kind.is_run_by_node()
            && check.spec.kind.is_run_by_node()
            && old.spec.service_id == check.spec.service_id
        {
            check.status = old.status.clone();
        }
        self.put_check(check);
    }

    fn insert_check(&mut self, check: Arc<Check>) {
        self.remove_check(&check.node, &check.spec.id);
        self.charge(check.owner.as_ref(), check.quota_bytes());
        self.checks_by_instance.insert((key(&check.node, &check.spec.service_id), check.spec.id.clone()));
        self.checks.insert(key(&check.node, &check.spec.id), check);
    }

    pub(crate) fn remove_check(&mut self, node: &str, id: &str) {
        if let Some(check) = self.checks.remove(&key(node, id)) {
            self.refund(check.owner.as_ref(), check.quota_bytes());
            self.checks_by_instance.remove(&(key(node, &check.spec.service_id), id.to_owned()));
        }
    }

    /// Removes the checks of an instance for which `keep` returns false.
    pub(crate) fn retain_checks(&mut self, node: &str, id: &str, keep: impl Fn(&Check) -> bool) {
        for check in self.checks_of_instance(node, id).filter(|it| !keep(it)).cloned().collect::<Vec<_>>() {
            self.remove_check(node, &check.spec.id);
        }
    }

    /// Returns the records that are missing or different in `other`.
    pub(crate) fn records_not_in<'a>(&'a self, other: &'a Self) -> Difference<'a, CatalogRecord> {
        let Self {
            nodes,
            instances,
            checks,
            topics: TopicIndexes { live, tombstones, floor },
            members: _,
            by_service: _,
            by_workload: _,
            checks_by_instance: _,
            tags: _,
            bytes: _,
            bytes_by_owner: _,
        } = self;
        let mut list = Difference::new();
        list.map(nodes, &other.nodes, |_, it| CatalogRecord::Node(it.clone()));
        list.map(instances, &other.instances, |_, it| CatalogRecord::Instance(it.clone()));
        list.map(checks, &other.checks, |_, it| CatalogRecord::Check(it.clone()));
        list.map(live, &other.topics.live, |topic, at| CatalogRecord::Index(topic.clone(), *at));
        list.map(tombstones, &other.topics.tombstones, |topic, at| {
            CatalogRecord::Tombstone(topic.clone(), *at)
        });
        list.value(floor, &other.topics.floor, CatalogRecord::Floor);
        list
    }

    /// Adds a record from a snapshot. Shares it with `known` if it is unchanged.
    pub(crate) fn restore(&mut self, record: CatalogRecord, known: &Self) {
        match record {
            CatalogRecord::Node(node) => self.insert_node(node),
            CatalogRecord::Instance(instance) => {
                let known = known.instances.get(&instance.key());
                self.insert_instance(shared(instance, known));
            }
            CatalogRecord::Check(check) => {
                let known = known.check(&check.node, &check.spec.id);
                self.insert_check(shared(check, known));
            }
            CatalogRecord::Index(topic, index) => drop(self.topics.live.insert(topic, index)),
            CatalogRecord::Tombstone(topic, index) => drop(self.topics.tombstones.insert(topic, index)),
            CatalogRecord::Floor(index) => self.topics.floor = index,
        }
    }
}

fn service_key(instance: &Instance) -> (String, bool, Key) {
    (instance.service.name.to_ascii_lowercase(), instance.is_managed(), instance.key())
}

fn tag_keys(instance: &Instance) -> impl Iterator<Item = (String, Option<String>)> {
    let tags = instance.service.tags.iter().cloned().map(Some);
    tags.chain([None]).map(|tag| (instance.service.name.clone(), tag))
}
