//! The targets of notifications, and their undelivered events.

use crate::store::Write;
pub use crate::tables::notifications::{
    Channel, Level, Notice, NotificationRecord, NotificationWrite, Notifications, Outbox, OutboxChange,
    SERVICE_TARGET, Subject, Target,
};

impl From<NotificationWrite> for Write {
    fn from(write: NotificationWrite) -> Self {
        Self::Notification(Box::new(write))
    }
}
