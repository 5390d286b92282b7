//! Selects the backup that a restore, a drill or a download uses.
//!
//! Without an ID, a cluster gets its own last backup of the data in use. If it has none, as after a
//! restore, it gets the last backup of the latest writer. Times only order the backups of version
//! 0.3, which have no position.

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::time::Duration;

use shoal_model::Timestamp;
use shoal_state::protection::Group;
use shoal_state::store::State;

use super::backup::lineage_name;
use super::snapshot::Snapshot;
use super::writer::{Inventory, Writer};

/// How far the time of a backup may be ahead of a manager's clock and still be trusted.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(600);

/// A request for a backup of a volume.
#[derive(Debug, Clone, Copy)]
pub struct Wanted<'a> {
    pub volume: &'a str,
    /// The start of the backup's ID. `None` or an empty text selects the default.
    pub id: Option<&'a str>,
    /// Whether the other volumes of the recovery point are needed too.
    pub whole_group: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SelectionError {
    #[error("volume {0} has no backup: see `shoal volume backups`")]
    NoBackup(String),
    #[error("volume {volume} has no backup {id:?}: see `shoal volume backups`")]
    UnknownId { volume: String, id: String },
    #[error("invalid ID {0:?}: expected a prefix of only one backup")]
    AmbiguousId(String),
    #[error(
        "backup {0} lacks some of the volumes that belong to it: choose another, or restore it under \
         another name"
    )]
    Incomplete(String),
    #[error(
        "a backup of volume {0} has a time in the future, so the newest one is unknown: choose an ID from \
         `shoal volume backups`"
    )]
    UnknownOrder(String),
    #[error("the destination has no backup of a cluster")]
    NoClusterBackup,
    #[error("the destination has no backup {0:?} of a cluster")]
    UnknownClusterId(String),
    #[error(
        "backup {future:.8} of the cluster has a time in the future: set this host's clock, or pass the ID \
         of a backup. The last one with a valid time is {valid:.8}"
    )]
    FutureClusterBackup { future: String, valid: String },
}

/// Returns whether a wrong clock has recorded `at`, or is showing `now`.
#[must_use]
pub fn is_in_future(at: Timestamp, now: Timestamp) -> bool {
    at.since(now) > CLOCK_SKEW_MAX
}

/// Returns the snapshot of the requested volume, followed by the others with `whole_group`.
///
/// # Errors
/// Returns an error unless exactly one backup fits the request.
pub fn select_backup(
    inventory: &Inventory,
    state: &State,
    wanted: Wanted<'_>,
    now: Timestamp,
) -> Result<Vec<Snapshot>, SelectionError> {
    let reader = Reader { cluster: Writer::of(state), lineage: lineage_in_use(state, wanted.volume) };
    select_for(inventory, &reader, wanted, now)
}

/// Returns the backup of the cluster whose ID starts with `id`, or else the last one of the latest
/// writer.
///
/// # Errors
/// Returns an error unless exactly one backup fits, or if the default is from the future although
/// others are not. It could not be restored, and an earlier one must be the operator's choice.
pub fn select_cluster_backup<'a>(
    inventory: &'a Inventory,
    id: Option<&str>,
    now: Timestamp,
) -> Result<&'a Snapshot, SelectionError> {
    let ranked = ranked(inventory, None, &Reader::default(), now);
    if let Some(id) = id.filter(|id| !id.is_empty()) {
        return with_id(&ranked, id)?.ok_or_else(|| SelectionError::UnknownClusterId(id.to_owned()));
    }

    let last = *ranked.first().ok_or(SelectionError::NoClusterBackup)?;
    match ranked.iter().find(|snapshot| !is_in_future(snapshot.at, now)) {
        Some(valid) if valid.id != last.id => {
            Err(SelectionError::FutureClusterBackup { future: last.id.clone(), valid: valid.id.clone() })
        }
        _ => Ok(last),
    }
}

/// The cluster that selects a backup. The default stands for a node outside any cluster.
#[derive(Default)]
struct Reader {
    cluster: Writer,
    /// The lineage of the data that it uses.
    lineage: Option<String>,
}

