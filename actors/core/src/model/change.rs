//! The audit log: a history of changes to cluster objects.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::Timestamp;
use super::label_keys::{HEAL_DISK, HEAL_ERRORS, HEAL_MEMORY};

/// Maximum number of audit entries per object.
pub const CHANGES_MAX: usize = 20;
/// Maximum number of entries in the cluster-wide audit log, which also covers removed objects, and
/// in the log that all containers share.
pub const CLUSTER_CHANGES_MAX: usize = 300;
/// Maximum length of an entry's description, in bytes.
pub const AUDIT_ENTRY_BYTES_MAX: usize = 400;

/// A self-healing rule, enabled by a label.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Rule {
    /// Replaces tasks that are about to reach their memory limit.
    Memory,
    /// Rolls back revisions that increase the error rate.
    Errors,
    /// Pauses nodes whose disk is nearly full.
    Disk,
}

impl Rule {
    /// Returns the label that enables the rule.
    #[must_use]
    pub const fn label(self) -> &'static str {
        match self {
            Self::Memory => HEAL_MEMORY,
            Self::Errors => HEAL_ERRORS,
            Self::Disk => HEAL_DISK,
        }
    }
}

/// The origin of a change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Author {
    /// The cluster itself, for example when autoscaling or after a failure.
    Cluster,
    /// A self-healing rule.
    Rule(Rule),
    /// A client of the API.
    Client {
        /// The user name on the node's host, or the name in the client certificate.
        name: String,
        /// The node that received the request.
        node: String,
    },
}

impl fmt::Display for Author {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cluster => f.write_str("Shoal"),
            Self::Rule(rule) => write!(f, "Shoal, by {}", rule.label()),
            Self::Client { name, node } => write!(f, "{name} on {node}"),
        }
    }
}

/// The author and description of a change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditEntry {
    pub by: Author,
    /// Human-readable description of the change or its reason.
    pub description: String,
}

impl AuditEntry {
    /// Creates an entry authored by the cluster itself.
    #[must_use]
    pub fn by_cluster(description: impl Into<String>) -> Self {
        Self { by: Author::Cluster, description: description.into() }
    }

    pub(crate) fn bytes(&self) -> usize {
        let author = match &self.by {
            Author::Cluster | Author::Rule(_) => 0,
            Author::Client { name, node } => name.len() + node.len(),
        };
        author + self.description.len()
    }

    /// Truncates all texts to their storage limits.
    #[must_use]
    pub fn cut(mut self) -> Self {
        let most = |text: &mut String, bytes| text.truncate(text.floor_char_boundary(bytes));
        most(&mut self.description, AUDIT_ENTRY_BYTES_MAX);
        if let Author::Client { name, node } = &mut self.by {
            most(name, 64);
            most(node, 64);
        }
        self
    }
}

/// An entry in the audit log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    pub at: Timestamp,
    /// Raft index of the command that made the change.
    pub version: u64,
    pub audit_entry: AuditEntry,
    /// Number of the service revision that this change created, starting at 1. `None` if the task
    /// spec did not change.
    pub revision: Option<u32>,
}

impl Change {
    /// Returns the entry's eviction category. A full log evicts from its largest category.
    const fn kind(&self) -> usize {
        match self.audit_entry.by {
            _ if self.revision.is_some() => 0,
            Author::Client { .. } => 1,
            Author::Rule(_) => 2,
            Author::Cluster => 3,
        }
    }
}

/// The audit log of one object.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeLog {
    /// The most recent entries, oldest first.
    pub changes: Vec<Change>,
    /// Number of revisions the service has had.
    pub rollouts: u32,
}

impl ChangeLog {
    /// Merges in the log of a removed object, prefixing each entry with `name`. Keeps the newest
    /// `most` entries.
    pub(crate) fn inherit(&mut self, of: &Self, name: &str, most: usize) {
        self.changes.extend(of.changes.iter().cloned().map(|mut change| {
            change.audit_entry.description = format!("{name}: {}", change.audit_entry.description);
            Change { audit_entry: change.audit_entry.cut(), ..change }
        }));
        self.changes.sort_by_key(|change| change.version);
        self.changes.drain(..self.changes.len().saturating_sub(most));
    }

    /// Adds an entry. Only the first entry of a command can start a revision.
    ///
    /// If the log exceeds `most` entries, evicts the oldest entry of the largest category, so that
    /// frequent autoscaling does not push out revisions or the actions of users and rules.
    pub(crate) fn add(
        &mut self,
        at: Timestamp,
        version: u64,
        audit_entry: AuditEntry,
        starts_revision: bool,
        most: usize,
    ) {
        let is_first = self.changes.last().is_none_or(|last| last.version != version);
        let revision = (starts_revision && is_first).then(|| {
            self.rollouts = self.rollouts.saturating_add(1);
            self.rollouts
        });
        self.changes.push(Change { at, version, audit_entry: audit_entry.cut(), revision });
        while self.changes.len() > most {
            let mut counts = [0usize; 4];
            self.changes.iter().for_each(|change| counts[change.kind()] += 1);
            let largest = counts.into_iter().max().unwrap_or_default();
            let oldest = self.changes.iter().position(|change| counts[change.kind()] == largest);
            self.changes.remove(oldest.unwrap_or_default());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_log_keeps_revisions_and_user_changes_despite_frequent_scaling() {
        let mut log = ChangeLog::default();
        let eva = AuditEntry {
            by: Author::Client { name: "eva".into(), node: "h1".into() },
            description: String::new(),
        };
        for version in 1..=500 {
            let audit_entry = if version <= 6 { eva.clone() } else { AuditEntry::by_cluster("Replicas") };
            log.add(Timestamp(version), version, audit_entry, version <= 4, CHANGES_MAX);
        }
        assert!(log.changes.iter().map(|change| change.version).eq((1..=6).chain(487..=500)));
    }

    #[test]
    fn revision_numbers_continue_after_change_log_drops_old_entries() {
        let mut log = ChangeLog::default();
        let audit_entry = || AuditEntry::by_cluster("é".repeat(AUDIT_ENTRY_BYTES_MAX));
        for version in 1..=10 {
            log.add(Timestamp(version), version, audit_entry(), version % 2 == 1, 3);
            log.add(Timestamp(version), version, audit_entry(), true, 3);
        }
        let rollouts: Vec<_> = log.changes.iter().map(|change| (change.version, change.revision)).collect();
        assert_eq!((log.rollouts, &rollouts[..]), (5, &[(9, Some(5)), (10, None), (10, None)][..]));
        assert!(log.changes[0].audit_entry.description.len() <= AUDIT_ENTRY_BYTES_MAX);
    }
}
