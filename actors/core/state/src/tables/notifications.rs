//! The targets of notifications, and what has yet to be sent to each.

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use shoal_model::{Secret, TaskId, Timestamp};

use crate::difference::Difference;

/// Prefix of the name of the target that a service's webhook label defines. The service's name follows.
pub const SERVICE_TARGET: &str = "service:";
const TARGETS_MAX: usize = 20;
/// Maximum number of undelivered events per target. The oldest are dropped and counted.
const QUEUE_MAX: usize = 200;
/// Replaces [`QUEUE_MAX`] for the target of a label, which every service may have.
const LABEL_QUEUE_MAX: usize = 20;

/// How messages reach a target. New variants must be appended.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Channel {
    /// JSON that is signed with the target's secret, if it has one.
    #[default]
    Webhook,
    Slack,
    /// The secret is an access token.
    Ntfy,
    /// The URL is that of an SMTP server, and the secret is its password.
    Email {
        from: String,
        to: Vec<String>,
    },
    /// Receives no events, but a regular request for as long as the cluster has a leader.
    Heartbeat,
}

impl Channel {
    #[must_use]
    pub const fn as_str(&self) -> &'static str {
        match self {
            Self::Webhook => "webhook",
            Self::Slack => "slack",
            Self::Ntfy => "ntfy",
            Self::Email { .. } => "email",
            Self::Heartbeat => "heartbeat",
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    pub name: String,
    pub channel: Channel,
    /// Confidential, because its path is often the only credential.
    pub url: Secret,
    pub secret: Secret,
    /// Whether the target also gets warnings and the cluster's automatic actions.
    pub gets_all: bool,
    /// If either list has entries, the target only gets the events of these stacks and services.
    pub stacks: Vec<String>,
    pub services: Vec<String>,
    /// The start of the links in messages. If empty, it is the address of the remote API.
    pub dashboard: String,
}

/// The object of an event, by name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Subject {
    Cluster,
    Node(String),
    /// Has the service's stack too, which may be empty.
    Service(String, String),
    Container(String),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Level {
    Critical,
    Warning,
    /// An earlier problem has ended.
    Resolved,
    /// An automatic action, or a test.
    Info,
}

impl Level {
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::Warning => "warning",
            Self::Resolved => "resolved",
            Self::Info => "info",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notice {
    /// Identifies a problem, and is repeated by its resolution. Empty for [`Level::Info`].
    pub key: String,
    /// Distinguishes the problems that replace each other under one key, such as failed updates.
    pub occurrence: String,
    pub level: Level,
    pub subject: Subject,
    /// A complete sentence, which names the subject.
    pub text: String,
    pub at: Timestamp,
    /// The task whose last lines explain the problem. Logs are never part of the state.
    pub task: Option<TaskId>,
}

/// The events of one target.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outbox {
    /// The index of the command that created it. A target that is removed and added again gets a
    /// new ID, so writes for the old one are rejected.
    pub id: u64,
    pub created_at: Timestamp,
    /// The index up to which the histories of objects have been searched for automatic actions.
    pub scanned: u64,
    /// The unresolved problems that have been queued, by key.
    pub open: BTreeMap<String, Arc<Notice>>,
    /// The undelivered events, by number.
    pub queue: BTreeMap<u64, Arc<Notice>>,
    /// The number of the newest event.
    pub last: u64,
    /// The number of the newest delivered event. Those between it and the queue were dropped.
    pub delivered: u64,
    pub delivered_at: Option<Timestamp>,
    /// The cause, if the last attempt has failed.
    pub error: Option<String>,
}

/// New variants must be appended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum OutboxChange {
    /// Ignored unless `after` is the number of the newest event, so that it can be proposed again.
    Enqueue {
        after: u64,
        scanned: u64,
        notices: Vec<Notice>,
    },
    /// Has the number of the newest event that was delivered.
    Delivered(u64),
    Failed(String),
    Remove,
}

/// New variants must be appended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum NotificationWrite {
    AddTarget(Target),
    RemoveTarget(String),
    /// Creates the outbox of a target that is not stored, unless it exists.
    AddOutbox(String),
    /// Ignored unless the outbox with this name has this ID.
    Outbox(String, u64, OutboxChange),
}

