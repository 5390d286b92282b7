//! The targets of notifications, and what has yet to be sent to each.

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use shoal_model::{Secret, TaskId, Timestamp};

use crate::difference::Difference;

/// Prefix of the name of the target that a service's webhook label defines. The service's name follows.
const SERVICE_TARGET: &str = "service:";
const TARGETS_MAX: usize = 20;
/// Maximum number of undelivered events per target. The oldest are dropped and counted.
pub const QUEUE_MAX: usize = 200;
/// Replaces [`QUEUE_MAX`] for the target of a label, which every service may have.
const LABEL_QUEUE_MAX: usize = 20;

/// Returns the name of the target that the webhook label of `service` defines.
#[must_use]
pub fn label_target_name(service: &str) -> String {
    format!("{SERVICE_TARGET}{service}")
}

/// Returns the service whose label defines the target with this name, or `None` for a stored
/// target.
#[must_use]
pub fn labeled_service(target: &str) -> Option<&str> {
    target.strip_prefix(SERVICE_TARGET)
}

/// Why a target cannot be added.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AddTargetError {
    #[error("notification target {name} already exists: remove it first")]
    Exists { name: String },
    #[error("a cluster can have {TARGETS_MAX} notification targets")]
    TooMany,
}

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
    /// The names of the service and of its stack, which may be empty.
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
    /// Checks that a target with this name can be added.
    ///
    /// # Errors
    /// Fails if the name is in use, or if the cluster has the maximum number of targets.
    pub fn check_new_target(&self, name: &str) -> Result<(), AddTargetError> {
        if self.targets.contains_key(name) {
            return Err(AddTargetError::Exists { name: name.to_owned() });
        }
        if self.targets.len() >= TARGETS_MAX {
            return Err(AddTargetError::TooMany);
        }
        Ok(())
    }

    pub(crate) fn apply(
        &mut self,
        write: NotificationWrite,
        index: u64,
        at: Timestamp,
    ) -> Result<(), AddTargetError> {
        let new_outbox =
            || Arc::new(Outbox { id: index, created_at: at, scanned: index, ..Outbox::default() });

        match write {
            NotificationWrite::AddTarget(target) => {
                self.check_new_target(&target.name)?;
                self.outboxes.insert(target.name.clone(), new_outbox());
                self.targets.insert(target.name.clone(), Arc::new(target));
            }
            NotificationWrite::RemoveTarget(name) => {
                self.targets.remove(&name);
                self.outboxes.remove(&name);
            }
            NotificationWrite::AddOutbox(name) => {
                self.outboxes.entry(name).or_insert_with(new_outbox);
            }
            NotificationWrite::Outbox(name, id, change) => self.change_outbox(&name, id, change, at),
        }

        Ok(())
    }

    fn change_outbox(&mut self, name: &str, id: u64, change: OutboxChange, at: Timestamp) {
        let Some(outbox) = self.outboxes.get_mut(name).filter(|outbox| outbox.id == id) else { return };
        let outbox = Arc::make_mut(outbox);

        match change {
            OutboxChange::Enqueue { after, scanned, notices } if after == outbox.last => {
                let limit = if labeled_service(name).is_some() { LABEL_QUEUE_MAX } else { QUEUE_MAX };
                outbox.scanned = scanned;
                for notice in notices {
                    outbox.push(notice, limit);
                }
            }
            OutboxChange::Enqueue { .. } => {}
            OutboxChange::Delivered(last) => {
                outbox.queue.retain(|number, _| *number > last);
                outbox.delivered = outbox.delivered.max(last);
                outbox.delivered_at = Some(at);
                outbox.error = None;
            }
            OutboxChange::Failed(error) => outbox.error = Some(error),
            OutboxChange::Remove => {
                self.outboxes.remove(name);
            }
        }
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
    /// Returns the write that makes `change` to this outbox of the target with this name.
    #[must_use]
    pub fn write(&self, target: &str, change: OutboxChange) -> NotificationWrite {
        NotificationWrite::Outbox(target.to_owned(), self.id, change)
    }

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
