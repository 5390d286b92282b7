//! Audit records for actions that commit no change of their own.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use shoal_model::{AuditKind, ObjectId};
use shoal_state::store::{Command, Write};
use tokio::task::JoinHandle;

use super::{Context, WRITE_TIMEOUT};
use crate::{audit, clock};

impl Context {
    /// Records an action on `object` that no write of this request describes, such as opening a
    /// shell.
    pub async fn record_audit_entry(&self, kind: AuditKind, object: ObjectId, description: String) {
        let _ = self.spawn_record(kind, Some(object), description).await;
    }

    /// Records an action that does not change the state, in the daemon's log, the audit log and the
    /// history of `object`. It is committed in the background, so that the action also works
    /// without a leader. In that case, only the daemon's log has it.
    pub(crate) fn spawn_record(
        &self,
        kind: AuditKind,
        object: Option<ObjectId>,
        description: String,
    ) -> JoinHandle<()> {
        self.set_recorded();
        let api = Arc::clone(&self.server.node);
        let (author, context, at) = (self.client(), self.clone(), clock::now());
        tokio::spawn(async move {
            let state = api.state().unwrap_or_default();
            let name = object.map(|object| audit::object_name(object, &state, &state)).unwrap_or_default();
            let record = author.await.record(kind, name, description);
            shoal_actors::audit::log(&record);
            let command = Command { at, ..context.command(Vec::new(), vec![Write::audit(object, record)]) };
            // The client's connection must not count as open while there is no leader.
            drop(context);
            let _ = tokio::time::timeout(WRITE_TIMEOUT, api.propose(command)).await;
        })
    }

    pub(crate) fn is_recorded(&self) -> bool {
        self.identity.is_recorded.load(Ordering::Relaxed)
    }

    pub(crate) fn set_recorded(&self) {
        self.identity.is_recorded.store(true, Ordering::Relaxed);
    }

    /// Returns the names of the client and of this node.
    pub(crate) fn client(&self) -> impl Future<Output = audit::Client> + use<> {
        let caller = self.identity.caller.clone();
        let node = self.api.local().description.map(|host| host.hostname).unwrap_or_default();
        async move {
            let name = tokio::task::spawn_blocking(move || caller.name()).await.unwrap_or_default();
            audit::Client { name, node }
        }
    }
}
