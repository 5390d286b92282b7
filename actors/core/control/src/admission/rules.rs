//! The checks of a spec against the service's current spec and the rest of the state.

use std::mem::discriminant;
use std::net::IpAddr;
use std::sync::Arc;

use shoal_model::labels::{ROUTE, STATIC_ADDRESSES, ServiceSettings, has_routes};
use shoal_model::{Pool, Service, ServiceId, ServiceSpec, Task};
use shoal_state::store::State;
use shoal_state::{catalog, tenancy};

use super::error::AdmissionError;

type Checked = Result<(), AdmissionError>;

pub(super) fn check_same_kind(old: &ServiceSpec, new: &ServiceSpec) -> Checked {
    if old.name != new.name {
        return Err(AdmissionError::Renamed);
    }
    if discriminant(&old.mode) != discriminant(&new.mode) {
        return Err(AdmissionError::ModeChanged);
    }
    Ok(())
}

/// Rejects an update that adds a constraint while keeping one that contradicts it, because no node
/// could run the service.
///
/// This usually means that `--constraint-rm` had no effect: the Docker CLI matches the exact text,
/// but specs without a stored `Notation` show constraints without their original spaces.
pub(super) fn check_constraints(old: &ServiceSpec, new: &ServiceSpec) -> Checked {
    if !old.task.notation.is_empty() {
        return Ok(());
    }
    let before = &old.task.placement.constraints;
    let (kept, added): (Vec<_>, Vec<_>) =
        new.task.placement.constraints.iter().partition(|it| before.contains(it));
    let missed = kept.iter().find(|kept| added.iter().any(|added| added.contradicts(kept)));
    missed.map_or(Ok(()), |missed| Err(AdmissionError::Contradiction(missed.to_string())))
}

/// Rejects invalid and conflicting routes, and settings that depend on traffic which Traefik hides.
pub(super) fn check_routes(state: &State, id: ServiceId, spec: &ServiceSpec) -> Checked {
    tenancy::check_routes(state, id, spec).map_err(|error| AdmissionError::Route(error.to_string()))?;

    let is_changed = state.service(id).is_none_or(|old| old.spec.labels != spec.labels);
    if is_changed && has_routes(&spec.labels) && !ROUTE.is_set(&spec.labels) && !state.is_published(spec) {
        let mut unrouted = spec.clone();
        unrouted.labels.retain(|key, _| !key.to_ascii_lowercase().starts_with("traefik."));
        ServiceSettings::parse(&unrouted).map_err(AdmissionError::Label)?;
    }
    Ok(())
}

/// Rejects a static address that the service's task could never get.
pub(super) fn check_static_addresses(state: &State, id: ServiceId, spec: &ServiceSpec) -> Checked {
    let networks = spec.task.networks.iter().filter_map(|it| state.network(it.network));
    let mut pools: Vec<&Pool> = networks.flat_map(|network| &network.spec.pools).collect();
    let invalid = |problem: String| Err(AdmissionError::Label(STATIC_ADDRESSES.error(problem)));

    for &address in &spec.task.static_addresses {
        let Some(pool) = pools.iter().position(|it| it.is_usable(address) && it.gateway != address) else {
            return invalid(format!(
                "invalid address {address}: expected one in the subnet of each overlay network at most, \
                 other than its gateway. Set the subnet under `ipam` when the network is created"
            ));
        };
        pools.swap_remove(pool);

        if is_in_use(state, id, address) {
            return invalid(format!(
                "address {address} is in use: choose another one, or remove the stack and deploy it again"
            ));
        }
    }
    Ok(())
}

/// Returns whether an address is neither free nor about to become so for the service `id`.
fn is_in_use(state: &State, id: ServiceId, address: IpAddr) -> bool {
    let leaves = |task: &Arc<Task>| {
        task.service_id == id || !task.is_live() || task.spec.static_addresses.contains(&address)
    };
    let mut tasks = state.tasks_at(address).peekable();
    let is_passed_on = tasks.peek().is_some() && tasks.all(leaves);

    state.services_with_static_address(address).any(|other| other.id != id)
        || state.is_address_taken(address) && !is_passed_on
}

/// Rejects Registrator's script checks while the Consul API is on. While it is off, they may be
/// meant for a real Registrator. A service that already has one can still be scaled and updated.
pub(super) fn check_script_checks(state: &State, old: Option<&ServiceSpec>, new: &ServiceSpec) -> Checked {
    let check = |spec: &ServiceSpec| {
        let container = &spec.task.container;
        catalog::reject_script_checks(&container.env, &[&container.labels, &spec.labels])
    };
    if !state.has_consul_api() || old.is_some_and(|old| check(old).is_err()) {
        return Ok(());
    }
    check(new).map_err(AdmissionError::ScriptCheck)
}

/// Rejects an earlier revision that references a secret or config that has since been removed.
pub(super) fn check_contents(state: &State, spec: &ServiceSpec) -> Checked {
    let grants = &spec.task.container.grants;
    match grants.iter().find(|grant| state.content(grant.content).is_none()) {
        Some(gone) => Err(AdmissionError::ContentRemoved { kind: gone.kind, name: gone.name.clone() }),
        None => Ok(()),
    }
}

/// Rejects a switch to rolling updates while an update awaits promotion, because the rolling update
/// would deploy the revision that was not promoted. Restoring the previous task spec is allowed.
pub(super) fn check_strategy(service: &Service, new: &ServiceSpec) -> Checked {
    let awaits_promotion = service.update.as_ref().is_some_and(|update| update.state.awaits_promotion());
    let restores_previous = new.task != service.spec.task
        && service.previous_spec.as_ref().is_some_and(|previous| previous.task == new.task);
    if !awaits_promotion || restores_previous || !new.settings().rollout().is_rolling() {
        return Ok(());
    }
    Err(AdmissionError::AwaitsPromotion(service.spec.name.clone()))
}
