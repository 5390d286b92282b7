//! Applies writes for services, schedules and rollouts.

use std::sync::Arc;

use shoal_model::labels::{SCALE, lease};
use shoal_model::{
    ObjectId, RollbackCause, Rollout, Rule, ScaleStatus, ScheduleStatus, Service, ServiceId, ServiceMode,
    ServiceSpec, TaskSpec, UpdateState, UpdateStatus,
};

use super::{ApplyError, Applying};
use crate::rollback::with_label_changes;
use crate::store::EventKind;
use crate::store::weight::weigh;
use crate::tenancy;

/// Maximum number and total size of the revisions that are retained for one service.
const REVISIONS_MAX: usize = 10;
const REVISIONS_BYTES_MAX: u64 = 64 << 10;

/// Returns the rollback target after the spec changes from `before` to `now`. `former` is the
/// current target. During a rollout, a change that does not affect the tasks is not a new revision,
/// and an unpromoted revision never becomes the target.
fn rollback_target(
    rollout: Option<&Rollout>,
    former: Option<ServiceSpec>,
    before: ServiceSpec,
    now: &ServiceSpec,
) -> Option<ServiceSpec> {
    let is_same = |a: &ServiceSpec, b: &ServiceSpec| {
        a.task == b.task && a.endpoint.host_ports() == b.endpoint.host_ports()
    };
    let Some((rollout, former)) = rollout.zip(former) else { return Some(before) };
    if is_same(&before, now) {
        return Some(with_changes(former, &before, now));
    }
    if rollout.keeps_old() && !is_same(&former, now) {
        // Keep the current replica count.
        return Some(ServiceSpec { mode: now.mode.clone(), ..former });
    }
    (!rollout.keeps_old()).then_some(before)
}

/// Returns whether only the replica count of an autoscaled service changes. Such a change keeps the
/// rollback target. For other services a rollback undoes scaling, as in Docker.
fn only_scales(before: &ServiceSpec, now: &ServiceSpec) -> bool {
    now.labels.contains_key(SCALE.key)
        && before.mode != now.mode
        && ServiceSpec { mode: now.mode.clone(), ..before.clone() } == *now
}

/// Returns whether a spec change leaves the rollback target in place, for a service whose
/// self-healing rule rolls back on errors. It does if the task spec is unchanged, the target has a
/// different task spec, and the last update was not a rollback.
fn keeps_rollback_target(before: &ServiceSpec, former: Option<&ServiceSpec>, now: &Service) -> bool {
    now.spec.labels.contains_key(Rule::Errors.label())
        && before.task == now.spec.task
        && former.is_some_and(|former| former.task != before.task)
        && !now.is_rolling_back()
}

/// Applies the non-task changes between `before` and `now` to `former`, so that a rollback keeps
/// them.
fn with_changes(former: ServiceSpec, before: &ServiceSpec, now: &ServiceSpec) -> ServiceSpec {
    fn newer<T: Clone + PartialEq>(former: T, before: &T, now: &T) -> T {
        if before == now { former } else { now.clone() }
    }
    ServiceSpec {
        mode: now.mode.clone(),
        labels: with_label_changes(former.labels, &before.labels, &now.labels),
        endpoint: newer(former.endpoint, &before.endpoint, &now.endpoint),
        update: newer(former.update, &before.update, &now.update),
        rollback: newer(former.rollback, &before.rollback, &now.rollback),
        ..former
    }
}

/// Derives the at-most-one lease duration from the service's labels and stores it in the task spec,
/// because nodes are assigned only the task spec.
fn set_lease(spec: &mut ServiceSpec) {
    let lease = lease(&spec.labels);
    if spec.task.lease != lease {
        Arc::make_mut(&mut spec.task).lease = lease;
    }
}

