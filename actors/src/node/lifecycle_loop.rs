//! The loop that executes the node lifecycle steps that `shoal-agent` selects: renewing the
//! certificate, starting or stopping Raft, and becoming a voter.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use shoal_agent::node_lifecycle::{DesiredMembership, LifecycleState, RaftStatus, Step};
use shoal_model::Backoff;
use shoal_raft::{KeyError, OpenError, StartError};
use tokio::time::{Instant, sleep};

use super::{Member, Node, internal};
use crate::api::ApiError;

/// Backoff before repeating a step that failed or has had no effect yet.
const RETRY: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));
/// Interval at which the loop re-evaluates the next step even though nothing has changed.
const POLL_INTERVAL: Duration = Duration::from_secs(30);
/// Time that a restarted manager needs to read its Raft log and learn who the voters are. Only
/// after this time can the manager conclude that it is not a voter.
pub(super) const SETTLE: Duration = Duration::from_secs(2);

const REMOVED: &str =
    "this node was removed from the cluster: run \"docker swarm leave\", then join again with a token";

impl Member {
    fn situation(&self) -> LifecycleState {
        let (me, certified) = (self.node_id(), self.identity().role);
        let manager = self.manager();
        // Until a leader reports this node's role, use the role in the local Raft log, which may
        // already record a demotion.
        let of_log = || Some(manager.as_ref()?.raft.state().node(me)?.spec.role);
        let wanted = *self.lifecycle_inputs.wanted.lock();
        let consensus = match &manager {
            None if self.lifecycle_inputs.keeps_log.load(Ordering::Acquire) => RaftStatus::Leftover,
            None => RaftStatus::Stopped,
            Some(manager) => {
                // Check the leader's list of managers as well as the local log. A node that was
                // demoted and promoted again while unreachable is still a voter according to its
                // own log, but is missing from the leader's list.
                let is_named = self.addresses.managers().iter().any(|manager| manager.node_id == me);
                RaftStatus::Running { votes: is_named && manager.raft.voters().contains_key(&me) }
            }
        };
        LifecycleState {
            wanted: wanted.unwrap_or_else(|| DesiredMembership::Member(of_log().unwrap_or(certified))),
            certified,
            consensus,
            is_leaving: self.lifecycle_inputs.is_leaving.load(Ordering::Acquire),
        }
    }
}

impl Node {
    /// Starts the member's lifecycle loop. The loop waits at least `settle` before it requests to
    /// become a voter.
    pub(super) fn start_lifecycle(&self, member: &Arc<Member>, settle: Duration) {
        self.spawn_on_actor_thread(self.clone().live(Arc::downgrade(member), settle));
    }

    async fn live(self, member: Weak<Member>, settle: Duration) {
        let settled = Instant::now() + self.0.time_scale.of(settle);
        let (mut last, mut backoff) = (Step::Idle, RETRY);
        loop {
            let Some(member) = member.upgrade().filter(|member| !member.is_stopped()) else { return };
            let step = member.situation().next_step();
            if step != last {
                (last, backoff) = (step, RETRY);
            }
            let rest = match step {
                Step::Idle => POLL_INTERVAL,
                Step::RequestVoterRole if Instant::now() < settled => settled - Instant::now(),
                _ => {
                    let delay = backoff.next_delay();
                    if let Err(error) = self.take(step, &member).await {
                        tracing::debug!(%error, ?step, ?delay, "lifecycle step failed; retrying");
                    }
                    delay
                }
            };
            if step == Step::Leave {
                return;
            }
            let lifecycle_inputs = Arc::clone(&member.lifecycle_inputs);
            let mut stopped = member.stopped();
            drop(member);
            tokio::select! {
                biased;
                _ = stopped.changed() => return,
                () = lifecycle_inputs.changed.notified() => {}
                () = sleep(rest) => {}
            }
        }
    }

    async fn take(&self, step: Step, member: &Arc<Member>) -> Result<(), ApiError> {
        match step {
            Step::Idle => Ok(()),
            Step::Renew => member.renewal.renew().await.map_err(internal),
            Step::RequestVoterRole => {
                let asked = member.request_voter_role(member.node_id(), &member.addr().to_string()).await;
                asked.map_err(ApiError::Unavailable)
            }
            Step::StartRaft | Step::StopRaft => {
                let _guard = self.0.lifecycle.lock().await;
                // The situation may have changed while waiting for the lock.
                if member.is_stopped() || member.situation().next_step() != step {
                    return Ok(());
                }
                let done = self.change_consensus(member, step == Step::StartRaft).await;
                done.inspect_err(
                    |error| tracing::error!(%error, ?step, "failed to switch to the new role; retrying"),
                )
            }
            Step::Leave => {
                self.removed(member, REMOVED).await;
                Ok(())
            }
        }
    }

    async fn change_consensus(&self, member: &Arc<Member>, starts: bool) -> Result<(), ApiError> {
        if starts {
            tracing::info!("node promoted to manager; starting raft");
            let raft = match self.open_raft(member, false).await {
                // The locked Raft log is left over from before this node was demoted. The node's
                // last Raft vote must be kept, but it is stored separately, so the log can be
                // deleted.
                Err(StartError::Open(OpenError::Key(KeyError::Locked))) => {
                    self.delete_raft_log(member).await.map_err(internal)?;
                    self.open_raft(member, false).await
                }
                opened => opened,
            };
            self.start_manager(member, raft.map_err(internal)?);
            return Ok(());
        }
        member.lifecycle_inputs.set_keeps_log(true);
        if let Some(role) = member.take_role() {
            tracing::info!("node demoted to worker; stopping raft");
            role.stop().await;
        }
        self.delete_raft_log(member).await.map_err(internal)?;
        member.lifecycle_inputs.set_keeps_log(false);
        Ok(())
    }
}
