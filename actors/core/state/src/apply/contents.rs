//! Applies writes for secrets and configs, and removes the versions that nothing needs.

use std::sync::Arc;
use std::time::Duration;

use shoal_model::labels::stack_of;
use shoal_model::{Content, ContentId, ContentSpec, ObjectId, TaskSpec, Timestamp};

use super::{ApplyError, Applying};
use crate::releases::{self, Releases};
use crate::store::{EventKind, State};
use crate::tenancy;

/// How long a new version awaits its first service or release, which can follow in another command.
const FIRST_USE_TIME: Duration = Duration::from_secs(60);

impl Applying<'_> {
    pub(super) fn content(&self, id: ContentId) -> Result<Arc<Content>, ApplyError> {
        self.state.contents.get(&id).cloned().ok_or(ApplyError::NotFound(ObjectId::Content(id)))
    }

    pub(super) fn content_create(&mut self, mut content: Content) -> Result<(), ApplyError> {
        let (id, key) = (content.id, content.spec.key());
        if self.state.contents.contains_key(&id) {
            return Err(ApplyError::Exists(ObjectId::Content(id)));
        }
        if self.state.contents_by_name.contains_key(&key) {
            let ContentSpec { kind, name, .. } = content.spec;
            return Err(ApplyError::ContentNameTaken { kind, name });
        }

        content.meta = self.fresh();
        let content = Arc::new(content);
        self.state.contents_by_name.insert(key, id);
        self.state.contents.insert(id, Arc::clone(&content));
        tenancy::assign_owner(self.state, ObjectId::Content(id));
        self.event(ObjectId::Content(id), EventKind::Created);

        let now = self.at;
        self.prune_versions_of(&content, |it| has_awaited_first_use(it, now));
        Ok(())
    }

    /// As in Swarm, the target of a rollback does not prevent the removal once the update has finished.
    pub(super) fn content_remove(&mut self, id: ContentId) -> Result<(), ApplyError> {
        let content = self.content(id)?;
        if let Some(user) = user_of(self.state, id) {
            let ContentSpec { kind, name, .. } = &content.spec;
            return Err(ApplyError::ContentInUse { kind: *kind, name: name.clone(), user });
        }

        self.delete_content(&content);
        Ok(())
    }

    fn delete_content(&mut self, content: &Content) {
        self.state.contents.remove(&content.id);
        self.state.contents_by_name.remove(&content.spec.key());
        self.event(ObjectId::Content(content.id), EventKind::Removed);
    }

    /// Prunes the secrets and configs of specs that have left a history.
    ///
    /// The removal of a service prunes nothing, because `docker stack rm` fails if a version that
    /// it has listed disappears.
    pub(super) fn prune_versions<'a>(&mut self, specs: impl IntoIterator<Item = &'a Arc<TaskSpec>>) {
        for grant in specs.into_iter().flat_map(|spec| &spec.container.grants) {
            if let Ok(content) = self.content(grant.content) {
                self.prune_versions_of(&content, |it| it.spec.version().1 <= content.spec.version().1);
            }
        }
    }

    fn prune_versions_of(&mut self, content: &Content, is_due: impl Fn(&Content) -> bool) {
        if !prunes_versions(self.state) {
            return;
        }

        for version in unneeded_versions(self.state, &content.spec, is_due) {
            self.delete_content(&version);
        }
    }
}

/// A manager of version 0.3 would keep the versions, and compute a different state.
fn prunes_versions(state: &State) -> bool {
    state.needs >= Releases::SINCE
}

/// Returns the versions that the creation of `new` has not pruned because the cluster may have
/// managers of version 0.3. Its creator removes them with writes that those understand.
#[must_use]
pub fn unpruned_versions(state: &State, new: ContentId) -> Vec<Arc<Content>> {
    let Some(new) = state.content(new).filter(|_| !prunes_versions(state)) else { return Vec::new() };
    unneeded_versions(state, &new.spec, |it| has_awaited_first_use(it, new.meta.created_at))
}

fn has_awaited_first_use(version: &Content, now: Timestamp) -> bool {
    now.since(version.meta.created_at) >= FIRST_USE_TIME
}

fn unneeded_versions(
    state: &State,
    spec: &ContentSpec,
    is_due: impl Fn(&Content) -> bool,
) -> Vec<Arc<Content>> {
    let mut versions = earlier_versions(state, spec);
    versions.retain(|version| is_due(version) && !is_needed(state, version.id));
    versions
}

fn grants(spec: &TaskSpec, id: ContentId) -> bool {
    spec.container.grants.iter().any(|grant| grant.content == id)
}

/// Describes the service or the unfinished release that needs a secret or config.
fn user_of(state: &State, id: ContentId) -> Option<String> {
    let service = state.services().find(|service| grants(&service.spec.task, id));
    let object = ObjectId::Content(id);
    let name = service.map(|it| it.spec.name.clone());
    name.or_else(|| releases::user_of(state, object)).or_else(|| releases::updating_user_of(state, object))
}

/// Returns the versions of a secret or config except the newest, and the last one from a stack
/// file. After a manual rotation, that one shows whether the file has changed.
fn earlier_versions(state: &State, spec: &ContentSpec) -> Vec<Arc<Content>> {
    let mut versions = state.content_versions(spec.kind, spec.version().0);
    versions.retain(|it| stack_of(&it.spec.labels) == stack_of(&spec.labels));

    let deployed = versions.iter().find(|it| !it.spec.is_manual_rotation());
    let deployed = deployed.filter(|it| stack_of(&it.spec.labels).is_some()).map(|it| it.id);

    versions.into_iter().skip(1).filter(|it| Some(it.id) != deployed).cloned().collect()
}

/// Returns whether a task or a rollback needs a version.
fn is_needed(state: &State, id: ContentId) -> bool {
    let of_tasks = state.tasks().filter(|task| task.is_live()).map(|task| &task.spec);
    state.retained_specs().chain(of_tasks).any(|spec| grants(spec, id))
}
