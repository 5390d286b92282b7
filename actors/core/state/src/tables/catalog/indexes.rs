//! The index at which the result of each query last changed.

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use serde::{Deserialize, Serialize};

use super::{Catalog, CatalogNode, Check, Indexes, Instance};

/// Maximum number of removed nodes and services whose index is kept.
pub(crate) const TOMBSTONES_MAX: usize = 1024;

/// The part of the catalog that a query depends on. Names are in lowercase.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum CatalogTopic {
    Nodes,
    /// A node with its instances and checks.
    Node(String),
    /// The names and tags of all services.
    Services,
    /// All nodes and instances, for the list of services that is filtered by node metadata.
    Placement,
    /// The instances of a service, with their nodes and checks.
    Service(String),
    /// All checks, with their nodes.
    Checks,
}

impl CatalogTopic {
    #[must_use]
    pub fn node(name: &str) -> Self {
        Self::Node(name.to_ascii_lowercase())
    }

    #[must_use]
    pub fn service(name: &str) -> Self {
        Self::Service(name.to_ascii_lowercase())
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct TopicIndexes {
    pub(crate) live: OrdMap<CatalogTopic, u64>,
    pub(crate) tombstones: OrdMap<CatalogTopic, u64>,
    /// The highest index of a pruned tombstone. It applies to every unknown topic.
    pub(crate) floor: u64,
}

impl TopicIndexes {
    fn set(&mut self, topic: CatalogTopic, index: u64, exists: bool) {
        let (to, from) = if exists {
            (&mut self.live, &mut self.tombstones)
        } else {
            (&mut self.tombstones, &mut self.live)
        };
        from.remove(&topic);
        to.insert(topic, index);
    }

    /// Drops the older half of the tombstones at once, so that the floor rarely moves.
    fn prune(&mut self) {
        if self.tombstones.len() > TOMBSTONES_MAX {
            let mut indexes: Vec<u64> = self.tombstones.values().copied().collect();
            indexes.sort_unstable();
            self.floor = indexes[indexes.len() - TOMBSTONES_MAX / 2];
            let kept = self.tombstones.iter().filter(|(_, index)| **index > self.floor);
            self.tombstones = kept.map(|(topic, index)| (topic.clone(), *index)).collect();
        }
    }
}

/// Returns the topics whose results differ between two states of a catalog.
#[must_use]
pub fn changes(old: &Catalog, new: &Catalog) -> Vec<CatalogTopic> {
    let live = differences(&old.topics.live, &new.topics.live);
    let removed = differences(&old.topics.tombstones, &new.topics.tombstones);
    let all = live.chain(removed.filter(|(_, _, new)| new.is_some()));
    all.map(|(topic, ..)| topic.clone()).collect::<BTreeSet<_>>().into_iter().collect()
}

/// Returns each key whose value differs, with the old and the new value.
pub(crate) fn differences<'a, K: Ord, V: PartialEq>(
    old: &'a OrdMap<K, V>,
    new: &'a OrdMap<K, V>,
) -> impl Iterator<Item = (&'a K, Option<&'a V>, Option<&'a V>)> {
    old.diff(new).map(|item| match item {
        DiffItem::Add(key, new) => (key, None, Some(new)),
        DiffItem::Update { old: (key, old), new: (_, new) } => (key, Some(old), Some(new)),
        DiffItem::Remove(key, old) => (key, Some(old), None),
    })
}

impl Catalog {
    /// Returns the nodes that `new` has changed or removed, and likewise the IDs of checks, each with
    /// its node.
    pub(crate) fn replaced_in<'a>(
        &'a self,
        new: &'a Self,
    ) -> impl Iterator<Item = (&'a Arc<CatalogNode>, Option<&'a str>)> {
        let nodes = differences(&self.nodes, &new.nodes).filter_map(|(_, old, _)| Some((old?, None)));
        let checks = differences(&self.checks, &new.checks).filter_map(|(_, old, _)| old);
        nodes.chain(checks.filter_map(|check| Some((self.node(&check.node)?, Some(check.spec.id.as_str())))))
    }

