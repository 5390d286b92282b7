//! Writes audit records to the daemon's log.

use shoal_model::AuditRecord;

/// Logs a client's action, so that it can be shipped and kept for longer than the cluster keeps it.
pub fn log(record: &AuditRecord) {
    let (user, _) = record.client().unwrap_or_default();
    let AuditRecord { kind, object, description, .. } = record;
    tracing::info!(user, kind = kind.as_str(), object, description, "audit");
}
