//! Authorizes and commits writes on a manager.

use std::time::Duration;

use rand::RngExt as _;
use shoal_model::grants::Access;
use shoal_model::{AuditKind, AuditRecord};
use shoal_raft::ProposeError;
use shoal_state::auth::{Caller, Claim, Denied};
use shoal_state::catalog;
use shoal_state::discovery::{self, Body, Mutation, RequestError};
use shoal_state::kv::{Kv, KvWrite, Op, SessionId, SessionSpec, Verb};
use shoal_state::store::{ApplyError, Command, Write};
use tokio::time::Instant;

use super::quota::{CATALOG_WRITE_COST, write_cost};
use super::server::Server;
use crate::audit::log;

/// The cost of creating or ending a session, as a number of writes to keys.
const SESSION_OPERATIONS: usize = 8;
/// Number of keys in a deleted tree that cost as much as one write.
const DELETIONS_PER_WRITE: usize = 4;
/// Keys beyond this number are not charged, so that the cost of any transaction can be paid.
const DELETIONS_MAX: usize = 1 << 17;

impl Server {
    pub(super) async fn write(
        &self,
        claim: &Claim,
        caller: &Caller,
        mutation: Mutation,
    ) -> Result<Body, RequestError> {
        match mutation {
            Mutation::Key(op) if op.verb.is_write() => {
                let ops = vec![op];
                discovery::authorize_ops(caller, &ops)?;
                self.quotas.pace_write(&caller.principal, cost_of(&ops)).await?;
                let write = KvWrite::Transaction { ops, owner: caller.principal.clone() };
                self.commit(claim, vec![Write::Kv(write)]).await.map(|()| Body::None)
            }
            Mutation::Key(op) => self.transact(claim, caller, vec![op]).await.map(|_| Body::None),
            Mutation::Transaction(ops) => self.transact(claim, caller, ops).await,
            Mutation::SessionCreate(spec) => self.create_session(claim, caller, spec).await,
            Mutation::SessionRenew(id) => {
                // The user's grants may have changed since it created the session.
                if caller.is_restricted_user && caller.grants.keys(Access::Write).next().is_none() {
                    return Err(Denied::Forbidden(
                        "renewing a session requires write access to a key".into(),
                    )
                    .into());
                }
                // A renewal takes a place in the leader's queue of reads.
                let _permit = self.quotas.read_index().await?;
                let session = self.parts.sessions.renew(id, &caller.principal).await?;
                Ok(Body::Sessions(session.into_iter().collect()))
            }
            Mutation::SessionDestroy(id) => {
                self.destroy_session(claim, caller, id).await.map(|()| Body::None)
            }
            mutation => self.change_catalog(claim, caller, &mutation).await.map(|()| Body::None),
        }
    }

    async fn transact(&self, claim: &Claim, caller: &Caller, ops: Vec<Op>) -> Result<Body, RequestError> {
        discovery::authorize_ops(caller, &ops)?;
        // Large results are rejected and delayed in advance, because an error must have no effect.
        let bytes = || discovery::transaction_bytes(&self.state(), &ops);
        let bytes = self.quotas.pace_evaluation(&caller.principal, bytes).await??;
        self.quotas.pace_response(&caller.principal, bytes).await?;
        let results = if ops.iter().any(|op| op.verb.is_write()) {
            let trees = || cost_of_trees(self.state().kv(), &ops);
            let trees = self.quotas.pace_evaluation(&caller.principal, trees).await?;
            self.quotas.pace_write(&caller.principal, cost_of(&ops) + trees).await?;
            let write = KvWrite::Transaction { ops, owner: caller.principal.clone() };
            let _permit = self.quotas.proposal().await?;
            let (command, record) = self.command(claim, vec![Write::Kv(write)]);
            let results = self.parts.raft.propose_with_output(command).await.map_err(request_error)?;
            record.iter().for_each(log);
            results
        } else {
            self.catch_up().await?;
            discovery::authorize_ops(&self.verify(claim)?, &ops)?;
            self.state().kv().read(&ops)?
        };
        Ok(Body::Entries(results.into_entries()))
    }

    async fn create_session(
        &self,
        claim: &Claim,
        caller: &Caller,
        spec: SessionSpec,
    ) -> Result<Body, RequestError> {
        self.catch_up().await?;
        let id = SessionId(self.parts.rng.lock().random_range(1..=u128::MAX));
        let write = discovery::plan_session(&self.state(), caller, id, spec)?;
        self.quotas.pace_write(&caller.principal, write_cost(SESSION_OPERATIONS, 0)).await?;
        self.commit(claim, vec![Write::Kv(write)]).await?;
        let session = self.state().kv().session(id).cloned();
        let lost = || RequestError::Unavailable("failed to read the new session".into());
        Ok(Body::Sessions(vec![session.ok_or_else(lost)?]))
    }

    async fn destroy_session(
        &self,
        claim: &Claim,
        caller: &Caller,
        id: SessionId,
    ) -> Result<(), RequestError> {
        self.catch_up().await?;
        let Some(write) = discovery::plan_session_end(&self.state(), caller, id)? else { return Ok(()) };
        self.quotas.pace_write(&caller.principal, write_cost(SESSION_OPERATIONS, 0)).await?;
        self.commit(claim, vec![Write::Kv(write)]).await
    }