    /// Raises the index of every topic to `index`, after a restore from a backup.
    pub(crate) fn restart_at(&mut self, index: u64) {
        let live = self.topics.live.keys().map(|topic| (topic.clone(), index)).collect();
        self.topics = TopicIndexes { live, tombstones: OrdMap::new(), floor: index };
    }

    /// Returns the discovery index at which the topic last changed. It is at least 1.
    #[must_use]
    pub fn index(&self, topic: &CatalogTopic) -> u64 {
        let known = self.topics.live.get(topic).or_else(|| self.topics.tombstones.get(topic));
        known.copied().unwrap_or(self.topics.floor).max(1)
    }

    /// Sets `index` on every object and topic that differs from `old`. Returns whether there are
    /// any. Only the net effect counts, so an object that was removed and restored keeps its
    /// indexes.
    pub(crate) fn stamp(&mut self, old: &Self, index: u64) -> bool {
        let nodes = stamp_objects(&old.nodes, &mut self.nodes, index, |it: &mut CatalogNode| &mut it.indexes);
        let instances =
            stamp_objects(&old.instances, &mut self.instances, index, |it: &mut Instance| &mut it.indexes);
        let checks = stamp_objects(&old.checks, &mut self.checks, index, |it: &mut Check| &mut it.indexes);
        let mut topics = BTreeSet::new();
        for node in nodes {
            topics.extend([CatalogTopic::Nodes, CatalogTopic::Placement, CatalogTopic::node(&node.name)]);
            topics.extend(self.services_of_node(&node.name));
            topics.extend(self.checks_of_node(&node.name).next().map(|_| CatalogTopic::Checks));
        }
        for instance in instances {
            let service = CatalogTopic::service(&instance.service.name);
            topics.extend([CatalogTopic::Placement, CatalogTopic::node(&instance.node), service]);
        }
        for check in checks {
            topics.extend([CatalogTopic::Checks, CatalogTopic::node(&check.node)]);
            match check.service_name.as_str() {
                "" => topics.extend(self.services_of_node(&check.node)),
                name => topics.extend([CatalogTopic::service(name)]),
            }
        }
        if differences(&old.tags, &self.tags).any(|(_, old, new)| old.is_none() || new.is_none()) {
            topics.insert(CatalogTopic::Services);
        }
        let is_changed = !topics.is_empty();
        for topic in topics {
            let exists = self.has(&topic);
            self.topics.set(topic, index, exists);
        }
        self.topics.prune();
        is_changed
    }

    /// Sets `index` on a service whose result has changed for a reason outside the catalog.
    pub(crate) fn stamp_service(&mut self, name: &str, index: u64) {
        let topic = CatalogTopic::service(name);
        let exists = self.has(&topic);
        self.topics.set(topic, index, exists);
        self.topics.prune();
    }

    fn services_of_node(&self, node: &str) -> impl Iterator<Item = CatalogTopic> {
        self.instances_of_node(node).map(|instance| CatalogTopic::service(&instance.service.name))
    }

    fn has(&self, topic: &CatalogTopic) -> bool {
        match topic {
            CatalogTopic::Node(name) => self.nodes.contains_key(name),
            CatalogTopic::Service(name) => {
                self.keys_of_service(name, true).chain(self.keys_of_service(name, false)).next().is_some()
            }
            _ => true,
        }
    }
}

/// Sets the indexes of the objects that differ. Returns their old and new versions.
fn stamp_objects<K: Ord + Clone, T: Clone + Eq>(
    old: &OrdMap<K, Arc<T>>,
    new: &mut OrdMap<K, Arc<T>>,
    index: u64,
    indexes: fn(&mut T) -> &mut Indexes,
) -> Vec<Arc<T>> {
    let (mut changed, unstamped) = (Vec::new(), new.clone());
    for (key, before, after) in differences(old, &unstamped) {
        let Some(mut object) = after.map(|after| T::clone(after)) else {
            changed.extend(before.cloned());
            continue;
        };
        let fresh = Indexes { create: index, modify: index };
        *indexes(&mut object) = before.map_or(fresh, |before| *indexes(&mut T::clone(before)));
        if before.is_none_or(|before| **before != object) {
            indexes(&mut object).modify = index;
            changed.extend(before.into_iter().chain(after).cloned());
        }
        new.insert(key.clone(), Arc::new(object));
    }
    changed
}
