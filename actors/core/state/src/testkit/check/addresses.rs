//! Checks that each address has one owner and lies in its network's ranges, and that ranges do not
//! overlap.

use std::collections::BTreeMap;
use std::net::IpAddr;

use shoal_model::{NetworkId, Pool, Task, TaskState};

use super::Violation;
use crate::store::State;

/// Returns whether a stopping task shares `address` with a task of the same slot and node, which
/// counts as the owner.
fn is_handing_over(state: &State, task: &Task, address: IpAddr) -> bool {
    let place = |task: &Task| (task.service_id, task.slot, task.node_id);
    !task.is_live()
        && state
            .tasks_at(address)
            .any(|other| place(other) == place(task) && (other.is_live() || other.id > task.id))
}

pub(super) fn check_unique_allocation(state: &State, found: &mut Vec<Violation>) {
    let mut owners: BTreeMap<IpAddr, Vec<String>> = BTreeMap::new();
    let mut outside = Vec::new();
    // `is_leaving` marks a stopping task, which may outlive its network.
    let mut own =
        |network: NetworkId, address: IpAddr, owner: String, is_leaving: bool, may_be_static: bool| {
            let can_allocate = |pool: &Pool| {
                let range = pool.range.filter(|_| !may_be_static).unwrap_or(pool.subnet);
                range.contains(&address) && pool.subnet.contains(&address) && pool.gateway != address
            };
            let inside = state
                .network(network)
                .map_or(is_leaving, |network| network.spec.pools.iter().any(can_allocate));
            if !inside {
                outside.push(Violation::DuplicateAddress { address, owners: vec![owner.clone()] });
            }
            owners.entry(address).or_default().push(owner);
        };
    for service in state.services() {
        for membership in &service.networks {
            membership.addresses.iter().for_each(|address| {
                own(membership.network, *address, service.spec.name.clone(), false, false)
            });
        }
    }
    for task in state.tasks().filter(|task| task.node_id.is_some() && !task.status.state.is_terminal()) {
        let is_leaving = task.desired > TaskState::Running || state.service(task.service_id).is_none();
        for membership in &task.networks {
            membership.addresses.iter().filter(|address| !is_handing_over(state, task, **address)).for_each(
                |address| {
                    let is_static = task.spec.static_addresses.contains(address);
                    own(membership.network.id, *address, task.name(), is_leaving, is_static);
                },
            );
        }
    }
    for attachment in state.attachments() {
        for membership in &attachment.networks {
            membership
                .addresses
                .iter()
                .for_each(|address| own(membership.network.id, *address, attachment.title(), false, true));
        }
    }
    found.extend(outside);
    let twice = owners.into_iter().filter(|(_, owners)| owners.len() > 1);
    found.extend(twice.map(|(address, owners)| Violation::DuplicateAddress { address, owners }));
    let pools: Vec<_> = state
        .networks()
        .flat_map(|network| network.spec.pools.iter().map(|pool| (pool.subnet, network.spec.name.clone())))
        .collect();
    for (at, (a, first)) in pools.iter().enumerate() {
        for (b, second) in &pools[at + 1..] {
            if a.contains(b) || b.contains(a) {
                let owners = vec![first.clone(), second.clone()];
                found.push(Violation::DuplicateAddress { address: a.addr(), owners });
            }
        }
    }
}
