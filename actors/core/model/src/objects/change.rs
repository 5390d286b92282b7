//! Audit records, and the change history that keeps them for each object.
//!
//! A record has two retention rules. The history of its object keeps it until newer changes of that
//! object displace it. If a client is its author, the cluster's audit log also keeps it until newer
//! actions of the most active user displace it.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::Timestamp;
use super::label_keys::{HEAL_DISK, HEAL_ERRORS, HEAL_MEMORY};

/// Maximum number of records in the history of a service or node.
pub const CHANGES_MAX: usize = 20;
/// Maximum number of records in the cluster's history, which also covers removed objects, and in
/// the history that all containers share.
pub const CLUSTER_CHANGES_MAX: usize = 300;
/// Maximum length of a record's description, in bytes.
const DESCRIPTION_BYTES_MAX: usize = 400;
/// Maximum length of a name in a record, in bytes.
const NAME_BYTES_MAX: usize = 128;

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

/// The category of a record.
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

/// An action of a client or of the cluster itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditRecord {
    pub by: Author,
    pub kind: AuditKind,
    /// The object of a client's action, such as `service web`. May be empty.
    pub object: String,
    /// Human-readable description of the action or its reason.
    pub description: String,
    /// Proposal time of the command. Set only by `State::apply`, like the following fields.
    pub at: Timestamp,
    /// Raft index of the command.
    pub version: u64,
    /// In the history of a service, the number of the revision that this change created, starting
    /// at 1. `None` if the task spec did not change.
    pub revision: Option<u32>,
    /// The tenant whose quota of changes the record counts toward. Set by `State::apply`.
    pub tenant: Option<String>,
}

impl AuditRecord {
    /// Creates the record of a change.
    #[must_use]
    pub fn new(by: Author, description: impl Into<String>) -> Self {
        Self {
            by,
            kind: AuditKind::Change,
            object: String::new(),
            description: description.into(),
            at: Timestamp::default(),
            version: 0,
            revision: None,
            tenant: None,
        }
    }

    /// Creates the record of a change that the cluster itself made.
    #[must_use]
    pub fn by_cluster(description: impl Into<String>) -> Self {
        Self::new(Author::Cluster, description)
    }

    /// Returns the name of the user and of the node that received the request, if the author is a
    /// client.
    #[must_use]
    pub fn client(&self) -> Option<(&str, &str)> {
        match &self.by {
            Author::Client { name, node } => Some((name, node)),
            Author::Cluster | Author::Rule(_) => None,
        }
    }

    /// Returns the total length of the texts in bytes.
    pub fn bytes(&self) -> usize {
        let (name, node) = self.client().unwrap_or_default();
        name.len() + node.len() + self.object.len() + self.description.len()
    }

    /// Truncates all texts to their storage limits.
    #[must_use]
    pub fn truncated(mut self) -> Self {
        let limit = |text: &mut String, bytes| text.truncate(text.floor_char_boundary(bytes));
        limit(&mut self.description, DESCRIPTION_BYTES_MAX);
        limit(&mut self.object, NAME_BYTES_MAX);
        if let Author::Client { name, node } = &mut self.by {
            limit(name, NAME_BYTES_MAX);
            limit(node, NAME_BYTES_MAX);
        }
        self
    }

    /// Returns the record's eviction category. A full history evicts from its largest category.
    const fn category(&self) -> usize {
        match self.by {
            _ if self.revision.is_some() => 0,
            Author::Client { .. } => 1,
            Author::Rule(_) => 2,
            Author::Cluster => 3,
        }
    }
}

/// The change history of one object.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeLog {
    /// The most recent records, oldest first.
    pub changes: Vec<AuditRecord>,
    /// Number of revisions the service has had.
    pub rollouts: u32,
}

impl ChangeLog {
    /// Merges in the log of a removed object, prefixing each record with `name`. Keeps the newest
    /// `most` records.
    pub fn inherit(&mut self, of: &Self, name: &str, most: usize) {
        self.changes.extend(of.changes.iter().cloned().map(|mut change| {
            change.description = format!("{name}: {}", change.description);
            change.truncated()
        }));
        self.changes.sort_by_key(|change| change.version);
        self.changes.drain(..self.changes.len().saturating_sub(most));
    }

    /// Adds a record. Only the first record of a command can start a revision.
    ///
    /// If the log exceeds `most` records, evicts the oldest one of the largest category, so that
    /// frequent autoscaling does not push out revisions or the actions of users and rules.
    pub fn add(&mut self, record: AuditRecord, starts_revision: bool, most: usize) {
        let is_first = self.changes.last().is_none_or(|last| last.version != record.version);
        let revision = (starts_revision && is_first).then(|| {
            self.rollouts = self.rollouts.saturating_add(1);
            self.rollouts
        });
        self.changes.push(AuditRecord { revision, ..record.truncated() });
        while self.changes.len() > most {
            let mut counts = [0usize; 4];
            self.changes.iter().for_each(|change| counts[change.category()] += 1);
            let largest = counts.into_iter().max().unwrap_or_default();
            let oldest = self.changes.iter().position(|change| counts[change.category()] == largest);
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
        let eva = Author::Client { name: "eva".into(), node: "h1".into() };
        for version in 1..=500 {
            let by = if version <= 6 { eva.clone() } else { Author::Cluster };
            log.add(AuditRecord { version, ..AuditRecord::new(by, "Replicas") }, version <= 4, CHANGES_MAX);
        }
        assert!(log.changes.iter().map(|change| change.version).eq((1..=6).chain(487..=500)));
    }

    #[test]
    fn revision_numbers_continue_after_change_log_drops_old_entries() {
        let mut log = ChangeLog::default();
        let record =
            |version| AuditRecord { version, ..AuditRecord::by_cluster("é".repeat(DESCRIPTION_BYTES_MAX)) };
        for version in 1..=10 {
            log.add(record(version), version % 2 == 1, 3);
            log.add(record(version), true, 3);
        }
        let rollouts: Vec<_> = log.changes.iter().map(|change| (change.version, change.revision)).collect();
        assert_eq!((log.rollouts, &rollouts[..]), (5, &[(9, Some(5)), (10, None), (10, None)][..]));
        assert!(log.changes[0].description.len() <= DESCRIPTION_BYTES_MAX);
    }
}
