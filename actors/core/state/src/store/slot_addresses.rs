//! Passes the addresses of a slot with a volume from one task to the next, because clustered
//! applications store the addresses of their members.
//!
//! A replacement is assigned while its predecessor stops, so that it can pull its image. Both then
//! hold the address. This is limited to tasks that write to the same volume on the same node, which
//! the node never runs together.

use std::net::IpAddr;
use std::sync::Arc;

use shoal_model::labels::written_volumes;
use shoal_model::version::ShoalVersion;
use shoal_model::{Pool, ServiceId, Slot, Task, TaskId, TaskState};

use super::State;
use super::addresses::addresses_of;

/// Managers of earlier versions allocate new addresses for each task.
const SINCE: ShoalVersion = ShoalVersion::new(0, 4);

impl State {
    /// Returns the tasks that hold an address. At most one of them is meant to run.
    pub fn tasks_at(&self, address: IpAddr) -> impl Iterator<Item = &Arc<Task>> {
        self.task_ids_at(address).filter_map(|id| self.tasks.get(&id))
    }

    /// Returns whether the traffic of one of the task's addresses belongs to another task of its
    /// slot, which has advanced further.
    #[must_use]
    pub fn yields_address(&self, task: &Task, address: IpAddr) -> bool {
        let rank = |task: &Task| (task.status.state, task.is_live(), task.id);
        self.tasks_at(address).any(|other| rank(other) > rank(task))
    }

    fn task_ids_at(&self, address: IpAddr) -> impl Iterator<Item = TaskId> {
        let from = self.tasks_by_address.range((address, TaskId::from_u128(0))..);
        from.take_while(move |(at, _)| *at == address).map(|(_, id)| *id)
    }

    /// Keeps the addresses of a task that has just left its slot, if it has a volume.
    pub(crate) fn keep_addresses(&mut self, task: &Task) {
        let has_slots = self.service(task.service_id).is_some_and(|it| !it.spec.mode.is_job());
        if self.needs < SINCE || !has_slots || written_volumes(task).is_empty() {
            return;
        }

        let slot = (task.service_id, task.slot);
        self.remove_kept_addresses(|owner| owner == slot);
        for address in addresses_of(task) {
            self.kept_addresses.insert(address, slot);
        }
    }

    /// Releases the addresses of a task that no longer holds them.
    pub(crate) fn release_task_addresses(&mut self, task: &Task) {
        for address in addresses_of(task) {
            self.tasks_by_address.remove(&(address, task.id));
            if self.task_ids_at(address).next().is_none() {
                self.addresses.remove(&address);
            }
            // The container may still run on its lost node.
            if task.status.state == TaskState::Orphaned {
                self.kept_addresses.remove(&address);
            }
        }
    }

    /// Removes and returns the kept addresses of the matching slots.
    pub(crate) fn remove_kept_addresses(
        &mut self,
        matches: impl Fn((ServiceId, Slot)) -> bool,
    ) -> Vec<IpAddr> {
        let kept = self.kept_addresses.iter().filter(|(_, owner)| matches(**owner));
        let addresses: Vec<IpAddr> = kept.map(|(address, _)| *address).collect();
        for address in &addresses {
            self.kept_addresses.remove(address);
        }
        addresses
    }

    /// Frees and returns the kept addresses that a task can use on its node. The caller must
    /// allocate them to that task.
    pub(crate) fn inherit_addresses(&mut self, task: &Task) -> Vec<IpAddr> {
        let is_static = !task.spec.static_addresses.is_empty();
        if self.kept_addresses.is_empty() || is_static || written_volumes(task).is_empty() {
            return Vec::new();
        }

        let mut addresses = self.remove_kept_addresses(|owner| owner == (task.service_id, task.slot));
        addresses.retain(|address| self.can_inherit(task, *address));
        self.release(addresses.iter().copied());
        addresses
    }

    fn can_inherit(&self, task: &Task, address: IpAddr) -> bool {
        let offers = |pool: &Pool| {
            pool.range.unwrap_or(pool.subnet).contains(&address)
                && pool.is_usable(address)
                && address != pool.gateway
        };
        let mut networks = task.spec.networks.iter().filter_map(|it| self.network(it.network));
        if !networks.any(|it| it.spec.pools.iter().any(offers) && !self.is_address_reserved(it, address)) {
            return false;
        }

        if self.tasks_at(address).next().is_none() {
            return !self.addresses.contains(&address);
        }
        self.tasks_at(address).all(|other| waits_for(task, other))
    }
}

/// Returns whether `other` is a predecessor whose end the node awaits before it starts `task`.
fn waits_for(task: &Task, other: &Task) -> bool {
    (other.service_id, other.slot, other.node_id) == (task.service_id, task.slot, task.node_id)
        && !other.is_live()
        && !written_volumes(task).is_disjoint(&written_volumes(other))
}
