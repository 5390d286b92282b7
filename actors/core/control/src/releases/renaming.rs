//! Lets a project's new service take over from one that the release removes, as after a renaming.
//!
//! The old service is removed first. Its node then holds the new task until the old one has stopped
//! writing. A node does that only for a volume, so admission rejects other data.

use std::collections::BTreeSet;

use shoal_model::labels::Storage;
use shoal_model::release::{Release, StepChange, StepKind};
use shoal_model::{Service, ServiceId, ServiceSpec, Slot, VolumeScope};
use shoal_state::store::State;

use super::reversal::has_data;

/// Returns whether `new` is created only after the removal of `old`.
pub(super) fn succeeds(state: &State, release: &Release, new: &ServiceSpec, old: &ServiceSpec) -> bool {
    release.project.is_some() && state.service_named(&new.name).is_none() && are_rivals(new, old)
}

/// Returns whether a service that the release has created in place of `old` still exists.
pub(super) fn has_successor(state: &State, release: &Release, old: &ServiceSpec) -> bool {
    let steps = release.status.steps.iter();
    let created = steps.filter(|it| it.kind == StepKind::Deploy && it.change == StepChange::Created);
    let mut services = created.filter_map(|step| state.service_named(&step.service));

    release.project.is_some() && services.any(|new| are_rivals(&new.spec, old))
}

/// Returns whether a rollback may remove `old`, because it has no data that no other service continues.
pub(crate) fn leaves_no_data(state: &State, release: &Release, old: &Service) -> bool {
    let written = written_volumes(&old.spec);
    let takes_over = |new: &ServiceSpec| {
        succeeds(state, release, new, &old.spec) && written_volumes(new).is_superset(&written)
    };

    !has_data(state, old) || !written.is_empty() && release.services.iter().any(|new| takes_over(&new.spec))
}

/// Returns whether the release can pass `volume` from an omitted service to `new`. Tasks on different nodes
/// would not wait for each other.
pub(crate) fn can_hand_over(state: &State, release: &Release, new: &ServiceSpec, volume: &str) -> bool {
    let mut copies = state.volume(volume).into_iter().flat_map(|it| it.copies.values());

    release.prune
        && written_volumes(new).contains(volume)
        && copies.all(|copy| copy.scope == VolumeScope::Local)
}

fn are_rivals(new: &ServiceSpec, old: &ServiceSpec) -> bool {
    !written_volumes(new).is_disjoint(&written_volumes(old))
        || new.task.static_addresses.iter().any(|it| old.task.static_addresses.contains(it))
}

fn written_volumes(spec: &ServiceSpec) -> BTreeSet<String> {
    let volumes = Storage::of_slot(ServiceId::default(), spec, Slot::Replica(1)).volumes;
    volumes.into_iter().filter(|it| it.is_writable).map(|it| it.name).collect()
}
