//! Checks cluster containers against the engines and against the responses that clients received.
//!
//! The containers of a node that was removed stay on its engine as unmanaged containers, and are
//! exempt.

use std::collections::BTreeMap;

use shoal_model::{ClusterContainer, ContainerState, NodeId, PortMode};
use shoal_state::store::State;

use super::world_history::WorldSnapshot;
use crate::address::host_number;
use crate::engine::containers::MEMORY_BYTES;
use crate::engine::copies::ContainerCopy;
use crate::faults::Fault;
use crate::workload::containers::{Promise, Promises};

/// The memory that containers may reserve on a host, with the default overcommit of 5%.
const CAPACITY_BYTES: u64 = MEMORY_BYTES + MEMORY_BYTES / 20;

#[derive(Default)]
pub struct Containers {
    /// The newest cluster state seen so far.
    state: State,
    /// The host on which each volume may have data.
    volumes: BTreeMap<String, usize>,
}

fn is_managed(copy: &ContainerCopy, state: &State) -> bool {
    copy.record.node.is_some_and(|node| state.node(node).is_some())
}

fn has_same_port(one: &ClusterContainer, other: &ClusterContainer) -> bool {
    one.ports.iter().any(|port| other.ports.iter().any(|it| it.published_port == port.published_port))
}

fn memory_on<'a>(node: Option<NodeId>, copies: impl IntoIterator<Item = &'a ContainerCopy>) -> u64 {
    let here = copies.into_iter().filter(|copy| copy.record.node == node);
    here.map(|copy| copy.record.spec.resources.memory_bytes).sum()
}

impl Containers {
    /// Checks that names and ports are unique, that no host is above its capacity, and that no
    /// volume is used on two hosts.
    pub fn observe(
        &mut self,
        snapshot: &WorldSnapshot<'_>,
        copies: &[ContainerCopy],
        promises: &Promises,
    ) -> Vec<String> {
        let newest = snapshot.states.values().max_by_key(|state| state.applied());
        if let Some(state) = newest.filter(|state| state.applied() > self.state.applied()) {
            self.state = state.clone();
        }
        let state = &self.state;
        let is_promised = |copy: &ContainerCopy| {
            let ClusterContainer { id, generation, .. } = *copy.record;
            matches!(promises.get(&id), Some(Promise::Exists { .. }))
                && state.obsolete_copies_of(id).all(|obsolete| obsolete.generation != generation)
        };
        let copies: Vec<_> = copies.iter().filter(|copy| is_managed(copy, state)).collect();
        let mut found = Vec::new();
        for (at, copy) in copies.iter().enumerate() {
            let (host, record) = (copy.host, &copy.record);
            if memory_on(record.node, copies.iter().copied()) > CAPACITY_BYTES {
                found.push(format!("the containers on h{host} exceed its memory"));
            }
            for other in &copies[..at] {
                let are_promised = other.record.id != record.id && is_promised(copy) && is_promised(other);
                if are_promised && other.record.name == record.name {
                    found.push(format!("two containers have the name {:?}", record.name));
                }
                let is_on_all_nodes = record.ports.iter().any(|port| port.mode == PortMode::Ingress);
                if (other.host == host || are_promised && is_on_all_nodes)
                    && has_same_port(record, &other.record)
                {
                    found.push(format!(
                        "containers {:?} and {:?} publish the same port",
                        record.name, other.record.name
                    ));
                }
            }
            // An abandoned copy of a container may leave an empty volume behind.
            let may_have_data = is_promised(copy) || copy.state != ContainerState::Created;
            for volume in record.spec.volumes.iter().filter(|_| may_have_data) {
                let first = *self.volumes.entry(volume.clone()).or_insert(host);
                if first != host {
                    found.push(format!("volume {volume:?} is used on h{host}, but its data is on h{first}"));
                }
            }
        }
        self.volumes.retain(|_, host| !snapshot.faults.contains(&Fault::Wipe(*host)));
        found
    }
}

/// Returns the first difference between the records and the engines of a recovered cluster.
pub(super) fn unsettled(copies: &[ContainerCopy], state: &State) -> Option<String> {
    if let Some(copy) = state.obsolete_containers().next() {
        return Some(format!(
            "an obsolete copy of container {:?} ({}) is still recorded",
            copy.name, copy.id
        ));
    }
    let is_copy_of = |copy: &ContainerCopy, record: &ClusterContainer| {
        (copy.record.id, copy.record.generation, copy.record.node, &copy.engine_id)
            == (record.id, record.generation, record.node, &record.engine_id)
    };
    let mut managed = copies.iter().filter(|copy| is_managed(copy, state));
    let leaked = managed.find(|copy| state.container(copy.record.id).is_none_or(|it| !is_copy_of(copy, it)));
    if let Some(ContainerCopy { host, record, .. }) = leaked {
        return Some(format!("h{host} has a leaked copy of container {:?} ({})", record.name, record.id));
    }
    state.containers().find_map(|record| {
        let copy = copies.iter().find(|copy| is_managed(copy, state) && is_copy_of(copy, record));
        let actual = copy.map(|copy| copy.state);
        let ClusterContainer { name, id, state: recorded, message, .. } = &**record;
        (actual != Some(*recorded) && !must_wait(record, copies, state)).then(|| {
            format!("container {name:?} ({id}) is {recorded:?} ({message}), but its copy is {actual:?}")
        })
    })
}

