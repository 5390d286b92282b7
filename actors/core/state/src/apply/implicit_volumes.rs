//! Pins the anonymous volumes and host directories that tasks have reported.
//!
//! This is part of the command that stores the report or changes the service. With a later write,
//! the scheduler could place a replacement on another node in between.

use std::sync::Arc;

use shoal_model::labels::has_one_writer;
use shoal_model::version::ShoalVersion;
use shoal_model::{
    Backing, NodeId, ObjectId, Service, ServiceId, Task, TaskState, WritableKind, WritableMount,
};

use super::Applying;
use super::release_facts::is_being_undone;
use crate::storage::{Named, enclosing_directory, implicit_volume_at, name_mount, nesting_depth};
use crate::tenancy::{self, Quota};

const SINCE: ShoalVersion = ShoalVersion::new(0, 4);

impl Applying<'_> {
    /// Names the mounts of a service's tasks. With `changed`, only those that this task affects.
    pub(super) fn name_mounts(&mut self, service: ServiceId, changed: Option<&Arc<Task>>) {
        let has_unnamed =
            |task: &Arc<Task>| task.status.mounts().iter().any(|it| it.kind != WritableKind::Named);
        if self.state.needs() < SINCE || !changed.is_none_or(has_unnamed) {
            return;
        }
        let Ok(service) = self.service(service) else { return };
        // An existing parent names its own mounts. A future one must find what its step has written.
        if service.one_off.as_ref().is_some_and(|job| self.state.service_named(&job.parent).is_some()) {
            return;
        }

        // The end of another task can leave a single replica as the only writer.
        let tasks: Vec<_> = match changed {
            Some(task) if !has_one_writer(&service.spec.mode) => vec![Arc::clone(task)],
            _ => self.state.tasks_of_service(service.id).filter(|it| has_unnamed(it)).cloned().collect(),
        };
        for task in tasks.iter().filter(|task| task.desired <= TaskState::Running) {
            // The container of a task that has ended earlier may be gone.
            let is_current = task.is_live() || changed.is_some_and(|it| it.id == task.id);
            let Some(node) = task.node_id.filter(|_| is_current) else { continue };
            if is_being_undone(self.state, &service, task) {
                continue;
            }

            // A directory precedes those in it.
            let mut mounts: Vec<&WritableMount> = task.status.mounts().iter().collect();
            mounts.sort_by_key(|mount| nesting_depth(self.state, task, mount));
            for mount in mounts {
                self.name_mount(&service, task, node, mount);
            }
        }
    }

    fn name_mount(&mut self, service: &Service, task: &Task, node: NodeId, reported: &WritableMount) {
        let name = service.workload_name();
        if let Some(Named { volume, mount }) = implicit_volume_at(self.state, service, task, &reported.target)
        {
            let is_here = self.state.volume_pin(&volume, name).is_some_and(|pin| pin.node == node);
            if is_here && mount.directory().is_some() && reported.backing == Backing::Shared {
                let _ = self.set_pin(&volume, name, None, false);
            }
            return;
        }

        let Ok(Named { volume, mount }) = name_mount(self.state, service, task, reported) else { return };
        if enclosing_directory(self.state, service, task, reported).is_some()
            || self.has_rival(service, task)
            || self.lacks_volume_quota(service)
        {
            return;
        }

        let claim = self.state.volume(&volume).cloned().unwrap_or_default().claim_on(node);
        if self.set_pin(&volume, name, Some((node, claim)), false).is_err() {
            return;
        }
        self.change_volume(&volume, |volume| {
            volume.pins.entry(name.to_owned()).and_modify(|pin| pin.implicit = Some(mount));
        });
        if let Some(task) = self.state.task(task.id).cloned() {
            self.renew_claims_of(task);
        }
    }

    /// Returns whether another assigned task may become the one that has the service's data.
    fn has_rival(&self, service: &Service, task: &Task) -> bool {
        let mut others = self.state.tasks_of_service(service.id).filter(|other| other.id != task.id);
        others.any(|other| {
            other.is_live()
                && other.occupies_node()
                && (other.slot == task.slot || has_one_writer(&service.spec.mode))
        })
    }

    fn lacks_volume_quota(&self, service: &Service) -> bool {
        self.state.tenants.owner(ObjectId::Service(service.id)).is_some_and(|tenant| {
            tenancy::usage(self.state, tenant, self.at).get(&Quota::Volumes)
                >= Some(&tenant.limit(Quota::Volumes))
        })
    }
}
