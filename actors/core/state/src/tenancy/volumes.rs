//! Finds the volumes that the mounts, prefixes and grants of a tenant refer to.

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_model::{Mount, MountKind, TaskSpec, Volume, VolumeScope};

use crate::store::State;
use crate::tables::tenancy::{SLOT_TEMPLATE, Tenant, TenantGrant};

/// Returns the mounts of named volumes.
pub(super) fn named_mounts(task: &TaskSpec) -> impl Iterator<Item = &Mount> {
    task.container.mounts.iter().filter(|it| it.kind == MountKind::Volume && !it.source.is_empty())
}

/// Returns the names of the granted volumes. They can contain [`SLOT_TEMPLATE`].
pub(super) fn granted(tenant: &Tenant) -> impl Iterator<Item = &String> {
    tenant.grants.iter().filter_map(|grant| match grant {
        TenantGrant::Volume(name) => Some(name),
        _ => None,
    })
}

/// Returns the part of a volume's name before [`SLOT_TEMPLATE`], or all of a name without it.
pub(super) fn literal_start(name: &str) -> &str {
    name.split_once(SLOT_TEMPLATE).map_or(name, |(start, _)| start)
}

/// Returns the volumes whose names start with `start`, by name.
pub(super) fn starting_with(state: &State, start: String) -> impl Iterator<Item = (&String, &Arc<Volume>)> {
    state.volumes.range(start.clone()..).take_while(move |(name, _)| name.starts_with(&start))
}

/// Returns the names of the volumes that have the prefix of one of the tenant's stacks or previews.
pub(super) fn with_prefix_of<'a>(state: &'a State, tenant: &Tenant) -> BTreeSet<&'a str> {
    let of_stacks = tenant.stacks.iter().flat_map(|stack| starting_with(state, format!("{stack}_")));
    let similar = tenant.preview_prefix().into_iter().flat_map(|prefix| starting_with(state, prefix));
    let of_previews = similar.filter(|(name, _)| tenant.preview_of(name).is_some());

    of_stacks.chain(of_previews).map(|(name, _)| name.as_str()).collect()
}

/// Returns the existing volumes that the source of a mount can stand for, by name.
pub(super) fn recorded<'a>(
    state: &'a State,
    source: &'a str,
) -> impl Iterator<Item = (&'a String, &'a Arc<Volume>)> {
    let candidates = starting_with(state, literal_start(source).to_owned());

    candidates.filter(move |(name, _)| match source.split_once(SLOT_TEMPLATE) {
        Some((_, end)) => name.ends_with(end),
        None => *name == source,
    })
}

/// Returns whether a mount can use a volume whose data is outside the engine, such as a host path.
pub(super) fn is_external(state: &State, source: &str) -> bool {
    let mut copies = recorded(state, source).flat_map(|(_, volume)| volume.copies.values());
    copies.any(|copy| copy.scope == VolumeScope::Shared)
}
