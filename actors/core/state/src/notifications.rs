//! The targets of notifications, and their undelivered events.

use crate::store::Write;
pub use crate::tables::notifications::{
    AddTargetError, Channel, Level, Notice, NotificationRecord, NotificationWrite, Notifications, Outbox,
    OutboxChange, QUEUE_MAX, Subject, Target, label_target_name, labeled_service,
};

impl From<NotificationWrite> for Write {
    fn from(write: NotificationWrite) -> Self {
        Self::Notification(Box::new(write))
    }
}