/// Returns whether a reschedulable container is legitimately pending: no node can run the
/// container, and the container's record has a message that explains why.
fn must_wait(record: &ClusterContainer, copies: &[ContainerCopy], state: &State) -> bool {
    let fits = |node: &shoal_model::Node| {
        let mut here = copies.iter().filter(|copy| Some(copy.host) == host_number(node.hostname()));
        memory_on(Some(node.id), copies) + record.spec.resources.memory_bytes <= CAPACITY_BYTES
            && !here.any(|copy| copy.record.name == record.name || has_same_port(&copy.record, record))
    };
    let has_lost_volume = record.spec.volumes.iter().any(|name| {
        state.cluster_volume(name).and_then(|volume| volume.node).is_some_and(|node| state.is_removed(node))
    });
    record.spec.reschedule_request.is_some()
        && (record.generation > 0 || has_lost_volume)
        && !record.message.is_empty()
        && (has_lost_volume || !state.nodes().any(|node| fits(node)))
}

/// Compares the responses that clients received with the state of a recovered cluster, and returns
/// a violation for each mismatch.
#[must_use]
pub fn broken_promises(promises: &Promises, state: &State) -> Vec<String> {
    let broken = promises.iter().filter_map(|(id, promise)| match (promise, state.container(*id)) {
        (Promise::Exists { node, is_movable }, None) if *is_movable || !state.is_removed(*node) => {
            Some(format!("containers: container {id} was created, but no longer exists"))
        }
        (Promise::Absent, Some(_)) => {
            Some(format!("containers: container {id} exists although its creation failed"))
        }
        _ => None,
    });
    broken.collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::Arc;

    use shoal_model::Node;
    use shoal_state::store::{Command, Write};

    use super::*;
    use crate::engine::new_container::NewContainer;

    fn node(host: usize) -> NodeId {
        NodeId::from_u128(host as u128)
    }

    fn two_nodes() -> State {
        let writes =
            [1, 2].map(|host| Write::NodeCreate(Box::new(Node { id: node(host), ..Node::default() })));
        let mut state = State::default();
        state.apply(1, 1, Command { writes: writes.into(), ..Command::default() }).unwrap();
        state
    }

    fn copy(seed: u64, host: usize, new: &NewContainer) -> ContainerCopy {
        let record =
            ClusterContainer { node: Some(node(host)), ..NewContainer { seed, ..new.clone() }.record() };
        ContainerCopy {
            host,
            engine_id: String::new(),
            state: ContainerState::Running,
            record: Arc::new(record),
        }
    }

    /// Returns the violations if one container with these options is on h1, and another on `host`.
    fn violations(new: &NewContainer, host: usize, promise: Promise) -> Vec<String> {
        let copies = [copy(1, 1, new), copy(2, host, new)];
        let promises = copies.iter().map(|copy| (copy.record.id, promise)).collect();
        let (nodes, states, turning) = (&BTreeMap::new(), &[(1, two_nodes())].into(), &BTreeSet::new());
        let snapshot =
            WorldSnapshot { nodes, states, turning, exited: &BTreeSet::new(), faults: &[], hosts: 2 };
        Containers::default().observe(&snapshot, &copies, &promises)
    }

    #[test]
    fn containers_with_conflicting_resources_are_reported() {
        let plain = NewContainer::default;
        for (new, valid_host, invalid_host, text) in [
            (NewContainer { port: Some(80), ..plain() }, 2, 1, "same port"),
            (NewContainer { memory_gib: 9, ..plain() }, 2, 1, "exceed its memory"),
            (NewContainer { volume: Some("db".into()), ..plain() }, 1, 2, "its data is on h1"),
        ] {
            assert_eq!(violations(&new, valid_host, Promise::Unknown), [""; 0]);
            assert!(violations(&new, invalid_host, Promise::Unknown)[0].contains(text));
        }
        let exists = Promise::Exists { node: node(1), is_movable: false };
        assert!(violations(&plain(), 2, exists)[0].contains("have the name"));
    }

    #[test]
    fn container_copy_without_a_record_is_a_leak_unless_its_node_was_removed() {
        let unsettled = |host| unsettled(&[copy(1, host, &NewContainer::default())], &two_nodes());
        assert!(unsettled(1).unwrap().contains("leaked copy"));
        assert_eq!(unsettled(3), None);
    }

    #[test]
    fn created_container_without_record_is_reported() {
        let id = NewContainer::default().record().id;
        let broken = |promise| broken_promises(&[(id, promise)].into(), &two_nodes()).len();
        let exists = Promise::Exists { node: node(1), is_movable: false };
        assert_eq!([exists, Promise::Absent, Promise::Unknown].map(broken), [1, 0, 0]);
    }
}
