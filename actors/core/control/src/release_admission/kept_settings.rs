//! Keeps the backups and host names of a service when a rollback restores its older code.

use shoal_model::PublishedHost;
use shoal_model::labels::{
    Labels, REGISTRY, ROUTE, ROUTE_MIDDLEWARES, RollbackRule, VOLUME_BACKUP, VOLUME_DISPOSABLE,
};
use shoal_model::release::{Release, ReleaseService};
use shoal_state::store::State;

/// Edits the restored `labels`, so that all data that has backups continues to get them.
pub(super) fn keep_backups(current: &Labels, labels: &mut Labels) {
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
