//! Requests and awaits the recovery points that precede an update.

use shoal_model::labels::ProtectionPolicy;
use shoal_model::{Service, Timestamp};
use shoal_state::protection::{Group, Restore, Work, WorkChange, groups};
use shoal_state::store::{State, Write};

#[derive(Debug, thiserror::Error)]
pub(super) enum PointError {
    #[error("the volumes of {0} cannot be copied")]
    NoGroup(String),
    #[error("the cluster has no writable backup destination")]
    NoDestination,
    /// The volume's own problem has the cause, which a tenant may not be allowed to see.
    #[error("the copy of volume {0} failed")]
    Failed(String),
}

/// Returns `None` if all protected volumes of `services` have a recovery point from `since` or
/// later. Otherwise, returns the requests that have yet to be made.
pub(super) fn missing_points(
    state: &State,
    services: &[&Service],
    since: Timestamp,
) -> Result<Option<Vec<Write>>, PointError> {
    let has = |group: &Group<'_>, service: &Service| group.services.iter().any(|it| it.id == service.id);
    let mut groups = groups(state);
    groups.retain(|group| group.policy.copies() > 0 && services.iter().any(|service| has(group, service)));

    for service in services.iter().filter(|it| ProtectionPolicy::of(&it.spec.labels).is_some()) {
        if !groups.iter().any(|group| has(group, service)) {
            return Err(PointError::NoGroup(service.spec.name.clone()));
        }
    }

    let protection = state.protection();
    let is_done = |work: &Work| protection.status(work).is_some_and(|it| it.succeeded_at >= Some(since));
    let is_requested = |work: &Work| protection.status(work).is_some_and(|it| it.requested_at >= Some(since));
    let has_failed =
        |work: &Work| is_requested(work) && protection.status(work).is_some_and(|it| it.failure.is_some());

    let mut requests: Option<Vec<Write>> = None;
    for group in &groups {
        let is_complete = |copies: &[Vec<Work>]| copies.iter().any(|copy| copy.iter().all(is_done));

        let mut copies = copies(state, group)?;
        if is_complete(&copies) && state.needs() >= Restore::SINCE {
            copies = vec![group.volumes.iter().cloned().map(Work::KeptPoint).collect()];

            // A backup only has to be exempt from retention. The next round would overwrite a replica,
            // so its node has to keep a copy of it.
            if group.policy.backup.is_some() && !is_complete(&copies) {
                requests.get_or_insert_default().extend(keep_backups(state, group));
                continue;
            }
        }
        if is_complete(&copies) {
            continue;
        }
        if copies.iter().all(|copy| copy.iter().any(has_failed)) {
            return Err(PointError::Failed(group.name()));
        }

        let new = copies.into_iter().flatten().filter(|work| !is_requested(work));
        requests.get_or_insert_default().extend(new.map(|work| work.write(WorkChange::Requested)));
    }
    Ok(requests)
}

/// Returns the writes that record the last backup of each volume as its kept point.
fn keep_backups(state: &State, group: &Group<'_>) -> impl Iterator<Item = Write> {
    group.volumes.iter().filter_map(|volume| {
        let at = state.protection().of(volume).backups.succeeded_at?;
        Some(Work::KeptPoint(volume.clone()).write(WorkChange::Succeeded { at, request: None }))
    })
}

/// Returns the work for each copy that would suffice. A group with backups needs a backup.
fn copies(state: &State, group: &Group<'_>) -> Result<Vec<Vec<Work>>, PointError> {
    let volumes = || group.volumes.iter().cloned();
    if group.policy.backup.is_none() {
        let nodes = group.holders().into_iter();
        return Ok(nodes.map(|node| volumes().map(|name| Work::Replica(name, node)).collect()).collect());
    }

    if state.protection().offsite.is_none() || state.protection().is_read_only() {
        return Err(PointError::NoDestination);
    }
    Ok(vec![volumes().map(Work::Backup).collect()])
}
