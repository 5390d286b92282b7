//! Derives the records of the feed from the state and the services of peers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use imbl::ordmap::DiffItem;
use shoal_model::labels::CONSUL_HOST;
use shoal_state::auth::network_grants;
use shoal_state::catalog::{self, Catalog, CatalogNode, CatalogTopic, Check, Health, Instance, ServiceEntry};
use shoal_state::peering::{Import, Imports};
use shoal_state::store::State;

use super::{GrantedNetwork, InstanceKey, InstanceRecord, Key, Record, View};

/// Longer tags do not fit in a DNS name.
const TAG_BYTES_MAX: usize = 240;
const TAGS_MAX: usize = 256;

type Records = BTreeMap<Key, Record>;

/// Keeps a [`View`] up to date. The cost of an update depends on the nodes that it affects, and not
/// on the size of the catalog.
#[derive(Debug, Default)]
pub struct Publisher {
    view: View,
    /// The sources of `view`, or `None` while the Consul API is off.
    sources: Option<(State, Arc<Imports>)>,
    is_changed: bool,
}

impl Publisher {
    #[must_use]
    pub fn view(&self) -> &View {
        &self.view
    }

    /// Derives the view of a newer state. Returns whether the view has changed.
    pub fn update(&mut self, state: State, imports: Arc<Imports>) -> bool {
        if !state.has_consul_api() {
            return std::mem::take(self).sources.is_some();
        }
        let (old, old_imports) = self.sources.take().unwrap_or_default();
        self.put(Key::Datacenter, Record::Text(catalog::datacenter(&state).to_owned()));
        if !state.shares_networks(&old) {
            self.replace(network_records(&old), network_records(&state));
        }
        if !state.shares_services(&old) {
            self.replace(failover_records(&old), failover_records(&state));
        }
        for topic in catalog::changes(old.catalog(), state.catalog()) {
            if let CatalogTopic::Node(name) = topic {
                self.replace(node_records(old.catalog(), &name), node_records(state.catalog(), &name));
            }
        }
        if !Arc::ptr_eq(&old_imports, &imports) {
            for peer in old_imports.keys().chain(imports.keys()).collect::<BTreeSet<_>>() {
                self.update_peer(peer, old_imports.get(peer), imports.get(peer));
            }
        }
        self.sources = Some((state, imports));
        std::mem::take(&mut self.is_changed)
    }

    fn update_peer(&mut self, peer: &str, old: Option<&Import>, new: Option<&Import>) {
        let key = Key::Peer(peer.to_owned());
        match new.is_some_and(|import| import.is_alive) {
            true => self.put(key, Record::Text(peer.to_owned())),
            false => self.remove(&key),
        }
        let [old, new] = [old, new].map(|import| import.map(|it| it.services.clone()).unwrap_or_default());
        for item in old.diff(&new) {
            let (DiffItem::Add(name, _)
            | DiffItem::Remove(name, _)
            | DiffItem::Update { new: (name, _), .. }) = item;
            let [before, after] = [&old, &new].map(|services| {
                let entries = services.get(name).into_iter().flat_map(|entries| entries.iter());
                let record =
                    |it: &ServiceEntry| instance_record(Some(peer), &it.node, &it.instance, it.health());
                entries.map(record).collect()
            });
            self.replace(before, after);
        }
    }

    fn replace(&mut self, old: Records, new: Records) {
        for key in old.keys().filter(|key| !new.contains_key(key)) {
            // The key of a renamed member may already hold the record from its new name.
            if self.view.0.get(key).map(Arc::as_ref) == old.get(key) {
                self.remove(key);
            }
        }
        for (key, record) in new {
            self.put(key, record);
        }
    }

    fn put(&mut self, key: Key, record: Record) {
        if self.view.0.get(&key).is_none_or(|old| **old != record) {
            self.view.0.insert(key, Arc::new(record));
            self.is_changed = true;
        }
    }

    fn remove(&mut self, key: &Key) {
        if self.view.0.contains_key(key) {
            self.view.0.remove(key);
            self.is_changed = true;
        }
    }
}

fn network_records(state: &State) -> Records {
    let granted = state.networks().filter(|network| network_grants(network).is_some());
    let records = granted.map(|network| {
        let gateways = network.spec.pools.iter().map(|pool| pool.gateway).collect();
        let host_name = CONSUL_HOST.stored(&network.spec.labels);
        (Key::Network(network.id), Record::Network(GrantedNetwork { gateways, host_name }))
    });
    records.collect()
}

fn failover_records(state: &State) -> Records {
    let lists = catalog::failover_labels(state).into_iter();
    lists.map(|(name, list)| (Key::Failover(name), Record::Failover(list))).collect()
}

/// Returns the records of a node, its instances and its checks. `name` is in lowercase.
fn node_records(catalog: &Catalog, name: &str) -> Records {
    let Some(node) = catalog.node(name) else { return Records::new() };
    let mut records = Records::from([(Key::Node(name.to_owned()), Record::Text(node.address.clone()))]);
    let health = |id: &str| catalog.checks_of_instance(name, id).map(|check| check.status.health).max();
    let node_health = health("");
    for instance in catalog.instances_of_node(name) {
        let worst = node_health.max(health(&instance.service.id)).unwrap_or(Health::Passing);
        records.extend([instance_record(None, node, instance, worst)]);
    }
    if let Some(id) = node.member {
        records.insert(Key::Member(id), Record::Text(node.name.clone()));
        let record = |it: &Arc<Check>| (Key::Check(id, it.spec.id.clone()), Record::Check(Arc::clone(it)));
        records.extend(catalog.checks_of_node(name).filter(|it| it.spec.kind.is_run_by_node()).map(record));
    }
    records
}

fn instance_record(
    peer: Option<&str>,
    node: &CatalogNode,
    instance: &Instance,
    health: Health,
) -> (Key, Record) {
    let service = &instance.service;
    let key = InstanceKey {
        peer: peer.map(str::to_owned),
        service: service.name.to_ascii_lowercase(),
        node: node.name.to_ascii_lowercase(),
        id: service.id.clone(),
    };
    let mut record = InstanceRecord {
        address: if service.address.is_empty() { node.address.clone() } else { service.address.clone() },
        port: service.port,
        tags: service.tags.iter().filter(|tag| tag.len() <= TAG_BYTES_MAX).take(TAGS_MAX).cloned().collect(),
        weight: match health {
            Health::Passing => Some(service.weights.passing),
            Health::Warning => Some(service.weights.warning),
            Health::Critical => None,
        },
        ..InstanceRecord::default()
    };
    // The remaining fields refer to objects of this cluster.
    if peer.is_none() {
        record.is_node_address = service.address.is_empty();
        record.overlay_addresses.clone_from(&instance.overlay_addresses);
        record.member = node.member;
        record.workload = instance.workload();
        record.failover.clone_from(&instance.failover);
    }
    (Key::Instance(key), Record::Instance(record))
}
