//! Describes the revisions of objects and tasks, for pages, charts and logs.

use shoal_model::{AuditRecord, ObjectId, RolloutRole, Task};
use shoal_state::store::State;

use crate::ui::{Html, Tone, badge};

/// Describes a change, for example `revision 3: Image a -> b`.
pub(crate) fn description(change: &AuditRecord) -> String {
    let revision = change.revision.map(|revision| format!("revision {revision}: ")).unwrap_or_default();
    format!("{revision}{}", change.description)
}

/// Returns the number of the service revision with this spec version, if the history includes it.
pub(crate) fn revision(state: &State, service: ObjectId, spec_version: u64) -> Option<u32> {
    let earlier = state.changes(service).iter().filter(|change| change.version <= spec_version);
    earlier.rev().find_map(|change| change.revision)
}

/// Returns a task's revision and its role in a rollout, as markup and as text.
pub(crate) fn release(state: &State, task: &Task) -> (Html, String) {
    // A crashed canary keeps its role, but stopped tasks of earlier revisions have none.
    let rollout =
        state.rollout(task.service_id).filter(|it| task.is_live() || task.spec_version >= it.revision);
    let role = rollout.and_then(|rollout| rollout.role_of(task));
    let number = revision(state, ObjectId::Service(task.service_id), task.spec_version);
    let number = number.map(|number| format!("r{number}"));
    let role_badge = role.map(|role| match role {
        RolloutRole::Canary | RolloutRole::Green => badge(Tone::Info, role.as_str()),
        RolloutRole::Stable | RolloutRole::Blue => badge(Tone::Neutral, role.as_str()),
    });
    let text = format!("{} {}", role.map_or("", RolloutRole::as_str), number.as_deref().unwrap_or_default());
    (Html::join(number.map(Html::from).into_iter().chain(role_badge), " "), text.trim().to_owned())
}
