//! The releases of stacks, and the objects that they need.

mod handover;
#[cfg(test)]
mod tests;

use shoal_model::release::Release;
use shoal_model::{ObjectId, TaskSpec};

pub(crate) use self::handover::handed_over;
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

/// Describes an unfinished release that needs the object to finish, or to be undone.
pub(crate) fn user_of(state: &State, object: ObjectId) -> Option<String> {
    let release = state.releases.unfinished().find(|release| {
        let previous = state.releases.last_successful(&release.stack);
        uses(release, object) || previous.is_some_and(|previous| uses(previous, object))
    })?;

    Some(format!("unfinished release {} of stack {}", release.number, release.stack))
}
