//! Makes a node of a lost cluster follow the one that was restored from its backup. A former
//! manager steps down. See [`shoal_state::backup`].

use std::io;
use std::sync::Arc;
use std::time::Duration;

use shoal_agent::node_lifecycle::DesiredMembership;
use shoal_model::Role;
use shoal_net::{FrameSender, Identity};
use shoal_state::backup::{RIVAL_MIN, Standing};
use shoal_wire::codec;
use shoal_wire::v1::RestoreNotice;
use tokio::time::{sleep, timeout};

use super::{Member, Node};
use crate::backup::report::{self, Response};
use crate::error::{ApiError, internal};
use crate::files::{EPOCH, RIVAL};

/// How long an approval waits for the next call of the restored cluster, and how often it checks.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Member {
    /// Returns whether this node's manager certificate is from a cluster that has since been
    /// restored.
    pub(super) fn is_fenced(&self) -> bool {
        let identity = self.identity();
        identity.role == Role::Manager && identity.as_of < self.node.0.endpoint.epoch()
    }

    /// Responds to a [`RestoreNotice`].
    pub(super) async fn serve_restore(
        self: Arc<Self>,
        caller: Identity,
        has_old_root: bool,
        body: &[u8],
        tx: FrameSender,
    ) {
        let Ok(notice) = codec::decode(body, tx.version()) else { return };
        // A node trusts its own notice, but never sends it over the network.
        if caller.node_id != self.node_id() {
            report::send(tx, self.report_to(caller, has_old_root, notice).await).await;
        }
    }

    /// Follows the restored cluster and returns this node's report for it.
    pub(super) async fn report_to(
        self: &Arc<Self>,
        caller: Identity,
        has_old_root: bool,
        notice: RestoreNotice,
    ) -> Result<Response, ApiError> {
        let member = Arc::clone(self);
        let follow = async move { Box::pin(member.follow_restore(caller, has_old_root, notice)).await };
        self.node.on_actor_thread(follow).await?;
        self.components.recovery.report().await
    }

    /// Fails unless a user has approved the restored cluster, or this node's own has stopped
    /// working.
    async fn check_may_follow(&self, epoch: u64, has_old_root: bool) -> Result<(), ApiError> {
        let called_since = {
            let mut fence = self.fence.lock();
            if fence.approved == Some(epoch) {
                return Ok(());
            }
            fence.record_call(epoch)
        };
        let status = self.agent.status.borrow().clone();
        // A manager that is still opening its log may turn out to be the only voter.
        let may_lead = match self.manager() {
            Some(manager) => manager.raft.voters().into_keys().eq([self.node_id()]),
            None => self.identity().role == Role::Manager && !self.is_fenced(),
        };
        let since_session = status.closed_at.unwrap_or(self.started_at).elapsed();
        let leaderless = (status.leader.is_none() && !may_lead).then_some(since_session);
        let files = &self.node.0.data;
        let is_rival = files.epoch(RIVAL).await.is_some_and(|rival| epoch <= rival);
        if !is_rival && status.leader.is_some() && called_since >= self.node.0.time_scale.of(RIVAL_MIN) {
            tracing::warn!(
                epoch,
                "a restored copy of this cluster is running: stop it, or run `shoal cluster backup follow` to \
                 switch to it"
            );
            files.save_epoch(RIVAL, epoch).await.map_err(internal)?;
        }
        let standing = Standing { leaderless, is_rival, has_old_root };
        standing.check().map_err(|refusal| ApiError::Conflict(refusal.to_string()))
    }

    /// Approves the restored cluster that is calling this node, and waits until the node follows
    /// it.
    pub(super) async fn approve_restore(&self) -> Result<(), ApiError> {
        let (endpoint, conflict) = (&self.node.0.endpoint, |why: &str| ApiError::Conflict(why.into()));
        let follow = async {
            let epoch = loop {
                let mut callers = self.fence.lock().callers();
                callers.retain(|epoch| *epoch > endpoint.epoch());
                match callers[..] {
                    [] => sleep(POLL_INTERVAL).await,
                    [epoch] => break epoch,
                    _ => {
                        return Err(conflict(
                            "several restored clusters are calling this node: stop all but one",
                        ));
                    }
                }
            };
            self.fence.lock().approved = Some(epoch);
            while endpoint.epoch() < epoch {
                sleep(POLL_INTERVAL).await;
            }
            Ok(())
        };
        let result = timeout(FOLLOW_TIMEOUT, follow).await;
        self.fence.lock().approved = None;
        result.map_err(|_| {
            conflict(
                "failed to follow a restored cluster: run `shoal cluster backup status` on its manager for \
                the reason",
            )
        })?
    }

    /// Switches to the managers of a restored cluster for good.
    async fn follow_restore(
        &self,
        caller: Identity,
        has_old_root: bool,
        notice: RestoreNotice,
    ) -> Result<(), ApiError> {
        let RestoreNotice { epoch, managers } = notice;
        let _guard = self.node.0.lifecycle.lock().await;
        let (own, endpoint) = (self.identity(), &self.node.0.endpoint);
        let refuse = |why: &str| Err(ApiError::Conflict(why.into()));
        // The epoch of a node that has never followed a restore is 0.
        let is_known = epoch != 0 && epoch == endpoint.epoch() || caller == own;
        if self.is_stopped() {
            return refuse("the node is stopping");
        }
        if caller.as_of < epoch || !is_known && epoch <= own.as_of.max(endpoint.epoch()) {
            return refuse("the node follows a cluster that is newer than this restore");
        }
        let (status, manager) = (self.agent.status.borrow().clone(), self.manager());
        if !is_known || has_old_root {
            self.check_may_follow(epoch, has_old_root).await?;
        }
        if epoch == endpoint.epoch() && status.leader.is_some() && !self.is_fenced() {
            return Ok(());
        }
        // Once the epoch is stored, the Raft log is deleted, also after a crash.
        if let Some(manager) = manager.filter(|_| own.as_of < epoch) {
            manager.backups.take_last_backup().await?;
        }
        // The addresses come first, so that a crash cannot leave the node with only fenced
        // managers.
        self.stored.remember(|saved| saved.managers.clone_from(&managers)).await;
        self.node.0.data.save_epoch(EPOCH, epoch).await.map_err(internal)?;
        tracing::warn!(manager = %caller.node_id, epoch, "following a cluster that was restored from a backup");
        let before = self.addresses.managers();
        endpoint.set_epoch(epoch);
        self.addresses.replace_managers(&managers);
        // End a session with an old leader that has come back.
        let old = before.iter().map(|it| it.node_id).chain(status.leader);
        old.filter(|id| *id != caller.node_id).for_each(|id| endpoint.close_peer(id));
        managers.iter().filter_map(|it| it.addr.parse().ok()).for_each(|addr| self.membership.contact(addr));
        if self.is_fenced() {
            self.node.step_down(self).await.map_err(internal)?;
        }
        Ok(())
    }
}

impl Node {
    /// Ends the manager role of a [fenced](Member::is_fenced) node. The lifecycle loop then
    /// requests a worker certificate. The caller must hold the lifecycle lock.
    pub(super) async fn step_down(&self, member: &Member) -> io::Result<()> {
        member.lifecycle_inputs.set_keeps_log(true);
        member.lifecycle_inputs.set(DesiredMembership::Member(Role::Worker));
        if let Some(role) = member.take_role() {
            tracing::warn!("the cluster was restored from a backup; this node is no longer a manager");
            role.stop().await;
        }
        self.delete_raft_log(member).await
    }
}
