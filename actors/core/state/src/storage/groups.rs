//! Finds the volumes that have to stay together, because the same tasks mount them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_model::labels::Storage;
use shoal_model::{NodeId, Service, Slot, VolumeScope};

use super::implicit::{storage_of, storage_of_slot};
use super::moves::pinned_services;
use crate::store::State;

/// Returns the scope of a node's copy, or `None` if it has none.
#[must_use]
pub fn scope_on(state: &State, volume: &str, node: NodeId) -> Option<VolumeScope> {
    Some(state.volume(volume)?.copies.get(&node)?.scope)
}

/// Returns whether a service's pin on `volume` affects any of its current or future tasks.
#[must_use]
pub fn follows(state: &State, service: &Service, volume: &str) -> bool {
    !service.spec.mode.is_global()
        && storages(state, service).flat_map(|it| it.volumes).any(|mount| mount.name == volume)
}

/// Returns the mounts of each slot and each live task of a service.
fn storages<'a>(state: &'a State, service: &'a Service) -> impl Iterator<Item = Storage> {
    // A slot that was scaled away has no task, but keeps its pins.
    let pins = state.volumes().filter(|(_, it)| it.pins.contains_key(&service.spec.name)).count() as u64;
    let slots = (1..=pins).map(|slot| storage_of_slot(state, service, Slot::Replica(slot)));
    let tasks = state.tasks_of_service(service.id).filter(|task| task.is_live());
    slots.chain(tasks.map(|task| storage_of(state, service, task)))
}

/// Returns the existing services that mount any of `volumes` and are pinned to `node` by it, by
/// name.
#[must_use]
pub fn services_of<'a>(
    state: &'a State,
    volumes: &BTreeSet<String>,
    node: NodeId,
) -> BTreeMap<&'a str, &'a Service> {
    let mut services = BTreeMap::new();
    for volume in volumes {
        let named = pinned_services(state, volume, node)
            .filter_map(|name| Some((name, state.service_named(name)?.as_ref())));
        services.extend(named.filter(|(_, service)| follows(state, service, volume)));
    }
    services
}

/// Returns `volume` and the volumes on `node` that a task mounts together with it, transitively.
#[must_use]
pub fn group(state: &State, node: NodeId, volume: &str) -> BTreeSet<String> {
    let mut volumes = BTreeSet::from([volume.to_owned()]);
    loop {
        let before = volumes.len();
        for (name, service) in services_of(state, &volumes, node) {
            for storage in storages(state, service) {
                let is_here = |it: &String| {
                    state.volume_pin(it, name).is_some_and(|pin| pin.node == node)
                        && scope_on(state, it, node) != Some(VolumeScope::Shared)
                };
                let together: BTreeSet<String> =
                    storage.volumes.into_iter().map(|mount| mount.name).filter(is_here).collect();
                if !together.is_disjoint(&volumes) {
                    volumes.extend(together);
                }
            }
        }
        if volumes.len() == before {
            return volumes;
        }
    }
}

/// Returns the other services that share a network namespace with `service`.
pub fn network_partners<'a>(state: &'a State, service: &'a Service) -> impl Iterator<Item = &'a Service> {
    let owner = |it: &'a Service| it.spec.task.network_owner.as_ref().unwrap_or(&it.spec.name);

    let others = state.regular_services().map(Arc::as_ref).filter(move |it| it.id != service.id);
    others.filter(move |other| owner(other) == owner(service))
}

/// Like [`group`], and includes the volumes of services that share a network namespace, because they
/// cannot run on different nodes.
#[must_use]
pub fn moving_group(state: &State, node: NodeId, volume: &str) -> BTreeSet<String> {
    let mut volumes = group(state, node, volume);

    loop {
        let services = services_of(state, &volumes, node);
        let mut partners = services.values().flat_map(|service| network_partners(state, service));
        let missing = partners.find_map(|partner| {
            let is_left = |name: &String| {
                !volumes.contains(name)
                    && state.volume_pin(name, &partner.spec.name).is_some_and(|pin| pin.node == node)
                    && scope_on(state, name, node) == Some(VolumeScope::Local)
            };
            storages(state, partner).flat_map(|it| it.volumes).map(|mount| mount.name).find(is_left)
        });

        match missing {
            Some(name) => volumes.extend(group(state, node, &name)),
            None => return volumes,
        }
    }
}
