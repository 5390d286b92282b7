//! Keeps the backups and host names of a service when a rollback restores its older code.

use shoal_model::PublishedHost;
use shoal_model::labels::{
    Labels, ROUTE, ROUTE_MIDDLEWARES, VOLUME_AFTER, VOLUME_BACKUP, VOLUME_BACKUP_KEEP, VOLUME_BEFORE,
    VOLUME_COMMAND_TIMEOUT, VOLUME_DISPOSABLE, VOLUME_DRILL, VOLUME_DRILL_COMMAND, VOLUME_DRILL_TIMEOUT,
    VOLUME_PAUSE,
};
use shoal_model::release::{Release, ReleaseService};
use shoal_state::store::State;

/// Includes the retention, because an earlier one could delete existing backups.
const BACKUP_SCHEDULE: [&str; 2] = [VOLUME_BACKUP.key, VOLUME_BACKUP_KEEP.key];
/// These depend on the image, so an earlier release with backups has more suitable ones.
const BACKUP_PROCEDURE: [&str; 7] = [
    VOLUME_PAUSE.key,
    VOLUME_BEFORE.key,
    VOLUME_AFTER.key,
    VOLUME_COMMAND_TIMEOUT.key,
    VOLUME_DRILL.key,
    VOLUME_DRILL_COMMAND.key,
    VOLUME_DRILL_TIMEOUT.key,
];

/// Edits the restored `labels`, so that all data that has backups continues to get them.
pub(super) fn keep_backups(current: &Labels, labels: &mut Labels) {
    if !VOLUME_BACKUP.is_set(current) {
        return;
    }

    if !VOLUME_BACKUP.is_set(labels) {
        copy_labels(&BACKUP_PROCEDURE, current, labels);
    }
    copy_labels(&BACKUP_SCHEDULE, current, labels);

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

fn copy_labels(keys: &[&str], from: &Labels, to: &mut Labels) {
    for &key in keys {
        to.remove(key);
        to.extend(from.get(key).map(|value| (key.to_owned(), value.clone())));
    }
}

/// Adds the current routes whose addresses no service of `target` has. The others return to the
/// service and port of the older code.
pub(super) fn keep_routes(current: &Labels, restored: &mut Labels, target: &Release) {
    // A middleware may restrict access, so a route never stays without it.
    if ROUTE_MIDDLEWARES.items(current).any(|name| ROUTE_MIDDLEWARES.items(restored).all(|it| it != name)) {
        return;
    }

    let taken: Vec<_> = target.services.iter().flat_map(|it| addresses(&it.spec.labels)).collect();
    let mut kept = ROUTE.stored(current).unwrap_or_default();
    kept.retain(|route| !taken.contains(&route.address()));

    if !kept.is_empty() {
        let earlier = ROUTE.items(restored).map(str::to_owned);
        let routes: Vec<_> = earlier.chain(kept.iter().map(ToString::to_string)).collect();
        restored.insert(ROUTE.key.to_owned(), routes.join(","));
    }
}

pub(super) fn lost_routes_warning(state: &State, service: &ReleaseService) -> Option<String> {
    let restored = addresses(&service.spec.labels);
    let mut lost = addresses(&state.service_named(&service.spec.name)?.spec.labels);
    lost.retain(|address| !restored.contains(address));

    (!lost.is_empty())
        .then(|| format!("{} no longer serves {}, as in that release", service.key, lost.join(", ")))
}

fn addresses(labels: &Labels) -> Vec<String> {
    ROUTE.stored(labels).unwrap_or_default().iter().map(PublishedHost::address).collect()
}
