//! The cluster-wide log of each user's actions and denied requests.

use std::sync::Arc;

use imbl::{OrdMap, Vector};
use serde::{Deserialize, Serialize};

use crate::model::{AUDIT_ENTRY_BYTES_MAX, Timestamp};

/// Maximum number of records in the log.
pub const AUDIT_RECORDS_MAX: usize = 5_000;
/// Maximum length of a name in a record, in bytes.
const NAME_BYTES_MAX: usize = 128;

/// The category of a record. New variants must be appended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum AuditKind {
    Change,
    /// A command or shell in a container.
    Exec,
    /// Other access to confidential data, such as copying files from a container.
    Access,
    /// A login to the dashboard.
    Login,
    Denial,
}

impl AuditKind {
    pub const ALL: [Self; 5] = [Self::Change, Self::Exec, Self::Access, Self::Login, Self::Denial];

    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Change => "change",
            Self::Exec => "exec",
            Self::Access => "access",
            Self::Login => "login",
            Self::Denial => "denial",
        }
    }
}

/// One action of a client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditRecord {
    pub at: Timestamp,
    pub user: String,
    /// Hostname of the manager that received the request.
    pub node: String,
    pub kind: AuditKind,
    /// The affected object, such as `service web`. May be empty.
    pub object: String,
    pub description: String,
}

impl AuditRecord {
    /// Truncates all texts to their storage limits.
    #[must_use]
    pub fn truncated(mut self) -> Self {
        let limit = |text: &mut String, bytes| text.truncate(text.floor_char_boundary(bytes));
        for name in [&mut self.user, &mut self.node, &mut self.object] {
            limit(name, NAME_BYTES_MAX);
        }
        limit(&mut self.description, AUDIT_ENTRY_BYTES_MAX);
        self
    }

    pub(crate) fn bytes(&self) -> usize {
        self.user.len() + self.node.len() + self.object.len() + self.description.len()
    }
}

/// The most recent records, grouped by user and kind.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AuditLog {
    groups: OrdMap<(String, AuditKind), Vector<Arc<AuditRecord>>>,
    len: usize,
}

impl AuditLog {
    /// Returns all records. They are in order only within one user and kind.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<AuditRecord>> {
        self.groups.values().flatten()
    }

    /// Adds a record. A full log drops the oldest record of its largest group, so that a flood of
    /// requests cannot erase the records of other users or kinds.
    pub(crate) fn add(&mut self, record: Arc<AuditRecord>) {
        self.groups.entry((record.user.clone(), record.kind)).or_default().push_back(record);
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
