//! The cluster-wide log of each user's actions and denied requests.

use std::sync::Arc;
use std::time::Duration;

use imbl::{OrdMap, Vector};
use shoal_model::{AuditKind, AuditRecord, Author, Timestamp};

use crate::difference::Difference;

/// Maximum number of records in the log, apart from the recent actions of tenants.
pub const AUDIT_RECORDS_MAX: usize = 5_000;
/// How long nothing can displace the record of a tenant's action. A quota limits their number.
const RETENTION: Duration = Duration::from_secs(7 * 86_400);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Group {
    Tenant(String),
    User(String, AuditKind),
}

/// The most recent records.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AuditLog {
    groups: OrdMap<Group, Vector<Arc<AuditRecord>>>,
    /// The number of records in the groups of users.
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
    /// Returns all records. They are in order only within one group.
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

    /// Returns the number of a tenant's records that are within their retention period.
    pub(crate) fn recent_of(&self, tenant: &str, now: Timestamp) -> u64 {
        self.groups.get(&Group::Tenant(tenant.to_owned())).map_or(0, |records| {
            let old = records.iter().take_while(|record| now.since(record.at) >= RETENTION).count();
            (records.len() - old) as u64
        })
    }

    /// Adds a record from a snapshot.
    pub(crate) fn insert(&mut self, record: Arc<AuditRecord>) {
        let Author::Client { name, .. } = &record.by else { return };
        let group =
            record.tenant.clone().map_or_else(|| Group::User(name.clone(), record.kind), Group::Tenant);
        self.len += usize::from(record.tenant.is_none());
        self.groups.entry(group).or_default().push_back(record);
    }

    fn remove_oldest(&mut self, group: &Group) -> Option<Arc<AuditRecord>> {
        let records = self.groups.get_mut(group)?;
        let oldest = records.pop_front();
        if records.is_empty() {
            self.groups.remove(group);
        }
        self.len -= usize::from(matches!(group, Group::User(..)));
        oldest
    }

    /// Adds a record if its author is a client. A full log drops the oldest record of the user and
    /// kind that have the most, so that a flood of requests cannot erase other records.
    pub(crate) fn add(&mut self, record: Arc<AuditRecord>) {
        let is_over = |records: &Vector<Arc<AuditRecord>>| {
            records.front().is_some_and(|it| record.at.since(it.at) >= RETENTION)
        };
        let tenants = self.groups.iter().take_while(|(group, _)| matches!(group, Group::Tenant(_)));
        for group in
            Vec::from_iter(tenants.filter(|(_, records)| is_over(records)).map(|(group, _)| group.clone()))
        {
            if let Some(old) = self.remove_oldest(&group) {
                self.insert(Arc::new(AuditRecord { tenant: None, ..Arc::unwrap_or_clone(old) }));
            }
        }
        self.insert(record);
        while self.len > AUDIT_RECORDS_MAX {
            let users = self.groups.iter().filter(|(group, _)| matches!(group, Group::User(..)));
            let largest = users.max_by_key(|(_, records)| {
                (records.len(), std::cmp::Reverse(records.front().map(|oldest| oldest.at)))
            });
            let Some(group) = largest.map(|(group, _)| group.clone()) else { return };
            self.remove_oldest(&group);
        }
    }
}
