//! Finds the migrations that a restore undoes.

use std::collections::BTreeSet;

use shoal_model::Timestamp;
use shoal_model::labels::stack_of;
use shoal_model::release::{Origin, Release, ReleasePhase, StepChange, StepKind, StepPhase, StepStatus};
use shoal_model::version::ShoalVersion;

use super::{ReleaseWrite, RestoredData};
use crate::store::{State, Write};

/// Returns when the migrations of a stack have last run, or may have.
fn migrated_at(state: &State, stack: &str) -> Option<Timestamp> {
    let releases = || state.releases.of_stack(stack);
    let has_run = |release: &Release, step: &StepStatus| {
        let is_job = release.service_named(&step.service).is_some_and(|it| it.spec.mode.is_job());
        let is_migration = matches!(step.kind, StepKind::PreStart(_)) || is_job;
        is_migration && step.change != StepChange::Unchanged && step.phase != StepPhase::Skipped
    };

    let steps = releases().flat_map(|it| it.status.steps.iter().filter(move |step| has_run(it, step)));
    let last_run = steps.map(|step| step.ended_at.unwrap_or(Timestamp(u64::MAX))).max();

    // The release that has run them may no longer be retained.
    let first = releases().find(|release| release.services.iter().any(|it| it.has_migrations()))?;
    Some(last_run.unwrap_or(first.meta.created_at))
}

/// Returns the stacks that use `volume`, and whose migrations have run after `data_at`.
#[must_use]
pub fn migrated_since<'a>(state: &'a State, volume: &str, data_at: Timestamp) -> BTreeSet<&'a str> {
    let users = state.volume(volume).into_iter().flat_map(|volume| volume.pins.keys());
    let stacks = users.filter_map(|name| stack_of(&state.service_named(name)?.spec.labels));

    stacks.filter(|stack| migrated_at(state, stack).is_some_and(|at| at > data_at)).collect()
}

/// Returns the write that reports data from a backup in a volume, if all managers can read it.
#[must_use]
pub fn data_restored(state: &State, volume: &str, at: Timestamp) -> Option<Write> {
    let write = ReleaseWrite::DataRestored(RestoredData { volume: volume.to_owned(), at });
    (state.needs() >= ShoalVersion::new(0, 5)).then(|| write.into())
}

/// Returns the volume whose restore has undone migrations of a stack, unless a deployment has succeeded
/// since.
#[must_use]
pub fn undone_migrations<'a>(state: &'a State, stack: &str) -> Option<&'a str> {
    for release in state.releases.of_stack(stack).rev() {
        if let Some(volume) = &release.status.restored_volume {
            return Some(volume);
        }
        if release.status.phase == ReleasePhase::Succeeded && release.origin == Origin::Deploy {
            break;
        }
    }
    None
}
