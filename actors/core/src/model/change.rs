//! What was done to the objects of a cluster, for people who look back.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::Timestamp;

/// The newest changes of one object that are remembered.
pub const CHANGES_MAX: usize = 20;
/// The same for what was removed, and whatever else concerns the whole cluster.
pub const CLUSTER_CHANGES_MAX: usize = 300;
/// Bytes of what is told of one change.
pub const NOTE_BYTES_MAX: usize = 400;

/// What the cluster mends by itself, where a label asks for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Rule {
    /// Tasks that fill their memory are replaced.
    Memory,
    /// Releases with more errors are rolled back.
    Errors,
    /// Nodes with full disks take no tasks.
    Disk,
}

impl Rule {
    /// The label that switches it on.
    #[must_use]
    pub const fn label(self) -> &'static str {
        match self {
            Self::Memory => "shoal.heal.memory",
            Self::Errors => "shoal.heal.errors",
            Self::Disk => "shoal.heal.disk",
        }
    }
}

/// Who made a change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Author {
    /// The cluster itself: by load, by a rule, or after a failure.
    Cluster,
    /// A rule that somebody switched on.
    Rule(Rule),
    /// A client of the API.
    Client {
        /// A user of the node's host, or the name in a client certificate.
        name: String,
        /// The node that was asked.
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

/// What is told of a change, by whoever makes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Note {
    pub by: Author,
    /// For people: what differs, or why it was done.
    pub what: String,
}

impl Note {
    /// A note of the cluster itself.
    #[must_use]
    pub fn of_cluster(what: impl Into<String>) -> Self {
        Self { by: Author::Cluster, what: what.into() }
    }

    pub(crate) fn bytes(&self) -> usize {
        let author = match &self.by {
            Author::Cluster | Author::Rule(_) => 0,
            Author::Client { name, node } => name.len() + node.len(),
        };
        author + self.what.len()
    }

    /// Cut to what is remembered.
    #[must_use]
    pub fn cut(mut self) -> Self {
        let most = |text: &mut String, bytes| text.truncate(text.floor_char_boundary(bytes));
        most(&mut self.what, NOTE_BYTES_MAX);
        if let Author::Client { name, node } = &mut self.by {
            most(name, 64);
            most(node, 64);
        }
        self
    }
}

/// A change that was made.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    pub at: Timestamp,
    /// Index of the command that made it: the version that its object then had.
    pub version: u64,
    pub note: Note,
    /// The release of a service that began with it, counted from 1. None if its tasks stayed what they were.
    pub release: Option<u32>,
}

impl Change {
    /// Changes of one kind push each other out of a log before they do others.
    const fn kind(&self) -> usize {
        match self.note.by {
            _ if self.release.is_some() => 0,
            Author::Client { .. } => 1,
            Author::Rule(_) => 2,
            Author::Cluster => 3,
        }
    }
}

/// What was done to one object.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeLog {
    /// The newest, oldest first.
    pub changes: Vec<Change>,
    /// Releases of a service so far.
    pub releases: u32,
}

impl ChangeLog {
    /// Take over what was done to something that has this name, and is gone.
    pub(crate) fn inherit(&mut self, of: &Self, name: &str, most: usize) {
        self.changes.extend(of.changes.iter().cloned().map(|mut change| {
            change.note.what = format!("{name}: {}", change.note.what);
            Change { note: change.note.cut(), ..change }
        }));
        self.changes.sort_by_key(|change| change.version);
        self.changes.drain(..self.changes.len().saturating_sub(most));
    }

    /// Add a change, and beyond so many forget the oldest of the kind that has most: a service that is scaled all day keeps its releases, and
    /// what people and rules did. One command begins one release at most.
    pub(crate) fn add(&mut self, at: Timestamp, version: u64, note: Note, begins_release: bool, most: usize) {
        let is_first = self.changes.last().is_none_or(|last| last.version != version);
        let release = (begins_release && is_first).then(|| {
            self.releases = self.releases.saturating_add(1);
            self.releases
        });
        self.changes.push(Change { at, version, note: note.cut(), release });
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
    fn a_day_of_scaling_pushes_out_no_release_and_nothing_that_people_did() {
        let mut log = ChangeLog::default();
        let eva = Note { by: Author::Client { name: "eva".into(), node: "h1".into() }, what: String::new() };
        for version in 1..=500 {
            let note = if version <= 6 { eva.clone() } else { Note::of_cluster("Replicas") };
            log.add(Timestamp(version), version, note, version <= 4, CHANGES_MAX);
        }
        assert!(log.changes.iter().map(|change| change.version).eq((1..=6).chain(487..=500)));
    }

    #[test]
    fn releases_are_counted_though_old_ones_are_forgotten() {
        let mut log = ChangeLog::default();
        let note = || Note::of_cluster("é".repeat(NOTE_BYTES_MAX));
        for version in 1..=10 {
            log.add(Timestamp(version), version, note(), version % 2 == 1, 3);
            log.add(Timestamp(version), version, note(), true, 3);
        }
        let releases: Vec<_> = log.changes.iter().map(|change| (change.version, change.release)).collect();
        assert_eq!((log.releases, &releases[..]), (5, &[(9, Some(5)), (10, None), (10, None)][..]));
        assert!(log.changes[0].note.what.len() <= NOTE_BYTES_MAX);
    }
}
