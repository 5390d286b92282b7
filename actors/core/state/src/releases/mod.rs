//! The releases of stacks, and the objects that they need.

mod handover;
mod migrations;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use shoal_model::release::Release;
use shoal_model::version::ShoalVersion;
use shoal_model::{ObjectId, Service, TaskSpec, has_latest_spec};

pub(crate) use self::handover::handed_over;
pub use self::migrations::{data_restored, migrated_since, undone_migrations};
use crate::store::{State, Write};
pub use crate::tables::releases::*;

impl From<ReleaseWrite> for Write {
    fn from(write: ReleaseWrite) -> Self {
        Self::Release(Box::new(write))
    }
}

/// Returns the secrets, configs and networks that a spec refers to.
pub(crate) fn references(spec: &TaskSpec) -> impl Iterator<Item = ObjectId> {
    let contents = spec.container.grants.iter().map(|grant| ObjectId::Content(grant.content));
    contents.chain(spec.networks.iter().map(|it| ObjectId::Network(it.network)))
}

/// Returns whether a service of the release refers to the secret, config or network.
#[must_use]
pub fn uses(release: &Release, object: ObjectId) -> bool {
    release.services.iter().flat_map(|service| references(&service.spec.task)).any(|it| it == object)
}

/// Describes a service whose unfinished update would need the object for a rollback.
pub(crate) fn updating_user_of(state: &State, object: ObjectId) -> Option<String> {
    let may_roll_back = |service: &&Arc<Service>| {
        let has_old_tasks = || {
            state.tasks_of_service(service.id).any(|task| task.is_live() && !has_latest_spec(service, task))
        };
        let is_unfinished = service.update.as_ref().map_or_else(has_old_tasks, |it| !it.state.is_completed());

        is_unfinished && !service.is_rolling_back() && !service.spec.mode.is_job()
    };
    let had_it = |service: &&Arc<Service>| {
        service.previous_spec.iter().flat_map(|spec| references(&spec.task)).any(|it| it == object)
    };

    let service = state.services().filter(had_it).find(may_roll_back)?;
    (state.needs() >= ShoalVersion::new(0, 5))
        .then(|| format!("{}, until its update has finished", service.spec.name))
}

/// Describes an unfinished release that needs the object to finish, or to be undone.
pub(crate) fn user_of(state: &State, object: ObjectId) -> Option<String> {
    let release = state.releases.unfinished().find(|release| {
        let previous = state.releases.last_successful(&release.stack);
        let mut replaced = release.status.replaced.values().flat_map(|it| references(&it.spec.task));

        uses(release, object)
            || replaced.any(|it| it == object)
            || previous.is_some_and(|previous| uses(previous, object))
    })?;

    Some(format!("unfinished release {} of stack {}", release.number, release.stack))
}
