//! The form in which catalog entries are sent to another datacenter. The sender converts them to
//! keep internal details private, and the receiver converts them again because it cannot trust the
//! sender.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use crate::catalog::{CatalogNode, Check, CheckKind, CheckSpec, Instance, Origin, ServiceEntry};
use crate::store::State;

/// Maximum length of a name, an ID or an address, in bytes.
const NAME_BYTES_MAX: usize = 1024;
/// Approximate memory use of a string or map entry besides its text, and of a whole object.
const STRING_BYTES: usize = 32;
const OBJECT_BYTES: usize = 320;

/// Returns the entry without overlay addresses, probe definitions and references to local objects.
pub(super) fn public_entry(entry: &ServiceEntry) -> ServiceEntry {
    let instance = Instance {
        node: entry.node.name.clone(),
        service: entry.instance.service.clone(),
        origin: Origin::Catalog,
        registered_by: None,
        owner: None,
        overlay_addresses: Vec::new(),
        failover: Vec::new(),
        indexes: entry.instance.indexes,
    };
    let checks = entry.checks.iter().map(|check| public_check(check)).collect();
    ServiceEntry { node: public_node(&entry.node), instance: Arc::new(instance), checks }
}

pub(super) fn public_node(node: &CatalogNode) -> Arc<CatalogNode> {
    Arc::new(CatalogNode { member: None, owner: None, ..node.clone() })
}

pub(super) fn public_check(check: &Check) -> Arc<Check> {
    let spec = CheckSpec { kind: CheckKind::Passive, deregister_after: None, ..check.spec.clone() };
    Arc::new(Check { spec, allowed_targets: Vec::new(), network: None, owner: None, ..check.clone() })
}

/// Returns the entries that a peer can reach, in their public form. An instance that a container
/// registered with its overlay address is omitted, because the same address may belong to an
/// unrelated container in the peer.
pub(super) fn exported_entries(state: &State, entries: &[ServiceEntry]) -> Vec<ServiceEntry> {
    let is_overlay = |ip: IpAddr| {
        state.networks().flat_map(|network| &network.spec.pools).any(|pool| pool.subnet.contains(&ip))
    };
    let is_reachable = |entry: &&ServiceEntry| {
        let own = &entry.instance.service.address;
        let address = if own.is_empty() { &entry.node.address } else { own };
        entry.instance.registered_by.is_none() || !address.parse().is_ok_and(is_overlay)
    };
    entries.iter().filter(is_reachable).map(public_entry).collect()
}

/// Returns the valid entries of `service` among those that a peer has sent, in their public form.
pub(super) fn accepted_entries(service: &str, entries: &[ServiceEntry]) -> Vec<ServiceEntry> {
    let is_valid = |entry: &&ServiceEntry| {
        let definition = &entry.instance.service;
        definition.name.eq_ignore_ascii_case(service)
            && is_name(&definition.name)
            && is_name(&definition.id)
            && is_address(&definition.address)
            && definition.tagged_addresses.values().all(|tagged| is_address(&tagged.address))
            && is_valid_node(&entry.node)
    };
    entries.iter().filter(is_valid).map(public_entry).collect()
}

pub(super) fn is_valid_node(node: &CatalogNode) -> bool {
    is_name(&node.name)
        && is_address(&node.address)
        && node.tagged_addresses.values().all(|it| is_address(it))
}

/// Returns whether `text` is safe to print in a terminal or a log.
pub(super) fn is_name(text: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&text.len()) && !text.chars().any(char::is_control)
}

/// Returns whether `text` is empty or has only the characters of IP addresses and host names.
/// Clients insert addresses into configuration files.
fn is_address(text: &str) -> bool {
    text.len() <= NAME_BYTES_MAX && text.bytes().all(|c| c.is_ascii_alphanumeric() || b".:-_".contains(&c))
}

/// Estimates the memory use of an entry in bytes. The result exceeds the size of its public form on
/// the wire.
pub(super) fn entry_bytes(entry: &ServiceEntry) -> usize {
    fn texts<'a>(texts: impl IntoIterator<Item = &'a String>) -> usize {
        texts.into_iter().map(|text| STRING_BYTES + text.len()).sum()
    }
    let map = |map: &BTreeMap<String, String>| texts(map.keys()) + texts(map.values());
    let check = |check: &Arc<Check>| {
        let spec = &check.spec;
        OBJECT_BYTES
            + texts([&spec.id, &spec.name, &spec.notes, &spec.service_id])
            + texts([&check.node, &check.service_name, &check.status.output])
            + texts(&check.service_tags)
    };
    let (node, service) = (&entry.node, &entry.instance.service);
    2 * OBJECT_BYTES
        + texts([&node.name, &node.id, &node.address])
        + map(&node.tagged_addresses)
        + map(&node.meta)
        + texts([&entry.instance.node, &service.id, &service.name, &service.address])
        + texts(&service.tags)
        + texts(service.tagged_addresses.iter().flat_map(|(name, tagged)| [name, &tagged.address]))
        + map(&service.meta)
        + entry.checks.iter().map(check).sum::<usize>()
}
