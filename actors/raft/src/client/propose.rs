//! Proposes commands from any manager: locally on the leader, otherwise by forwarding to it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use shoal_faults::{Bug, is_injected};
use shoal_model::NodeId;
use shoal_model::version::ShoalVersion;
use shoal_state::kv::Results;
use shoal_state::store::{ApplyError, Command, Readers, Requirement};
use shoal_wire::v1::{Outcome, ProposeRequest, ProposeResponse};
use shoal_wire::{Kind, codec};
use tokio::time::{Instant, timeout_at};

use crate::batch::COMMAND_BYTES_MAX;
use crate::consensus::Consensus;
use crate::error::ProposeError;
use crate::queues::attempt::{Attempt, Retryable};
use crate::queues::proposer::Failure;
use crate::transport::{SharedBody, TransportError};

/// Timeout for a proposal, including retries.
pub(crate) const TIMEOUT: Duration = Duration::from_millis(4_500);
/// Delay between attempts.
const PAUSE: Duration = Duration::from_millis(20);

impl Consensus {
    /// Commits a command and returns its index once it has been applied locally.
    pub(crate) async fn propose(&self, command: Command) -> Result<u64, ProposeError> {
        self.propose_as(self.proposal_ids.next(), command).await
    }

    /// Commits a command and returns the results of its local application.
    pub(crate) async fn propose_with_output(&self, command: Command) -> Result<Results, ProposeError> {
        let id = self.proposal_ids.next();
        let output = self.view.outputs.register(id);
        let index = self.propose_as(id, command).await?;
        output.take().ok_or(ProposeError::NotAppliedLocally { index })
    }

    async fn propose_as(&self, id: u128, command: Command) -> Result<u64, ProposeError> {
        let deadline = Instant::now() + self.timing.time_scale.of(TIMEOUT);
        let (bytes, format) = self.encode_for_log(&command)?;
        let Ok(_permit) = self.permits.try_acquire() else {
            return Err(ProposeError::Overloaded(self.proposals_max));
        };
        // A command with `term` set is "fenced": only the leader of that term may commit it, so it
        // is never forwarded or retried.
        let fenced = command.term.is_some() && !is_injected(Bug::StaleTermAccepted);
        let applied_before = *self.view.applied.borrow();
        let request = Arc::new(ProposeRequest { id, command });
        let mut unknown_outcome = false;
        let index = loop {
            let attempt = match self.leader() {
                Some(leader) if leader == self.me => {
                    self.propose_local(request.id, bytes.clone(), format, deadline).await
                }
                other if fenced => return Err(ProposeError::NotLeader(other)),
                Some(leader) => self.propose_remote(leader, &request, deadline).await,
                None => Err(Ok(Retryable::no_effect(""))),
            };
            let again = match attempt {
                Ok(index) => break index,
                Err(Err(error)) => return Err(error),
                Err(Ok(again)) if fenced && again.unknown_outcome => {
                    return Err(ProposeError::Unavailable(again.reason));
                }
                Err(Ok(_)) if fenced => return Err(ProposeError::NotLeader(self.leader())),
                Err(Ok(again)) => again,
            };
            unknown_outcome |= again.unknown_outcome;
            match self.wait_for_leader(&again.reason, deadline).await {
                Err(ProposeError::NoLeader(_)) if unknown_outcome => {
                    return Err(ProposeError::Unavailable(self.no_majority()));
                }
                other => other?,
            }
            if unknown_outcome {
                Box::pin(self.check_repeatable(applied_before, deadline)).await?;
            }
        };
        self.wait_applied(index, deadline).await
    }

    /// Checks that a proposal that may have been applied after the index `applied_before` would be
    /// recognized as a duplicate. Clients of the key-value store can replace the whole deduplication
    /// table in less than a second, and a repeated write would undo later ones.
    async fn check_repeatable(&self, applied_before: u64, deadline: Instant) -> Result<(), ProposeError> {
        let unknown = || ProposeError::Unavailable(self.no_majority());
        while timeout_at(deadline, self.read_index()).await.map_err(|_| unknown())?.is_err() {
            self.wait_for_leader("", deadline).await.map_err(|_| unknown())?;
        }
        if self.view.remembers_after(applied_before) {
            return Ok(());
        }
        Err(ProposeError::Unavailable(
            "the leader's response was lost, and the write may have been applied".into(),
        ))
    }