impl Applying<'_> {
    pub(super) fn service(&self, id: ServiceId) -> Result<Arc<Service>, ApplyError> {
        self.state.services.get(&id).cloned().ok_or(ApplyError::NotFound(ObjectId::Service(id)))
    }

    /// Retains the current task spec of a service as the revision `number`.
    pub(super) fn retain_revision(&mut self, id: ServiceId, number: u32) {
        let Some(spec) = self.state.service(id).map(|service| Arc::clone(&service.spec.task)) else { return };
        self.state.revisions.insert((id, number), spec);
        let mut bytes = 0;
        let excess = self.state.revisions(id).rev().enumerate().find(|(position, (_, spec))| {
            bytes += weigh(spec);
            *position >= REVISIONS_MAX || bytes > REVISIONS_BYTES_MAX
        });
        if let Some(last) = excess.map(|(_, (number, _))| number) {
            let forgotten = self.forget_revisions(id, last);
            self.prune_versions(&forgotten);
        }
    }

    /// Removes the revisions of a service up to and including `last`, and returns their specs.
    pub(super) fn forget_revisions(&mut self, id: ServiceId, last: u32) -> Vec<Arc<TaskSpec>> {
        let numbers: Vec<u32> =
            self.state.revisions(id).map(|(number, _)| number).filter(|it| *it <= last).collect();
        numbers.into_iter().filter_map(|number| self.state.revisions.remove(&(id, number))).collect()
    }

    pub(super) fn service_create(&mut self, mut service: Service) -> Result<(), ApplyError> {
        let (id, name) = (service.id, service.spec.name.clone());
        if self.state.services.contains_key(&id) {
            return Err(ApplyError::Exists(ObjectId::Service(id)));
        }
        if self.state.services_by_name.contains_key(&name) {
            return Err(ApplyError::NameTaken(name));
        }
        set_lease(&mut service.spec);
        self.state.allocate_ports(Some(id), &mut service.spec.endpoint.ports)?;
        service.networks = self.state.allocate_vips(&[], &service.spec)?;
        service.meta = self.fresh();
        service.task_spec_version = self.index;
        self.state.index_service(&service);
        self.state.services.insert(id, Arc::new(service));
        tenancy::assign_owner(self.state, ObjectId::Service(id));
        self.event(ObjectId::Service(id), EventKind::Created);
        Ok(())
    }

    pub(super) fn service_spec(&mut self, id: ServiceId, mut spec: ServiceSpec) -> Result<(), ApplyError> {
        let mut service = self.service(id)?;
        // A rollback may refer to a secret or config that has since been removed.
        let mut grants = spec.task.container.grants.iter();
        if let Some(gone) = grants.find(|grant| !self.state.contents.contains_key(&grant.content)) {
            return Err(ApplyError::NotFound(ObjectId::Content(gone.content)));
        }
        set_lease(&mut spec);
        self.state.allocate_ports(Some(id), &mut spec.endpoint.ports)?;
        let networks = self.state.allocate_vips(&service.networks, &spec)?;
        if service.spec.name != spec.name && self.state.services_by_name.contains_key(&spec.name) {
            return Err(ApplyError::NameTaken(spec.name));
        }
        let object = Arc::make_mut(&mut service);
        // Ingress ports do not affect tasks, and a scheduled job picks up changes on its next run.
        let is_changed = *object.spec.task != *spec.task
            || object.spec.endpoint.host_ports() != spec.endpoint.host_ports();
        if is_changed && !spec.is_scheduled() && !self.state.is_rotation_of_migration(&object.spec, &spec) {
            object.task_spec_version = self.index;
        }
        object.networks = networks;
        let before = std::mem::replace(&mut object.spec, spec);
        if object.spec.labels.contains_key(SCALE.key) && before.mode != object.spec.mode {
            self.state.manually_scaled_at.insert(id, self.at);
        }
        let former = object.previous_spec.take();
        let keeps_previous =
            only_scales(&before, &object.spec) || keeps_rollback_target(&before, former.as_ref(), object);
        object.previous_spec = if keeps_previous {
            former.map(|former| with_changes(former, &before, &object.spec))
        } else {
            rollback_target(self.state.rollouts.get(&id), former, before, &object.spec)
        };
        self.touch(&mut object.meta, true);
        if let Some(old) = self.state.services.insert(id, Arc::clone(&service)) {
            self.state.unindex_service(&old);
        }
        self.state.index_service(&service);
        self.event(ObjectId::Service(id), EventKind::SpecChanged);
        self.name_mounts(id, None);
        Ok(())
    }

    pub(super) fn service_update(
        &mut self,
        id: ServiceId,
        update: Option<UpdateStatus>,
    ) -> Result<(), ApplyError> {
        let mut service = self.service(id)?;
        let object = Arc::make_mut(&mut service);
        let state = update.as_ref().map(|update| &update.state);
        if matches!(state, Some(UpdateState::RollbackStarted(RollbackCause::Failure(_)))) {
            object.previous_spec = None;
        }
        object.update = update;
        self.touch(&mut object.meta, false);
        self.state.services.insert(id, Arc::clone(&service));
        self.event(ObjectId::Service(id), EventKind::StatusChanged);

        // A task with the earlier spec would be rejected for a volume that its image does not declare.
        if service.update.as_ref().is_some_and(|it| matches!(it.state, UpdateState::RollbackStarted(_))) {
            self.undo_pins(&service);
        }
        Ok(())
    }

    pub(super) fn job_rerun(&mut self, id: ServiceId) -> Result<(), ApplyError> {
        let mut service = self.service(id)?;
        let object = Arc::make_mut(&mut service);
        object.task_spec_version = self.index;
        self.touch(&mut object.meta, true);
        self.state.services.insert(id, service);
        self.event(ObjectId::Service(id), EventKind::SpecChanged);
        Ok(())
    }

    pub(super) fn scale(&mut self, id: ServiceId, status: ScaleStatus) -> Result<(), ApplyError> {
        let mut service = self.service(id)?;
        let object = Arc::make_mut(&mut service);
        if matches!(object.spec.mode, ServiceMode::Replicated { .. }) {
            object.spec.mode = ServiceMode::Replicated { replicas: status.to };
            // A rollback restores the previous revision but keeps the autoscaled replica count.
            if let Some(previous) = &mut object.previous_spec {
                previous.mode = object.spec.mode.clone();
            }
        }
        self.touch(&mut object.meta, true);
        self.state.services.insert(id, service);
        self.state.scales.insert(id, Arc::new(status));
        self.event(ObjectId::Service(id), EventKind::SpecChanged);
        Ok(())
    }

    pub(super) fn schedule(
        &mut self,
        id: ServiceId,
        since: u64,
        status: Option<Box<ScheduleStatus>>,
    ) -> Result<(), ApplyError> {
        let mut service = self.service(id)?;
        if self.state.schedules.get(&id).map_or(0, |known| known.revision) != since {
            return Err(ApplyError::OutOfSequence(ObjectId::Service(id)));
        }
        let object = Arc::make_mut(&mut service);
        match status {
            None => drop(self.state.schedules.remove(&id)),
            Some(mut status) => {
                status.revision = self.index;
                if let Some((newest, earlier)) = status.runs.split_last_mut()
                    && newest.first == 0
                {
                    earlier.iter_mut().for_each(|run| run.last = run.last.min(self.index - 1));
                    (newest.first, newest.last) = (self.index, u64::MAX);
                    object.task_spec_version = self.index;
                }
                self.state.schedules.insert(id, Arc::from(status));
            }
        }
        self.touch(&mut object.meta, false);
        self.state.services.insert(id, service);
        self.event(ObjectId::Service(id), EventKind::StatusChanged);
        Ok(())
    }

    pub(super) fn rollout(&mut self, id: ServiceId, rollout: Option<Rollout>) -> Result<(), ApplyError> {
        let mut service = self.service(id)?;
        match rollout {
            Some(rollout) => self.state.rollouts.insert(id, rollout),
            None => self.state.rollouts.remove(&id),
        };
        self.touch(&mut Arc::make_mut(&mut service).meta, false);
        self.state.services.insert(id, service);
        self.event(ObjectId::Service(id), EventKind::StatusChanged);
        Ok(())
    }
}
