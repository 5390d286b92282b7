//! The static addresses of tasks, and the network namespaces that they share.

use std::cmp::Reverse;
use std::net::IpAddr;
use std::sync::Arc;

use shoal_model::labels::stack_of;
use shoal_model::{Network, ObjectId, Service, ServiceId, Task, TaskSpec, TaskState};

use super::State;

impl State {
    /// Returns the task whose network namespace a task of `service` with `spec` joins now: the newest
    /// one that has started in the owner's first slot. Its health does not matter, because it may
    /// depend on the tasks that join it.
    #[must_use]
    pub fn network_owner_task(&self, service: &Service, spec: &TaskSpec) -> Option<&Arc<Task>> {
        let owner = self.service_named(spec.network_owner.as_ref()?)?;
        let tenant = |it: &Service| self.tenants.owner(ObjectId::Service(it.id)).map(|tenant| &tenant.name);
        if stack_of(&owner.spec.labels) != stack_of(&service.spec.labels) || tenant(owner) != tenant(service)
        {
            return None;
        }

        // A task from before its tenant adopted the stack can be in the host's network.
        let is_confined_alike = |task: &Task| spec.confinement.is_none() || task.spec.confinement.is_some();
        let running = self.tasks_of_service(owner.id).filter(|task| task.desired == TaskState::Running);
        running
            .filter(|task| task.status.has_started() && is_confined_alike(task))
            .max_by_key(|task| (Reverse(task.slot), task.meta.created_at, task.id))
    }

    /// Returns whether a task, a container or a virtual IP has the address.
    #[must_use]
    pub fn is_address_taken(&self, address: IpAddr) -> bool {
        self.addresses.contains(&address)
    }

    /// Returns the services that have `address` as a static one.
    pub fn services_with_static_address(&self, address: IpAddr) -> impl Iterator<Item = &Arc<Service>> {
        let from = self.services_by_static_address.range((address, ServiceId::from_u128(0))..);
        from.take_while(move |(at, _)| *at == address).filter_map(|(_, id)| self.service(*id))
    }

    /// Returns whether a service has `address` as a static one, or is about to get it from a release
    /// of the network's stack.
    pub(super) fn is_address_reserved(&self, network: &Network, address: IpAddr) -> bool {
        let releases = stack_of(&network.spec.labels).into_iter().flat_map(|it| self.releases.of_stack(it));
        let mut coming = releases.filter(|it| !it.status.phase.is_finished()).flat_map(|it| &it.services);

        self.services_with_static_address(address).next().is_some()
            || coming.any(|service| service.spec.task.static_addresses.contains(&address))
    }
}
