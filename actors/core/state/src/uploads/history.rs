//! The uploads that are only kept for later use, and the part of them that fits on a disk.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_model::labels::stack_of;
use shoal_model::release::{Release, ReleasePhase};
use shoal_model::{Digest, Upload, UploadRef};

use super::{holders, of_release, of_service, owner_of, uses};
use crate::releases::undone_migrations;
use crate::stacks::has_left_services;
use crate::store::State;

/// Returns the uploads that no task, no release in progress and no default rollback needs, which a manager
/// can therefore remove. One that a client may still put into a release is not among them.
#[must_use]
pub fn history(state: &State) -> Vec<&Arc<Upload>> {
    let (needed, uses) = (needed(state), uses(state));
    let is_history = |upload: &&Arc<Upload>| {
        let key = (upload.stack.as_str(), upload.image);

        // Other releases can overtake a deployment, so an unused upload must predate all of them.
        let mut releases = state.releases.of_stack(&upload.stack);
        let later = if uses.contains(&key) { releases.next_back() } else { releases.next() };
        later.is_some_and(|release| upload.renewed_at < release.meta.created_at) && !needed.contains(&key)
    };

    state.uploads.iter().filter(is_history).collect()
}

/// Returns the uploads that no task is about to use, and that an engine could fetch again.
#[must_use]
pub fn cached(state: &State) -> Vec<&Arc<Upload>> {
    let tasks = state.tasks().filter(|task| task.occupies_node()).map(|task| &task.spec);
    let specs = state.services().map(|service| &service.spec.task).chain(tasks);
    let mut current: BTreeSet<_> = specs.flat_map(|spec| spec.container.uploads()).collect();

    // The containers of a release that has just failed show the cause.
    let latest = state.releases.stacks().filter_map(|stack| state.releases.latest(stack));
    current.extend(state.releases.unfinished().chain(latest).flat_map(|release| of_release(release)));

    let idle = state.uploads.iter().filter(|upload| !current.contains(&upload.image));
    idle.filter(|upload| holders(state, upload).next().is_some()).collect()
}

fn needed(state: &State) -> BTreeSet<(&str, UploadRef)> {
    let mut needed = BTreeSet::new();

    for service in state.services() {
        let Some(stack) = stack_of(&service.spec.labels) else { continue };
        needed.extend(of_service(state, service).map(|image| (stack, image)));
    }
    for stack in state.releases.stacks() {
        let images = kept_releases(state, stack).flat_map(|release| of_release(release));
        needed.extend(images.map(|image| (stack, image)));
    }
    needed
}

/// Returns the releases of a stack that stay, however little space there is.
fn kept_releases<'a>(state: &'a State, stack: &str) -> impl Iterator<Item = &'a Arc<Release>> + use<'a> {
    let all = || state.releases.of_stack(stack);
    let successful = || all().rev().filter(|it| it.status.phase == ReleasePhase::Succeeded);
    let mut evictable: BTreeSet<_> = state.releases.evictable(stack).map(|release| release.id).collect();

    // A rollback skips the releases that would change nothing.
    let live = successful().next();
    let images = |release: &Release| BTreeSet::from_iter(of_release(release));
    let previous = live.and_then(|live| successful().find(|it| images(it) != images(live)));

    // These releases are the only record of a condition that lasts.
    let restored = all().rfind(|it| it.status.restored_volume.is_some());
    let restored = restored.filter(|_| undone_migrations(state, stack).is_some());
    let incomplete = all().filter(|it| {
        live.is_none_or(|live| it.number > live.number) && has_left_services(it)
            || it.status.unpinned_volumes.iter().any(|volume| state.volume(volume).is_some())
    });

    for release in previous.into_iter().chain(restored).chain(incomplete) {
        evictable.remove(&release.id);
    }
    all().filter(move |release| !evictable.contains(&release.id))
}

/// Returns those of the `removable` uploads that exceed `bytes_max` on a disk. `is_present` selects
/// the uploads on that disk.
///
/// A layer counts once, and not at all if a needed upload has it. Each stack keeps its newest
/// uploads. The limit is divided by max-min fairness, so that large images do not displace the small
/// ones of another owner, or of another stack.
#[must_use]
pub fn excess<'a>(
    state: &'a State,
    mut removable: Vec<&'a Arc<Upload>>,
    bytes_max: u64,
    is_present: impl Fn(&Upload) -> bool,
) -> Vec<&'a Arc<Upload>> {
    removable.retain(|upload| is_present(upload));
    removable.sort_by_key(|upload| Reverse(upload.renewed_at));

    let keys: BTreeSet<_> = removable.iter().map(|it| (&it.stack, it.image)).collect();
    let needed = state.uploads.iter().filter(|it| is_present(it) && !keys.contains(&(&it.stack, it.image)));
    let mut counted: BTreeSet<Digest> = needed.flat_map(|it| &it.layers).map(|it| it.digest).collect();

    let mut costs = Vec::new();
    for upload in removable {
        let new_layers = upload.layers.iter().filter(|layer| counted.insert(layer.digest));
        let bytes = new_layers.map(|layer| layer.size).fold(0, u64::saturating_add);
        costs.push(Cost { upload, bytes, rank: 0 });
    }
    sort_fairly(&mut costs, |upload| Some(upload.stack.as_str()));
    sort_fairly(&mut costs, |upload| owner_of(state, &upload.stack));

    let mut remaining = bytes_max;
    let mut full_stacks = BTreeSet::new();
    let mut excess = Vec::new();
    for Cost { upload, bytes, .. } in costs {
        if bytes <= remaining && !full_stacks.contains(&upload.stack) {
            remaining -= bytes;
        } else {
            full_stacks.insert(&upload.stack);
            excess.push(upload);
        }
    }
    excess
}

/// Orders the uploads by the space that their group has taken up to them. Each group keeps its order.
fn sort_fairly<'a>(costs: &mut [Cost<'a>], group_of: impl Fn(&'a Upload) -> Option<&'a str>) {
    let mut usage = BTreeMap::new();
    for cost in costs.iter_mut() {
        let used: &mut u64 = usage.entry(group_of(cost.upload)).or_default();
        *used = used.saturating_add(cost.bytes);
        cost.rank = *used;
    }
    costs.sort_by_key(|cost| cost.rank);
}

/// The space that keeping an upload takes.
struct Cost<'a> {
    upload: &'a Arc<Upload>,
    bytes: u64,
    rank: u64,
}