/// A part of [`Notifications`] in a snapshot. New variants must be appended.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum NotificationRecord {
    Target(Arc<Target>),
    Outbox(String, Arc<Outbox>),
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Notifications {
    pub targets: OrdMap<String, Arc<Target>>,
    pub outboxes: OrdMap<String, Arc<Outbox>>,
}

impl Notifications {
    /// Returns why a target with this name cannot be added, if there is a reason.
    #[must_use]
    pub fn conflict(&self, name: &str) -> Option<String> {
        if self.targets.contains_key(name) {
            return Some(format!("notification target {name} already exists: remove it first"));
        }
        (self.targets.len() >= TARGETS_MAX)
            .then(|| format!("a cluster can have {TARGETS_MAX} notification targets"))
    }

    pub(crate) fn apply(
        &mut self,
        write: NotificationWrite,
        index: u64,
        at: Timestamp,
    ) -> Result<(), String> {
        let new = || Arc::new(Outbox { id: index, created_at: at, scanned: index, ..Outbox::default() });
        match write {
            NotificationWrite::AddTarget(target) => {
                self.conflict(&target.name).map_or(Ok(()), Err)?;
                self.outboxes.insert(target.name.clone(), new());
                self.targets.insert(target.name.clone(), Arc::new(target));
            }
            NotificationWrite::RemoveTarget(name) => {
                self.targets.remove(&name);
                self.outboxes.remove(&name);
            }
            NotificationWrite::AddOutbox(name) => _ = self.outboxes.entry(name).or_insert_with(new),
            NotificationWrite::Outbox(name, id, change) => {
                let Some(outbox) = self.outboxes.get_mut(&name).filter(|it| it.id == id) else {
                    return Ok(());
                };
                let outbox = Arc::make_mut(outbox);
                match change {
                    OutboxChange::Enqueue { after, scanned, notices } if after == outbox.last => {
                        outbox.scanned = scanned;
                        let limit =
                            if name.starts_with(SERVICE_TARGET) { LABEL_QUEUE_MAX } else { QUEUE_MAX };
                        notices.into_iter().for_each(|notice| outbox.push(notice, limit));
                    }
                    OutboxChange::Enqueue { .. } => {}
                    OutboxChange::Delivered(last) => {
                        outbox.queue.retain(|number, _| *number > last);
                        (outbox.delivered, outbox.delivered_at) = (outbox.delivered.max(last), Some(at));
                        outbox.error = None;
                    }
                    OutboxChange::Failed(error) => outbox.error = Some(error),
                    OutboxChange::Remove => _ = self.outboxes.remove(&name),
                }
            }
        }
        Ok(())
    }

    /// Returns the records that are missing or different in `other`.
    pub(crate) fn records_not_in<'a>(&'a self, other: &'a Self) -> Difference<'a, NotificationRecord> {
        let Self { targets, outboxes } = self;
        let mut list = Difference::new();
        list.map(targets, &other.targets, |_, it| NotificationRecord::Target(it.clone()));
        list.map(outboxes, &other.outboxes, |name, it| NotificationRecord::Outbox(name.clone(), it.clone()));
        list
    }

    /// Adds a record from a snapshot.
    pub(crate) fn restore(&mut self, record: NotificationRecord) {
        match record {
            NotificationRecord::Target(target) => _ = self.targets.insert(target.name.clone(), target),
            NotificationRecord::Outbox(name, outbox) => _ = self.outboxes.insert(name, outbox),
        }
    }
}

impl Outbox {
    /// Beyond `limit` events, drops the oldest action, or else the oldest event.
    fn push(&mut self, notice: Notice, limit: usize) {
        let notice = Arc::new(notice);
        match notice.level {
            Level::Critical | Level::Warning => _ = self.open.insert(notice.key.clone(), Arc::clone(&notice)),
            Level::Resolved => _ = self.open.remove(&notice.key),
            Level::Info => {}
        }
        self.last += 1;
        self.queue.insert(self.last, notice);
        if self.queue.len() > limit {
            let info = self.queue.iter().find(|(_, notice)| notice.level == Level::Info);
            if let Some(number) = info.or_else(|| self.queue.iter().next()).map(|(number, _)| *number) {
                self.queue.remove(&number);
            }
        }
    }
}
