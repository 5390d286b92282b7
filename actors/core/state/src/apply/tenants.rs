//! Applies changes of tenants, and keeps the owners of objects.

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_model::{ContentKind, ObjectId, Service};

use super::{ApplyError, Applying};
use crate::auth::Role;
use crate::store::{EventKind, State, Write};
use crate::tenancy::{self, Tenant};

impl Applying<'_> {
    pub(super) fn tenant(&mut self, mut tenant: Tenant) -> Result<(), ApplyError> {
        tenant.created_at = self.state.tenants.get(&tenant.name).map_or(self.at, |old| old.created_at);
        let (name, confinement) = (tenant.name.clone(), Some(tenancy::confinement(&tenant)));
        let conflict =
            |cause: &str| Err(ApplyError::TenantConflict(format!("failed to change tenant {name}: {cause}")));
        if self.state.tenants.get(&name).map_or(0, |old| old.version) != tenant.version {
            return conflict("it was changed during the request, try again");
        }
        let role = Role::Deployer { tenant: name.clone() };
        let users = self.state.tokens.users().filter(|user| user.role == role).map(|user| &*user.name);
        let users = Vec::from_iter(users.collect::<BTreeSet<_>>()).join(" ");
        if tenant.stacks.is_empty() && !users.is_empty() {
            return conflict(&format!("it has users: run `shoal user rm {users}` first"));
        }
        tenant.version += 1;
        let released =
            self.state.tenants.get(&name).map(|old| &old.stacks - &tenant.stacks).unwrap_or_default();
        if let Some(obstacle) = tenancy::register(self.state, tenant).first() {
            return conflict(&obstacle.problem);
        }
        // Nodes must learn about changed grants.
        self.event(ObjectId::Cluster, EventKind::StatusChanged);
        // The editor would offer a file to administrators in which the tenant has hidden a bind
        // mount.
        for stack in released {
            let key = (ContentKind::Config, format!("{stack}{}", tenancy::STACK_FILE_SUFFIX));
            let Some(&id) = self.state.contents_by_name.get(&key) else { continue };
            self.write(Write::ContentRemove(id))
                .or_else(|_| self.write(Write::ContentLabels(id, [].into())))?;
        }
        // This applies to new tasks, and is not an update. An adopted service stays as it is.
        for object in self.state.tenants.clone().objects(&name) {
            let ObjectId::Service(id) = object else { continue };
            let Some(mut service) = self.state.service(id).cloned() else { continue };
            let Service { spec, previous_spec, .. } = Arc::make_mut(&mut service);
            for task in previous_spec.iter_mut().chain([spec]).map(|spec| &mut spec.task) {
                if task.confinement.is_some() && task.confinement != confinement {
                    Arc::make_mut(task).confinement.clone_from(&confinement);
                }
            }
            self.state.services.insert(id, service);
        }
        Ok(())
    }

    /// Checks the quotas of the tenants whose objects a client has changed, and forgets the owners
    /// of removed objects.
    pub(super) fn finish_tenancy(&mut self, before: &State) -> Result<(), ApplyError> {
        let mut changed = BTreeSet::new();
        for event in &self.events {
            let object = match event.object {
                ObjectId::Task(id) => {
                    before.task(id).map_or(event.object, |it| ObjectId::Service(it.service_id))
                }
                object => object,
            };
            let Some(owner) = self.state.tenants.owner(object) else { continue };
            let has_tasks =
                matches!(object, ObjectId::Service(id) if self.state.count_tasks_of_service(id) > 0);
            if self.state.meta(object).is_none() && !has_tasks {
                self.state.tenants.set_owner(object, None);
            } else if self.is_checked && object == event.object && event.kind != EventKind::StatusChanged {
                changed.insert(owner.name.clone());
            }
        }
        let mut tenants = changed.iter().filter_map(|name| self.state.tenants.get(name));
        tenants.try_for_each(|tenant| tenancy::check_growth(before, self.state, tenant))
    }
}
