//! Finds the volumes of removed previews. Their pins and copies are the only record of the pending
//! deletion, which therefore survives a change of leader and waits for a node that is down.

use std::collections::BTreeSet;

use shoal_model::Volume;

use super::volumes;
use crate::store::{ApplyError, State};
use crate::tables::tenancy::Tenant;

/// A volume that only a removed preview has used, and that no tenant is granted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Leftover<'a> {
    pub stack: &'a str,
    pub volume: &'a str,
}

/// Returns the leftovers of all previews.
#[must_use]
pub fn leftovers(state: &State) -> Vec<Leftover<'_>> {
    let tenants = state.tenants.iter().filter(|tenant| tenant.previews.is_some());
    tenants.flat_map(|tenant| leftovers_of(state, tenant)).collect()
}

fn leftovers_of<'a>(state: &'a State, tenant: &'a Tenant) -> Vec<Leftover<'a>> {
    let with_services: BTreeSet<&str> =
        state.services().filter_map(|service| tenant.preview_of(&service.spec.name)).collect();

    let mut found = Vec::new();
    for (name, volume) in volumes::starting_with(state, tenant.name.clone()) {
        let Some(stack) = tenant.preview_of(name) else { continue };

        let is_removed = !with_services.contains(stack) && state.releases.latest(stack).is_none();
        if is_removed && is_used_only_by(tenant, stack, volume) && !is_granted(state, name) {
            found.push(Leftover { stack, volume: name });
        }
    }
    found
}

/// A volume that no service has used yet may have been imported for the first release.
fn is_used_only_by(tenant: &Tenant, stack: &str, volume: &Volume) -> bool {
    let creators = volume.copies.values().filter_map(|copy| copy.created_by.as_ref());
    let mut users = volume.pins.keys().chain(creators).filter(|service| !service.is_empty()).peekable();

    users.peek().is_some() && users.all(|service| tenant.preview_of(service) == Some(stack))
}

fn is_granted(state: &State, volume: &str) -> bool {
    let mut grants = state.tenants.iter().flat_map(volumes::granted);
    grants.any(|grant| volumes::recorded(state, grant).any(|(name, _)| name == volume))
}

/// Requires that a new service does not revive a preview with pinned leftovers. It would find only
/// a part of its data, or lose new data to a deletion that is under way.
pub(crate) fn check_revival(state: &State, service: &str) -> Result<(), ApplyError> {
    let Some(tenant) = state.tenants.reserving(service) else { return Ok(()) };
    let Some(stack) = tenant.preview_of(service) else { return Ok(()) };

    for leftover in leftovers_of(state, tenant).into_iter().filter(|it| it.stack == stack) {
        if let Some(pin) = state.volume(leftover.volume).and_then(|it| it.pins.values().next()) {
            return Err(ApplyError::BeingRemoved(format!(
                "preview stack {stack} is still being removed: wait until node {} has deleted volume {}, \
                 or choose another name",
                pin.hostname, leftover.volume
            )));
        }
    }
    Ok(())
}