    /// Encodes a command, and returns the version of its format. Rejects one that some node's Shoal
    /// version could not read. A follower may know only some nodes' versions, but the leader knows
    /// all of them.
    fn encode_for_log(&self, command: &Command) -> Result<(Bytes, ShoalVersion), ProposeError> {
        let state = self.view.state();
        let checked = state.check_versions(command.requirements(&state), |node| self.node_version(node));
        checked.map_err(ApplyError::from)?;

        // The gate checks only members, and a cluster that is being created has none.
        let format = command.format(&state);
        let own = Requirement { subject: "this change", since: format, readers: Readers::Managers };
        own.check(&self.me.to_string(), ShoalVersion::CURRENT).map_err(ApplyError::from)?;

        let bytes = codec::encode_record(command, format);
        let bytes = bytes.map_err(|error| ProposeError::Unavailable(error.to_string()))?;
        if bytes.len() > COMMAND_BYTES_MAX {
            return Err(ProposeError::TooLarge { bytes: bytes.len(), limit: COMMAND_BYTES_MAX });
        }
        Ok((bytes.into(), format))
    }

    pub(crate) fn members_run(&self, since: ShoalVersion) -> bool {
        self.view.state().nodes().filter_map(|node| self.node_version(node.id)).all(|runs| runs >= since)
    }

    /// Returns a node's Shoal version, if it has been in contact since this daemon started.
    pub(crate) fn node_version(&self, node: NodeId) -> Option<ShoalVersion> {
        if node == self.me { Some(ShoalVersion::CURRENT) } else { self.net.transport.node_version(node) }
    }

    /// Waits until a node other than `leader` is the known leader.
    async fn wait_for_other_leader(&self, leader: NodeId) {
        let mut leadership = self.leadership.subscribe();
        let known = leadership.wait_for(|now| now.leader.is_some_and(|now| now != leader)).await.is_ok();
        if !known {
            std::future::pending::<()>().await;
        }
    }