fn lineage_in_use(state: &State, volume: &str) -> Option<String> {
    let source = Group::of(state, volume)?.source;
    let stamp = state.volume(volume)?.claim_on(source).stamp?;
    Some(lineage_name(state.protection().of(volume).lineage_of(stamp)))
}

fn select_for(
    inventory: &Inventory,
    reader: &Reader,
    Wanted { volume, id, whole_group }: Wanted<'_>,
    now: Timestamp,
) -> Result<Vec<Snapshot>, SelectionError> {
    let ranked = ranked(inventory, Some(volume), reader, now);
    let backup_of =
        |first: &Snapshot| if whole_group { with_group(inventory, first) } else { Some(vec![first.clone()]) };

    if let Some(id) = id.filter(|id| !id.is_empty()) {
        let unknown = || SelectionError::UnknownId { volume: volume.to_owned(), id: id.to_owned() };
        let first = with_id(&ranked, id)?.ok_or_else(unknown)?;
        return backup_of(first).ok_or_else(|| SelectionError::Incomplete(id.to_owned()));
    }

    let last = ranked.into_iter().find_map(backup_of);
    let last = last.ok_or_else(|| SelectionError::NoBackup(volume.to_owned()))?;
    // One of the clocks was wrong, so backups with an earlier time may have newer data.
    if last.iter().any(|snapshot| snapshot.position.sequence == 0 && is_in_future(snapshot.at, now)) {
        return Err(SelectionError::UnknownOrder(volume.to_owned()));
    }
    Ok(last)
}

/// The criteria for the default, the most important first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_own: bool,
    /// Only for the cluster's own backups. A restored state may not know the latest lineage.
    is_in_use: bool,
    last_term_of_writer: u64,
    term: u64,
    sequence: u64,
    at: Timestamp,
}

/// Returns the snapshots of a volume or of the cluster, the best default first.
fn ranked<'a>(
    inventory: &'a Inventory,
    volume: Option<&str>,
    reader: &Reader,
    now: Timestamp,
) -> Vec<&'a Snapshot> {
    let all: Vec<_> = inventory.snapshots.iter().filter(|it| it.volume.as_deref() == volume).collect();

    let mut ranked = all.clone();
    ranked.sort_by_cached_key(|snapshot| {
        let term = snapshot.position.term;
        let is_own = inventory.is_own(term, &reader.cluster);
        Reverse(Rank {
            is_own,
            is_in_use: is_own && reader.lineage.as_ref() == Some(&snapshot.lineage),
            last_term_of_writer: inventory.last_term_of_same_writer(term),
            term,
            sequence: sequence_of(snapshot, &all, now),
            at: snapshot.at,
        })
    });
    ranked
}

/// During an upgrade, leaders of version 0.3 store backups between the numbered ones. Such a backup
/// follows those with an earlier time.
fn sequence_of(snapshot: &Snapshot, all: &[&Snapshot], now: Timestamp) -> u64 {
    if snapshot.position.sequence > 0 || is_in_future(snapshot.at, now) {
        return snapshot.position.sequence;
    }
    let earlier = all.iter().filter(|it| it.position.term == snapshot.position.term && it.at < snapshot.at);
    earlier.map(|it| it.position.sequence).max().unwrap_or(0)
}

fn with_id<'a>(snapshots: &[&'a Snapshot], id: &str) -> Result<Option<&'a Snapshot>, SelectionError> {
    let mut matching = snapshots.iter().copied().filter(|snapshot| snapshot.id.starts_with(id));
    let first = matching.next();
    if matching.next().is_some() { Err(SelectionError::AmbiguousId(id.to_owned())) } else { Ok(first) }
}

/// Returns `first` and the other snapshots of its recovery point, or `None` if some are missing.
fn with_group(inventory: &Inventory, first: &Snapshot) -> Option<Vec<Snapshot>> {
    let mut group = vec![first.clone()];
    for other in &inventory.snapshots {
        let is_same_point =
            other.at == first.at && other.group == first.group && other.position.term == first.position.term;
        if is_same_point && group.iter().all(|known| known.volume != other.volume) {
            group.push(other.clone());
        }
    }
    (group.len() == first.group.volume_count).then_some(group)
}
