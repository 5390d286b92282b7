//! The cluster's record of whether it may write to the destination of backups.
//!
//! The repository decides that, and is asked before every write. The record only serves to report
//! it. A cluster whose minimum version is 0.3 has none, and reports its failed backups instead.

use shoal_model::version::ShoalVersion;

use super::group::groups;
use crate::store::{State, Write};
use crate::tables::protection::{ProtectionWrite, Work, WorkChange};

/// Explains why a cluster stores no backups.
pub const READ_ONLY: &str = "this cluster only reads from the backup destination (it was restored or \
    recovered, or another cluster has taken over): unless the other cluster is still in use, run `shoal cluster backup \
    destination takeover`";

fn if_supported(state: &State, write: ProtectionWrite) -> Option<Write> {
    (state.needs() >= ShoalVersion::new(0, 4)).then(|| write.into())
}

/// Returns the write that records the answer of the repository, if one is needed.
#[must_use]
pub fn record_read_only(state: &State, is_read_only: bool) -> Option<Write> {
    let is_new = state.protection().is_read_only() != is_read_only;
    if_supported(state, ProtectionWrite::ReadOnly(is_read_only)).filter(|_| is_new)
}

/// Returns the write with which a manager that continues alone stops being the writer. The other
/// managers may still run as the original cluster.
#[must_use]
pub fn fork(state: &State) -> Option<Write> {
    if_supported(state, ProtectionWrite::Forked)
}

/// Returns the writes that follow a takeover of the destination. They request all backups, because
/// the last ones there have another cluster's data.
#[must_use]
pub fn resume_backups(state: &State) -> Vec<Write> {
    let backed_up = groups(state).into_iter().filter(|group| group.policy.backup.is_some());
    let work = backed_up.flat_map(|group| group.volumes).map(Work::Backup).chain([Work::Upload]);
    work.map(|work| work.write(WorkChange::Requested)).chain(record_read_only(state, false)).collect()
}
