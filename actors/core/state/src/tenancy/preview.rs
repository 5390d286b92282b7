//! Lists a tenant's previews, and limits their number. A preview has no record of its own: it exists
//! while its stack has an object, a release or an upload.

use std::collections::{BTreeMap, BTreeSet};

use shoal_model::Timestamp;

use super::error::{ConflictCause, Denial};
use super::leftovers::leftovers;
use super::objects::describe;
use crate::store::{ApplyError, State};
use crate::tables::tenancy::Tenant;

/// A temporary copy of a stack.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Preview {
    pub name: String,
    pub stack: String,
    /// The end of the lifetime, which starts with the latest release. Without one, it starts with
    /// the newest object or upload.
    pub expires_at: Timestamp,
}

/// Returns the previews of a tenant, ordered by name.
#[must_use]
pub fn previews(state: &State, tenant: &Tenant) -> Vec<Preview> {
    let Some(settings) = &tenant.previews else { return Vec::new() };

    let objects = state.tenants.objects(&tenant.name).filter_map(|object| {
        let stack = tenant.preview_of(describe(state, object)?.name)?;
        Some((stack, state.meta(object)?.created_at))
    });
    let uploads = state.uploads.iter().map(|upload| (upload.stack.as_str(), upload.renewed_at));

    let mut starts: BTreeMap<&str, Timestamp> = BTreeMap::new();
    for (stack, at) in objects.chain(uploads) {
        let start = starts.entry(stack).or_insert(at);
        *start = at.max(*start);
    }

    let released = state.releases.stacks().filter(|stack| tenant.has_stack(stack));
    for release in released.filter_map(|stack| state.releases.latest(stack)) {
        starts.insert(&release.stack, release.meta.created_at);
    }

    let preview = |(stack, start): (&str, Timestamp)| {
        let name = tenant.preview_name(stack)?.to_owned();
        Some(Preview { name, stack: stack.to_owned(), expires_at: start.plus(settings.lifetime) })
    };
    starts.into_iter().filter_map(preview).collect()
}

/// Returns the stacks of a tenant, including those of its current previews.
pub(super) fn stacks_of(state: &State, tenant: &Tenant) -> BTreeSet<String> {
    let of_previews = previews(state, tenant).into_iter().map(|preview| preview.stack);
    of_previews.chain(tenant.stacks.iter().cloned()).collect()
}

/// Rejects a new preview above the maximum. Existing ones can be changed after it was lowered.
pub(super) fn check_count(before: &State, after: &State, tenant: &Tenant) -> Result<(), ApplyError> {
    let Some(settings) = &tenant.previews else { return Ok(()) };

    let count = previews(after, tenant).len();
    if count > settings.count_max as usize && count > previews(before, tenant).len() {
        let parent = settings.parent.clone();
        return Err(Denial::TooManyPreviews { parent, count_max: settings.count_max }.into());
    }
    Ok(())
}

/// Requires that a tenant keeps its purpose, and that no preview outlives it. Nothing would remove
/// that preview.
pub(crate) fn check_preview_change(state: &State, old: &Tenant, new: &Tenant) -> Result<(), ConflictCause> {
    if !new.stacks.is_empty() {
        let is_same_kind = old.previews.is_some() == new.previews.is_some();
        let is_allowed = is_same_kind && (old.previews.is_none() || old.stacks == new.stacks);
        return if is_allowed { Ok(()) } else { Err(ConflictCause::MixedWithPreviews) };
    }

    let Some(settings) = &old.previews else { return Ok(()) };
    let names: Vec<_> = previews(state, old).into_iter().map(|preview| preview.name).collect();
    if !names.is_empty() {
        return Err(ConflictCause::HasPreviews { parent: settings.parent.clone(), names });
    }

    if let Some(left) = leftovers(state).into_iter().find(|it| old.has_stack(it.stack)) {
        return Err(ConflictCause::HasPreviewVolume { volume: left.volume.to_owned() });
    }

    // They usually deploy the parent too, so removing them is not the remedy.
    let users = state.users_of(&old.name);
    if users.is_empty() { Ok(()) } else { Err(ConflictCause::HasPreviewUsers { users }) }
}