    async fn change_catalog(
        &self,
        claim: &Claim,
        caller: &Caller,
        mutation: &Mutation,
    ) -> Result<(), RequestError> {
        let plan = || catalog::plan(&self.state(), &self.verify(claim)?, mutation);
        self.catch_up().await?;
        // Refreshing a TTL check changes nothing, so it does not count against the write rate.
        if self.quotas.pace_evaluation(&caller.principal, plan).await??.is_empty() {
            return Ok(());
        }
        self.quotas.pace_write(&caller.principal, CATALOG_WRITE_COST).await?;
        // The state may have changed during the delay.
        let writes = self.quotas.pace_evaluation(&caller.principal, plan).await??;
        if writes.is_empty() { Ok(()) } else { self.commit(claim, writes).await }
    }

    async fn commit(&self, claim: &Claim, writes: Vec<Write>) -> Result<(), RequestError> {
        let _permit = self.quotas.proposal().await?;
        let (command, record) = self.command(claim, writes);
        self.parts.raft.propose(command).await.map_err(request_error)?;
        record.iter().for_each(log);
        Ok(())
    }

    /// Returns the command for `writes`, and the audit record that it includes for a user or peer.
    fn command(&self, claim: &Claim, mut writes: Vec<Write>) -> (Command, Option<AuditRecord>) {
        let record = self.record(claim, AuditKind::Change, || discovery::describe_writes(&writes));
        writes.extend(record.clone().map(|record| Write::audit(None, record)));
        (Command { at: (self.parts.clock)(), writes, ..Command::default() }, record)
    }

    fn record(
        &self,
        claim: &Claim,
        kind: AuditKind,
        describe: impl FnOnce() -> String,
    ) -> Option<AuditRecord> {
        discovery::audit_record(&self.state(), claim, kind, describe)
    }

    /// Records a user's request that has not committed anything in this cluster. If the user causes
    /// too many of these, only the daemon's log has them.
    pub(super) async fn audit(&self, claim: &Claim, kind: AuditKind, describe: impl FnOnce() -> String) {
        let Some(record) = self.record(claim, kind, describe) else { return };
        log(&record);
        let (user, _) = record.client().unwrap_or_default();
        if self.records.lock().allows((user.to_owned(), kind), Instant::now())
            && let Ok(_permit) = self.quotas.proposal().await
        {
            let command = Command {
                at: (self.parts.clock)(),
                writes: vec![Write::audit(None, record)],
                ..Command::default()
            };
            // The request's own result is more useful to the client than this error.
            let _ = self.parts.raft.propose(command).await;
        }
    }
}

fn cost_of(ops: &[Op]) -> Duration {
    let bytes = |op: &Op| op.key.len() + op.verb.value_bytes();
    write_cost(ops.len(), ops.iter().map(bytes).sum())
}

/// Returns the cost of the trees that a transaction deletes. A failed operation restores them, so a
/// client could otherwise make every manager delete the same large tree over and over.
fn cost_of_trees(kv: &Kv, ops: &[Op]) -> Duration {
    let keys = ops.iter().filter(|op| op.verb == Verb::DeleteTree).flat_map(|op| kv.tree(&op.key));
    write_cost(keys.take(DELETIONS_MAX).count() / DELETIONS_PER_WRITE, 0)
}

fn request_error(error: ProposeError) -> RequestError {
    match error {
        ProposeError::Rejected(ApplyError::Kv(error)) => error.into(),
        ProposeError::Rejected(ApplyError::Catalog(error)) => error.into(),
        ProposeError::Rejected(error @ ApplyError::OverBudget(_)) => RequestError::Quota(error.to_string()),
        ProposeError::Rejected(error) => RequestError::Invalid(error.to_string()),
        ProposeError::TooLarge { .. } => RequestError::TooLarge(error.to_string()),
        ProposeError::Overloaded(_) => RequestError::Quota(error.to_string()),
        ProposeError::NoLeader(reason) => RequestError::Unavailable(reason),
        other => RequestError::Unavailable(other.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use shoal_state::auth::Principal;
    use shoal_state::kv::Value;
    use shoal_state::store::State;

    use super::*;

    #[test]
    fn deleted_tree_is_charged_by_its_number_of_keys() {
        let value = Value { bytes: Default::default(), flags: 0 };
        let ops = (0..40).map(|number| Op { key: format!("a/{number}"), verb: Verb::Set(value.clone()) });
        let write = KvWrite::Transaction { ops: ops.collect(), owner: Principal::Administrator };
        let mut state = State::default();
        state.apply(1, 1, Command { writes: vec![Write::Kv(write)], ..Command::default() }).unwrap();
        let cost = |key: &str| cost_of_trees(state.kv(), &[Op { key: key.into(), verb: Verb::DeleteTree }]);
        assert_eq!((cost("a/"), cost("b/")), (write_cost(40 / DELETIONS_PER_WRITE, 0), Duration::ZERO));
    }
}
