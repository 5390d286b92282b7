//! Audits and proposes changes to the cluster state. The state machine authorizes them.

use std::sync::Arc;

use shoal_actors::api::ApiError;
use shoal_model::release::Release;
use shoal_model::{AuditKind, ObjectId, ReleaseId, ServiceSpec, UploadRef};
use shoal_state::auth::Permission;
use shoal_state::releases::ReleaseWrite;
use shoal_state::store::{ApplyError, Expect, State, Write};

use crate::context::{Context, WRITE_TIMEOUT};
use crate::http::error::HttpError;
use crate::{audit, permissions};

/// Maximum encoded size of an atomic change, slightly below the Raft log's limit per command.
pub(crate) const CHANGE_BYTES_MAX: usize = 1_000 << 10;

impl Context {
    /// Commits `writes` if the preconditions in `expects` hold.
    ///
    /// # Errors
    /// Same as `NodeApi::propose`, plus 403 if a service lacks a permission and 503 on timeout.
    pub(crate) async fn propose(
        &self,
        expects: Vec<Expect>,
        mut writes: Vec<Write>,
    ) -> Result<u64, HttpError> {
        if let Ok(state) = self.api.state() {
            permissions::check(&state, &writes)?;
        }
        if let Some((state, author)) = self.author().await {
            writes.extend(audit::audit_entries(&state, &writes, &author, &self.identity.request_line));
        }
        Ok(self.commit(expects, writes).await??)
    }

    /// Commits `write` with an audit entry that has the given description.
    pub(crate) async fn propose_described(
        &self,
        write: Write,
        object: ObjectId,
        description: String,
    ) -> Result<(), HttpError> {
        self.propose_described_if(Vec::new(), vec![write], object, description).await
    }

    /// Like [`Self::propose_described`], with preconditions and several writes.
    pub(crate) async fn propose_described_if(
        &self,
        expects: Vec<Expect>,
        mut writes: Vec<Write>,
        object: ObjectId,
        description: String,
    ) -> Result<(), HttpError> {
        if let Some((state, author)) = self.author().await {
            let record =
                author.record(AuditKind::Change, audit::object_name(object, &state, &state), description);
            writes.push(Write::audit(object, record));
        }
        self.commit(expects, writes).await??;
        Ok(())
    }

    /// Commits `writes` as they are. Every change of a client passes this point, which confirms its
    /// user and logs the change or its denial. The outer error is a revoked user or a timeout.
    pub(crate) async fn commit(
        &self,
        expects: Vec<Expect>,
        writes: Vec<Write>,
    ) -> Result<Result<u64, ApiError>, HttpError> {
        // The state machine takes a command without a tenant for an administrator's.
        self.require(Permission::Deploy)?;
        // A client could delay its request's body until it has been revoked.
        if self.dry_run.is_none() {
            Box::pin(self.confirm_user()).await?;
            check_uploaded(&writes)?;
        }
        let node = if self.dry_run.is_some() { &self.api } else { &self.server.node };
        // An empty command would make every manager hash its state.
        if writes.is_empty()
            && expects.is_empty()
            && let Ok(state) = node.state()
        {
            return Ok(Ok(state.applied()));
        }
        node.state().iter().try_for_each(|state| check_new_ids(state, &writes))?;
        let record =
            |write: &Write| if let Write::Audit(_, record) = write { Some(record.clone()) } else { None };
        let records: Vec<_> = writes.iter().filter_map(record).collect();
        let done = tokio::time::timeout(WRITE_TIMEOUT, self.api.propose(self.command(expects, writes)));
        let done = done.await.map_err(|_| {
            HttpError::unavailable(format!(
                "the cluster did not commit the change within {} s: it may have no leader; the \
                 change may or may not be applied later",
                WRITE_TIMEOUT.as_secs()
            ))
        })?;
        if let Err(ApiError::Rejected(ApplyError::Denied(reason))) = &done {
            self.record_denial(reason.clone());
        }
        for record in records.iter().filter(|_| done.is_ok()) {
            self.set_recorded();
            shoal_actors::audit::log(record);
        }
        Ok(done)
    }

    /// Returns a release that this request has committed, and the state that has it.
    pub(crate) async fn committed_release(&self, id: ReleaseId) -> Result<(State, Arc<Release>), HttpError> {
        let mut state = self.api.state()?;
        if state.releases().get(id).is_none() {
            state = self.read().await?.state;
        }

        let release = state.releases().get(id).cloned().ok_or_else(|| {
            HttpError::unavailable("the release was accepted, but cannot be read: run `shoal stack history`")
        })?;
        Ok((state, release))
    }

    /// Returns the state and the author of changes, or `None` if this request's are not audited.
    async fn author(&self) -> Option<(State, audit::Client)> {
        let state = self.server.node.state().ok().filter(|_| self.dry_run.is_none())?;
        Some((state, self.client().await))
    }
}

/// Requires that new objects have unused IDs. The client chooses the seed of a plan's IDs, and
/// could otherwise adopt the tasks or the bridge of a removed object.
pub(crate) fn check_new_ids(state: &State, writes: &[Write]) -> Result<(), HttpError> {
    let reused = writes.iter().find(|write| match write {
        Write::ServiceCreate(new) => {
            state.service(new.id).is_some() || state.tasks_of_service(new.id).next().is_some()
        }
        Write::NetworkCreate(new) => {
            // A bridge's name has only a part of the ID.
            let bridge = new.id.bridge();
            state.networks().any(|it| it.id.bridge() == bridge)
                || state.retired_networks().any(|it| it.id.bridge() == bridge)
        }
        Write::ContentCreate(new) => state.content(new.id).is_some(),
        Write::Release(write) => matches!(&**write, ReleaseWrite::Submit(new) if reuses_id(state, new)),
        _ => false,
    });
    match reused.and_then(audit::created_name) {
        Some(name) => Err(HttpError::conflict(format!(
            "failed to create {name}: its ID is still in use: create a new plan with another seed"
        ))),
        None => Ok(()),
    }
}

/// Rejects the placeholder with which a dry run, and therefore a saved plan, stands in for an upload.
fn check_uploaded(writes: &[Write]) -> Result<(), HttpError> {
    let is_pending = |spec: &ServiceSpec| spec.task.container.uploads().any(|it| it == UploadRef::PENDING);
    let has_pending = writes.iter().any(|write| match write {
        Write::ServiceCreate(service) => is_pending(&service.spec),
        Write::ServiceSpec(_, spec) => is_pending(spec),
        Write::Release(write) => {
            matches!(&**write, ReleaseWrite::Submit(new) if new.services.iter().any(|it| is_pending(&it.spec)))
        }
        _ => false,
    });

    if has_pending {
        return Err(HttpError::invalid("an image or project file is not uploaded yet: run `shoal deploy`"));
    }
    Ok(())
}

fn reuses_id(state: &State, release: &Release) -> bool {
    release.services.iter().any(|new| match state.service(new.id) {
        Some(existing) => existing.spec.name != new.spec.name,
        None => state.tasks_of_service(new.id).next().is_some(),
    })
}