    /// Returns the known leader, if any.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        self.leadership.borrow().leader
    }

    /// Waits briefly before a retry, or until the leadership changes.
    ///
    /// # Errors
    /// Returns an error if the deadline passes or Raft has stopped.
    pub(crate) async fn wait_for_leader(&self, reason: &str, deadline: Instant) -> Result<(), ProposeError> {
        if let Some(why) = self.stopped() {
            return Err(ProposeError::Stopped(why));
        }
        let mut leadership = self.leadership.subscribe();
        let pause = Instant::now() + self.timing.time_scale.of(PAUSE);
        if timeout_at(pause.min(deadline), leadership.changed()).await.is_err() && Instant::now() >= deadline
        {
            return Err(ProposeError::NoLeader(self.no_leader(reason)));
        }
        Ok(())
    }

    /// Builds the error message for a missing leader.
    pub(crate) fn no_leader(&self, reason: &str) -> String {
        if let Some(full) = self.health.full() {
            return full;
        }
        let voters = self.voters();
        let reached = voters.keys().filter(|node| self.reachable().contains(node)).count();
        let needed = voters.len() / 2 + 1;
        let mut text = format!(
            "too few managers may be online ({reached} of {} reachable, including this one; \
             {needed} required)",
            voters.len()
        );
        if !reason.is_empty() {
            text.push_str(": ");
            text.push_str(reason);
        }
        text
    }

    /// Builds the error message for a commit timeout.
    fn no_majority(&self) -> String {
        self.health.full().unwrap_or_else(|| {
            let reachable = self.reachable();
            let voters = self.voters();
            let reached = voters.keys().filter(|node| reachable.contains(node)).count();
            format!(
                "timed out waiting for the change to be committed ({reached} of {} managers \
                 reachable, {} required); it may still be committed later",
                voters.len(),
                voters.len() / 2 + 1
            )
        })
    }

    /// Proposes a command on this node as the leader.
    pub(crate) async fn propose_local(
        &self,
        id: u128,
        command: Bytes,
        format: ShoalVersion,
        deadline: Instant,
    ) -> Attempt<ProposeError> {
        let early = is_injected(Bug::AckBeforeCommit);
        let deadline = if early { Instant::now() + self.timing.time_scale.of(PAUSE * 10) } else { deadline };
        let reply = self.proposer.offer(id, command, format);
        let reply = tokio::select! {
            biased;
            reply = timeout_at(deadline, reply) => reply,
            () = self.wait_for_other_leader(self.me) => {
                return Err(Ok(Retryable::unknown_outcome("this manager is no longer the leader; the change may still be committed")));
            }
        };
        match reply {
            Ok(Ok(Ok(index))) => Ok(index),
            Ok(Ok(Err(failure))) => Err(match failure {
                Failure::NotLeader(_) => Ok(Retryable::no_effect("")),
                Failure::Rejected(error) => Err(ProposeError::Rejected(error)),
                Failure::Unknown(reason) => Err(ProposeError::Unavailable(reason)),
                Failure::Overloaded => Err(ProposeError::Overloaded(self.proposals_max)),
                Failure::Stopped(reason) => Err(ProposeError::Stopped(reason)),
            }),
            Ok(Err(_)) => Err(Err(ProposeError::Unavailable("raft stopped".into()))),
            Err(_) if early => Ok(0),
            Err(_) => Err(Err(ProposeError::Unavailable(self.no_majority()))),
        }
    }

    async fn propose_remote(
        &self,
        leader: NodeId,
        request: &Arc<ProposeRequest>,
        deadline: Instant,
    ) -> Attempt<ProposeError> {
        let reply: ProposeResponse = self
            .call_leader(leader, Kind::Propose, Arc::<ProposeRequest>::clone(request), deadline)
            .await
            .map_err(Ok)?;
        match reply {
            Outcome::Done(index) => Ok(index),
            Outcome::NotLeader(_) => Err(Ok(Retryable::no_effect(""))),
            Outcome::Rejected(error) => Err(Err(ProposeError::Rejected(error))),
            Outcome::Unavailable(reason) | Outcome::Conflict(reason) => {
                Err(Err(ProposeError::Unavailable(reason)))
            }
        }
    }

    /// Sends a request to the leader, and gives up if another node becomes the leader.
    pub(crate) async fn call_leader<A>(
        &self,
        leader: NodeId,
        kind: Kind,
        request: SharedBody,
        deadline: Instant,
    ) -> Result<A, Retryable>
    where
        A: serde::de::DeserializeOwned + Send + 'static,
    {
        let Some(addr) = self.address(leader) else {
            return Err(Retryable::no_effect(format!("the address of leader {leader} is unknown")));
        };
        let time = deadline.saturating_duration_since(Instant::now());
        let reply = tokio::select! {
            biased;
            reply = self.net.call(leader, &addr, kind, request, time) => reply,
            () = self.wait_for_other_leader(leader) => return Err(Retryable::unknown_outcome("the leader was lost")),
        };
        match reply {
            Ok(Ok(reply)) => Ok(reply),
            Ok(Err(TransportError::Unreachable(reason))) => Err(Retryable::no_effect(reason)),
            Ok(Err(error)) => {
                Err(Retryable::unknown_outcome(format!("request to leader {leader} failed: {error}")))
            }
            Err(_) => Err(Retryable::unknown_outcome("the request was canceled")),
        }
    }

    pub(crate) async fn wait_applied(&self, index: u64, deadline: Instant) -> Result<u64, ProposeError> {
        let mut applied = self.view.applied.subscribe();
        let waited = timeout_at(deadline, applied.wait_for(|applied| *applied >= index)).await;
        match waited {
            Ok(Ok(_)) => Ok(index),
            _ => Err(ProposeError::NotAppliedLocally { index }),
        }
    }

    /// Handles a proposal forwarded by another manager.
    pub(crate) async fn handle_proposal(&self, request: ProposeRequest) -> ProposeResponse {
        if let Some(proposed) = request.command.term
            && !is_injected(Bug::StaleTermAccepted)
        {
            let committed = self.leadership.borrow().term;
            return Outcome::Rejected(ApplyError::StaleTerm { proposed, committed });
        }
        if self.leader() != Some(self.me) {
            return Outcome::NotLeader(self.leader());
        }
        let (bytes, format) = match self.encode_for_log(&request.command) {
            Ok(encoded) => encoded,
            Err(ProposeError::Rejected(error)) => return Outcome::Rejected(error),
            Err(error) => return Outcome::Conflict(error.to_string()),
        };
        let Ok(_permit) = self.permits.try_acquire() else {
            return Outcome::Conflict(ProposeError::Overloaded(self.proposals_max).to_string());
        };
        let deadline = Instant::now() + self.timing.time_scale.of(TIMEOUT);
        match self.propose_local(request.id, bytes, format, deadline).await {
            Ok(index) => Outcome::Done(index),
            Err(Ok(again)) if again.unknown_outcome => Outcome::Unavailable(again.reason),
            Err(Ok(_)) => Outcome::NotLeader(self.leader()),
            Err(Err(ProposeError::Rejected(error))) => Outcome::Rejected(error),
            Err(Err(error)) => Outcome::Unavailable(error.to_string()),
        }
    }
}
