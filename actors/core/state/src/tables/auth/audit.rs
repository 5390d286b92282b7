//! The cluster-wide log of each user's actions and denied requests.

use std::sync::Arc;

use imbl::{OrdMap, Vector};
use shoal_model::{AuditKind, AuditRecord, Author};

use crate::difference::Difference;

/// Maximum number of records in the log.
pub const AUDIT_RECORDS_MAX: usize = 5_000;

/// The most recent records, grouped by user and kind.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AuditLog {
    groups: OrdMap<(String, AuditKind), Vector<Arc<AuditRecord>>>,
    len: usize,
}

/// Returns how many records at the end of `older` are also the start of `newer`, if it is the same
/// group after a few additions. Measuring a command then need not visit thousands of records.
fn overlap(older: &Vector<Arc<AuditRecord>>, newer: &Vector<Arc<AuditRecord>>) -> Option<usize> {
    const DROPPED_MAX: usize = 16;
    let first = newer.front()?;
    let shared = older.len() - older.iter().take(DROPPED_MAX).position(|it| Arc::ptr_eq(it, first))?;
    Arc::ptr_eq(older.back()?, newer.get(shared - 1)?).then_some(shared)
}

impl AuditLog {
    /// Returns all records. They are in order only within one user and kind.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<AuditRecord>> {
        self.groups.values().flatten()
    }

    /// Returns the records that are missing in `other`.
    pub(crate) fn records_not_in<'a>(&'a self, other: &'a Self) -> Difference<'a, Arc<AuditRecord>> {
        let Self { groups, len: _ } = self;
        let mut list = Difference::new();
        list.flat_map(groups, &other.groups, |key, ours| {
            let missing = other.groups.get(key).and_then(|theirs| {
                let newer = overlap(theirs, ours).map(|shared| shared..ours.len());
                newer.or_else(|| overlap(ours, theirs).map(|shared| 0..ours.len() - shared))
            });
            missing.unwrap_or(0..ours.len()).filter_map(move |at| ours.get(at).cloned())
        });
        list
    }

    /// Adds a record if its author is a client. A full log drops the oldest record of its largest
    /// group, so that a flood of requests cannot erase the records of other users or kinds.
    pub(crate) fn add(&mut self, record: Arc<AuditRecord>) {
        let Author::Client { name, .. } = &record.by else { return };
        self.groups.entry((name.clone(), record.kind)).or_default().push_back(record);
        if self.len < AUDIT_RECORDS_MAX {
            self.len += 1;
            return;
        }
        let largest = self.groups.iter().max_by_key(|(_, records)| {
            (records.len(), std::cmp::Reverse(records.front().map(|oldest| oldest.at)))
        });
        let Some((key, mut records)) = largest.map(|(key, records)| (key.clone(), records.clone())) else {
            return;
        };
        records.pop_front();
        if records.is_empty() {
            self.groups.remove(&key);
        } else {
            self.groups.insert(key, records);
        }
    }
}
