//! Decides which versions of secrets a rollback deploys.
//!
//! A secret is usually rotated together with something outside the cluster, such as a database's
//! password, so an old version no longer works. A rollback therefore keeps the version in use,
//! unless the rotation is the change that it undoes. Configs return with the code.

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_model::labels::stack_of;
use shoal_model::release::ReleasePhase;
use shoal_model::{Content, ContentKind, Grant, ObjectId, ServiceSpec, TaskSpec, needs_new_containers};

use crate::releases;
use crate::store::State;

/// What a rollback returns to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// An earlier revision. The rollback undoes a rotation if it returns to the preceding revision,
    /// or passes only rotations.
    Service,
    /// An earlier release. The rollback undoes only a rotation that the latest release has made.
    Stack,
}

/// Returns the spec that a rollback from `current` to `target` deploys. `current` is `None` if the
/// rollback creates the service again.
#[must_use]
pub fn restored_spec(
    state: &State,
    current: Option<&ServiceSpec>,
    target: &ServiceSpec,
    scope: Scope,
) -> ServiceSpec {
    with_secrets(target, |grant| {
        let later = later_versions(state, current, grant);
        let kept = match scope {
            Scope::Service if undoes_latest_revisions(state, target) => None,
            Scope::Stack if precedes_latest_release(state, target, grant) => {
                later.iter().find(|version| version.spec.is_manual_rotation())
            }
            Scope::Service | Scope::Stack => later.first(),
        };
        kept.copied()
    })
}

/// Returns the spec of a release with the secrets that users have rotated since its submission.
#[must_use]
pub fn with_manual_rotations(
    state: &State,
    current: Option<&ServiceSpec>,
    spec: &ServiceSpec,
) -> ServiceSpec {
    with_secrets(spec, |grant| {
        let later = later_versions(state, current, grant);
        later.iter().find(|version| version.spec.is_manual_rotation()).copied()
    })
}

/// Returns a notice that names the secrets which `restored` has kept instead of those of `target`.
#[must_use]
pub fn kept_secrets_warning(target: &TaskSpec, restored: &ServiceSpec) -> Option<String> {
    let pairs = target.container.grants.iter().zip(&restored.task.container.grants);
    let names: Vec<_> = pairs.filter(|(old, new)| old != new).map(|(_, new)| new.name.as_str()).collect();

    (!names.is_empty())
        .then(|| format!("{} keeps the secrets that were rotated since: {}", restored.name, names.join(", ")))
}

/// Applies the labels that were added, changed or removed between `before` and `now` to `labels`.
#[must_use]
pub fn with_label_changes(
    mut labels: BTreeMap<String, String>,
    before: &BTreeMap<String, String>,
    now: &BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    labels.retain(|key, _| now.contains_key(key) || !before.contains_key(key));
    let changed = now.iter().filter(|(key, value)| before.get(*key) != Some(value));
    labels.extend(changed.map(|(key, value)| (key.clone(), value.clone())));
    labels
}

/// Replaces each secret for which `choose` returns another version.
fn with_secrets<'a>(spec: &ServiceSpec, choose: impl Fn(&Grant) -> Option<&'a Arc<Content>>) -> ServiceSpec {
    let mut result = spec.clone();
    for (position, grant) in spec.task.container.grants.iter().enumerate() {
        if grant.kind == ContentKind::Secret
            && let Some(version) = choose(grant)
        {
            // The API stores the version's name too, and any difference would replace the tasks.
            Arc::make_mut(&mut result.task).container.grants[position] =
                Grant { content: version.id, name: version.spec.name.clone(), ..grant.clone() };
        }
    }
    result
}

/// Returns the versions that have followed a grant's, newest first. If `current` has the secret,
/// they start at its version, because a later rotation may have been undone.
fn later_versions<'a>(
    state: &'a State,
    current: Option<&ServiceSpec>,
    grant: &Grant,
) -> Vec<&'a Arc<Content>> {
    // A version that has been removed is replaced only if the service still has the secret.
    let own = state.content(grant.content);
    let (name, number) = own.map_or((grant.name.as_str(), 1), |own| own.spec.version());
    let mut versions = state.content_versions(grant.kind, name);
    // Another stack can have a secret with a matching name.
    versions.retain(|it| own.is_none_or(|own| stack_of(&own.spec.labels) == stack_of(&it.spec.labels)));

    let mounted = current.map_or(&[][..], |spec| &spec.task.container.grants);
    let mounted = mounted.iter().find(|other| other.path() == grant.path());
    let in_use = mounted.and_then(|mounted| versions.iter().position(|it| it.id == mounted.content));

    if own.is_none() && in_use.is_none() {
        return Vec::new();
    }

    versions.drain(..in_use.unwrap_or(0));
    versions.retain(|version| version.spec.version().1 > number);
    versions
}

/// Returns whether `target` is the revision before the current one, or only rotations followed it.
fn undoes_latest_revisions(state: &State, target: &ServiceSpec) -> bool {
    let Some(service) = state.service_named(&target.name) else { return false };
    let current = &service.spec.task;
    let is_target = |task: &Arc<TaskSpec>| !needs_new_containers(task, &target.task);

    // A large service has a previous spec, but no retained revisions.
    let revisions = state.revisions(service.id).rev().map(|(_, task)| task);
    let all = revisions.chain(service.previous_spec.iter().map(|spec| &spec.task));
    let earlier: Vec<_> = all.skip_while(|task| !needs_new_containers(task, current)).collect();

    let is_rotation =
        |task: &&Arc<TaskSpec>| !needs_new_containers(&without_grants(task), &without_grants(current));
    earlier.first().copied().is_some_and(is_target)
        || earlier.iter().copied().take_while(is_rotation).any(is_target)
}

fn without_grants(task: &TaskSpec) -> TaskSpec {
    let mut task = task.clone();
    task.container.grants.clear();
    task
}

/// Returns whether the stack still had a grant's version before its latest release.
fn precedes_latest_release(state: &State, spec: &ServiceSpec, grant: &Grant) -> bool {
    let all = state.releases.of_stack(stack_of(&spec.labels).unwrap_or_default());
    let deployed =
        all.filter(|it| it.status.started_at.is_some() && it.status.phase != ReleasePhase::RolledBack);

    let previous = deployed.rev().skip(1).find(|it| it.status.phase == ReleasePhase::Succeeded);
    previous.is_some_and(|previous| releases::uses(previous, ObjectId::Content(grant.content)))
}
