//! Keeps the backups and host names of a stack's service through rollbacks and direct updates.

use shoal_model::labels::{
    CopyRule, Labels, REGISTRY, ROUTE, ROUTE_MIDDLEWARES, RollbackRule, Rules, VOLUME_BACKUP,
    VOLUME_DISPOSABLE, VOLUME_REPLICAS, stack_of,
};
use shoal_model::release::ProjectSettings;
use shoal_model::{PublishedHost, ServiceSpec};
use shoal_state::stacks::{self, addresses};
use shoal_state::store::State;

use super::error::AdmissionError;

/// Rejects an update that takes away a host name or a backup schedule that the stack stores. The next
/// release would bring it back.
pub(super) fn check_update(
    state: &State,
    old: &ServiceSpec,
    new: &ServiceSpec,
) -> Result<(), AdmissionError> {
    let Some((settings, key)) = stacks::settings_of(state, old) else { return Ok(()) };
    let stored = |label: &'static str, flag: String| Err(AdmissionError::StoredSetting { label, flag });

    let routes = settings.routes.get(key).and_then(|text| ROUTE.parse(text).ok()).unwrap_or_default();
    let has = |spec: &ServiceSpec, route| ROUTE.stored(&spec.labels).is_some_and(|all| all.contains(route));
    if let Some(lost) = routes.iter().find(|route| has(old, route) && !has(new, route)) {
        return stored(ROUTE.key, format!("--route {}=off", lost.address()));
    }

    let [before, after] = [old, new].map(|spec| spec.labels.get(VOLUME_BACKUP.key));
    if before.is_some() && before == settings.backup_of(key) && before != after {
        let owner = if after.is_some() || settings.backups.contains_key(key) {
            format!("{key}=")
        } else {
            String::new()
        };
        return stored(VOLUME_BACKUP.key, format!("--backup {owner}{}", after.map_or("off", String::as_str)));
    }
    Ok(())
}

/// Edits the spec that the rollback of one service restores, so that it respects its project.
pub(super) fn keep_for_service(state: &State, current: &ServiceSpec, restored: &mut ServiceSpec) {
    let Some((settings, key)) = stacks::settings_of(state, current) else { return };
    let releases = state.releases().of_stack(stack_of(&current.labels).unwrap_or_default());

    for earlier in releases.filter_map(|it| it.project.as_ref()) {
        drop_withdrawn(earlier, &settings, key, &current.labels, &mut restored.labels);
    }
    keep_backups(&current.labels, &mut restored.labels);

    if let Some(routes) = settings.routes.get(key).and_then(|text| ROUTE.parse(text).ok()) {
        // A host name that was added directly is undone like any other change.
        let mut taken = Vec::from_iter(addresses(current));
        taken.retain(|address| routes.iter().all(|it| it.address() != *address));
        taken.extend(addresses(restored));
        keep_routes(&current.labels, &mut restored.labels, &taken);
    }
}

/// Removes the host names and backups that `restored` has from `earlier` settings, and that a user
/// has turned off since.
pub(crate) fn drop_withdrawn(
    earlier: &ProjectSettings,
    now: &ProjectSettings,
    key: &str,
    current: &Labels,
    restored: &mut Labels,
) {
    let is_from =
        |value: Option<&String>, label, labels: &Labels| value.is_some() && value == labels.get(label);

    if is_from(earlier.routes.get(key), ROUTE.key, restored) {
        let wanted = now.routes.values().chain(current.get(ROUTE.key)).filter_map(|it| ROUTE.parse(it).ok());
        let wanted = Vec::from_iter(wanted.flatten().map(|route| route.address()));

        let mut routes = ROUTE.stored(restored).unwrap_or_default();
        routes.retain(|route| wanted.contains(&route.address()));
        set_routes(restored, &routes);

        if routes.is_empty() && !ROUTE.is_set(current) {
            restored.retain(|label, _| label.strip_prefix(ROUTE.key).is_none_or(|it| !it.starts_with('.')));
        }
    }

    if is_from(earlier.backup_of(key), VOLUME_BACKUP.key, restored)
        && now.backup_of(key).is_none()
        && !VOLUME_BACKUP.is_set(current)
    {
        let has_replicas = VOLUME_REPLICAS.stored_or_default(restored) > 0;
        let stays = |rules: Rules| {
            rules.rollbacks == RollbackRule::Restore || has_replicas && rules.copies == CopyRule::IfProtected
        };
        restored.retain(|label, _| Rules::of(label).is_none_or(stays));
    }
}

fn set_routes(labels: &mut Labels, routes: &[PublishedHost]) {
    let text = Vec::from_iter(routes.iter().map(ToString::to_string)).join(",");

    labels.remove(ROUTE.key);
    labels.extend((!routes.is_empty()).then(|| (ROUTE.key.to_owned(), text)));
}

/// Edits the restored `labels`, so that all data that has backups continues to get them.
pub(crate) fn keep_backups(current: &Labels, labels: &mut Labels) {
    if !VOLUME_BACKUP.is_set(current) {
        return;
    }

    if !VOLUME_BACKUP.is_set(labels) {
        copy_labels(RollbackRule::FillIn, current, labels);
    }
    copy_labels(RollbackRule::Keep, current, labels);

    // Backups omit disposable volumes.
    let is_still_disposable = |item: &&str| VOLUME_DISPOSABLE.items(current).any(|it| it == *item);
    let kept = Vec::from_iter(VOLUME_DISPOSABLE.items(labels).filter(is_still_disposable));
    if kept.is_empty() {
        labels.remove(VOLUME_DISPOSABLE.key);
    } else if kept.len() < VOLUME_DISPOSABLE.items(labels).count() {
        let list = kept.join(",");
        labels.insert(VOLUME_DISPOSABLE.key.to_owned(), list);
    }
}

fn copy_labels(rule: RollbackRule, from: &Labels, to: &mut Labels) {
    let entries = REGISTRY.iter().filter(|entry| entry.rules.is_some_and(|it| it.rollbacks == rule));
    for key in entries.map(|entry| entry.key) {
        to.remove(key);
        to.extend(from.get(key).map(|value| (key.to_owned(), value.clone())));
    }
}

/// Adds the current routes whose addresses are not `taken`. The others return to the service and port
/// of the older code.
pub(crate) fn keep_routes(current: &Labels, restored: &mut Labels, taken: &[String]) {
    // A middleware may restrict access, so a route never stays without it.
    if ROUTE_MIDDLEWARES.items(current).any(|name| ROUTE_MIDDLEWARES.items(restored).all(|it| it != name)) {
        return;
    }

    let mut kept = ROUTE.stored(current).unwrap_or_default();
    kept.retain(|route| !taken.contains(&route.address()));

    if !kept.is_empty() {
        let earlier = ROUTE.stored(restored).unwrap_or_default();
        set_routes(restored, &[earlier, kept].concat());
    }
}
