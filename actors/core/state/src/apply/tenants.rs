//! Applies changes of tenants, and keeps the owners of objects.

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_model::release::Release;
use shoal_model::{ContentKind, ObjectId, Service};

use super::{ApplyError, Applying};
use crate::releases::handed_over;
use crate::store::{EventKind, State, Write};
use crate::tenancy::{self, ConflictCause, Tenant, TenantConflict};

impl Applying<'_> {
    /// Creates or changes a tenant, or removes one without stacks.
    pub(super) fn tenant(&mut self, mut tenant: Tenant) -> Result<(), ApplyError> {
        let name = tenant.name.clone();
        let conflict = |cause| TenantConflict { tenant: name.clone(), cause };
        check_change(self.state, &tenant).map_err(conflict)?;

        let old = self.state.tenants.get(&name);
        let released = old.map(|old| &old.stacks - &tenant.stacks).unwrap_or_default();
        let moved = old.map_or_else(|| tenant.stacks.clone(), |old| &old.stacks ^ &tenant.stacks);
        let kept: Vec<_> = moved.iter().filter_map(|stack| handed_over(self.state, stack)).collect();

        let had_previews = old.is_some_and(|old| old.previews.is_some());

        tenant.created_at = old.map_or(self.at, |old| old.created_at);
        tenant.version += 1;

        for removal in tenancy::history_removals(self.state, &tenant) {
            self.write(removal)?;
        }
        if let Some(obstacle) = tenancy::register(self.state, tenant.clone()).into_iter().next() {
            return Err(conflict(ConflictCause::Obstacle { problem: obstacle.problem }).into());
        }
        // Nodes must learn about changed grants.
        self.event(ObjectId::Cluster, EventKind::StatusChanged);

        for stack in &released {
            // The tenant wrote them, but they would run without its restrictions.
            self.remove_releases(stack)?;
            self.discard_stack_file(stack)?;
        }
        if had_previews && tenant.stacks.is_empty() {
            self.state.stacks.remove(&name);
        }

        for stack in &moved {
            self.hand_over(stack, kept.iter().find(|release| release.stack == *stack));
        }
        self.update_confinement(&tenant);
        Ok(())
    }

    /// Removes the releases that a stack's new owner could not have made. `summary` replaces the
    /// latest one if that is gone.
    fn hand_over(&mut self, stack: &str, summary: Option<&Release>) {
        let releases = self.state.releases.clone();
        for release in releases.of_stack(stack) {
            if !tenancy::is_allowed(self.state, release) {
                self.remove_release(release);
            }
        }

        if let Some(summary) = summary.filter(|it| self.state.releases.get(it.id).is_none()) {
            self.store_settings(summary);
            self.state.releases.insert(summary.clone());
        }
    }

    /// Removes the saved file of a stack that a tenant has released, or its labels if it is in use.
    /// The editor would offer a file to administrators in which the tenant has hidden a bind mount.
    fn discard_stack_file(&mut self, stack: &str) -> Result<(), ApplyError> {
        let name = format!("{stack}{}", tenancy::STACK_FILE_SUFFIX);
        let Some(&id) = self.state.contents_by_name.get(&(ContentKind::Config, name)) else { return Ok(()) };

        if self.write(Write::ContentRemove(id)).is_err() {
            self.write(Write::ContentLabels(id, [].into()))?;
        }
        Ok(())
    }

    /// Replaces the restrictions in the specs of a tenant's services. This applies to new tasks,
    /// and is not an update. An adopted service stays as it is.
    fn update_confinement(&mut self, tenant: &Tenant) {
        let tenants = self.state.tenants.clone();
        for object in tenants.objects(&tenant.name) {
            let ObjectId::Service(id) = object else { continue };
            let Some(mut service) = self.state.service(id).cloned() else { continue };

            let confinement = tenancy::confinement(tenant, &service.spec.name);
            let Service { spec, previous_spec, .. } = Arc::make_mut(&mut service);
            for revision in previous_spec.iter_mut().chain([spec]) {
                if revision.task.confinement.as_ref().is_some_and(|old| *old != confinement) {
                    Arc::make_mut(&mut revision.task).confinement = Some(Arc::clone(&confinement));
                }
            }

            self.state.services.insert(id, service);
        }
    }

    /// Checks the quotas of the tenants whose objects a client has changed, and forgets the owners
    /// of removed objects.
    pub(super) fn finish_tenancy(&mut self, before: &State) -> Result<(), ApplyError> {
        let mut changed = BTreeSet::new();
        for event in &self.events {
            if let (ObjectId::Release(id), EventKind::Created) = (event.object, event.kind) {
                changed.extend(tenancy::release_owner(self.state, id).map(|owner| owner.name.clone()));
            }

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

        for tenant in changed.iter().filter_map(|name| self.state.tenants.get(name)) {
            tenancy::check_growth(before, self.state, tenant)?;
        }
        Ok(())
    }
}

/// Requires that a write is based on the stored tenant, and that a removed tenant has no users.
fn check_change(state: &State, tenant: &Tenant) -> Result<(), ConflictCause> {
    let old = state.tenants.get(&tenant.name);
    if tenant.version != old.map_or(0, |old| old.version) {
        return Err(ConflictCause::Outdated);
    }
    if let Some(old) = old {
        tenancy::check_preview_change(state, old, tenant)?;
    }

    let users = state.users_of(&tenant.name);
    if tenant.stacks.is_empty() && !users.is_empty() {
        return Err(ConflictCause::HasUsers { users });
    }
    Ok(())
}
