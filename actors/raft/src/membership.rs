//! Adds and removes voters while the cluster runs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::ChangeMembers;
use openraft::error::{ChangeMembershipError, ClientWriteError, RaftError};
use shoal_faults::{Bug, is_injected};
use shoal_model::{NodeId, Role};
use shoal_wire::Kind;
use shoal_wire::v1::{MembershipRequest, MembershipResponse, Outcome};
use tokio::time::{Instant, timeout_at};

use super::error::{MembershipError, ProposeError};
use super::types::RaftNode;
use crate::client::propose;
use crate::consensus::Consensus;
use crate::queues::attempt::Retryable;
use crate::reachability::REACHABLE_WITHIN;

/// Maximum number of managers in a cluster.
const MANAGERS_MAX: usize = 7;
/// Timeout for a whole membership change.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Polling interval while waiting for a membership change to make progress.
const TICK: Duration = Duration::from_millis(10);

type Changes = ChangeMembers<NodeId, RaftNode>;
/// Log index of the new membership. `Err(Ok(_))` means retry, and `Err(Err(_))` is a final error.
type Change = Result<u64, Result<Retryable, MembershipError>>;

impl Consensus {
    /// Adds a voter or updates its address. Returns the log index of the membership.
    pub(super) async fn add_voter(&self, node: NodeId, addr: String) -> Result<u64, MembershipError> {
        let request = MembershipRequest { node_id: node, addr };
        self.change_membership_of(Kind::AddVoter, request).await
    }

    pub(super) async fn remove_voter(&self, node: NodeId) -> Result<u64, MembershipError> {
        let request = MembershipRequest { node_id: node, addr: String::new() };
        self.change_membership_of(Kind::RemoveVoter, request).await
    }

    async fn change_membership_of(
        &self,
        kind: Kind,
        request: MembershipRequest,
    ) -> Result<u64, MembershipError> {
        let deadline = Instant::now() + self.timing.time_scale.of(TIMEOUT);
        // Without a leader, fail after the same timeout as a proposal.
        let mut leaderless = Instant::now() + self.timing.time_scale.of(propose::TIMEOUT);
        loop {
            let attempt = match self.leader() {
                Some(leader) if leader == self.me => {
                    self.change_membership_local(kind, request.clone(), deadline).await
                }
                Some(leader) => self.change_membership_remote(leader, kind, &request, deadline).await,
                None => Err(Ok(Retryable::no_effect(""))),
            };
            let reason = match attempt {
                Ok(index) => return Ok(index),
                Err(Err(error)) => return Err(error),
                Err(Ok(again)) => again.reason,
            };
            if self.leader().is_some() {
                leaderless = leaderless
                    .max(Instant::now() + self.timing.time_scale.of(Duration::from_secs(1)))
                    .min(deadline);
            }
            self.wait_for_leader(&reason, leaderless).await.map_err(membership_error)?;
        }
    }

    async fn change_membership_remote(
        &self,
        leader: NodeId,
        kind: Kind,
        request: &MembershipRequest,
        deadline: Instant,
    ) -> Change {
        let reply: Result<MembershipResponse, _> =
            self.call_leader(leader, kind, Arc::new(request.clone()), deadline).await;
        match reply.map_err(Ok)? {
            Outcome::Done(index) => Ok(index),
            Outcome::NotLeader(_) => Err(Ok(Retryable::no_effect(""))),
            Outcome::Rejected(error) => Err(Err(MembershipError::Conflict(error.to_string()))),
            Outcome::Conflict(reason) => Err(Err(MembershipError::Conflict(reason))),
            Outcome::Unavailable(reason) => Err(Err(MembershipError::Unavailable(reason))),
        }
    }

    /// Handles a membership request forwarded by another manager.
    pub(super) async fn handle_membership(
        &self,
        kind: Kind,
        request: MembershipRequest,
    ) -> MembershipResponse {
        if self.leader() != Some(self.me) {
            return Outcome::NotLeader(self.leader());
        }
        match self
            .change_membership_local(kind, request, Instant::now() + self.timing.time_scale.of(TIMEOUT))
            .await
        {
            Ok(index) => Outcome::Done(index),
            Err(Ok(_)) => Outcome::NotLeader(self.leader()),
            Err(Err(error @ (MembershipError::Unavailable(_) | MembershipError::NotCaughtUp { .. }))) => {
                Outcome::Unavailable(error.to_string())
            }
            Err(Err(error)) => Outcome::Conflict(error.to_string()),
        }
    }

    async fn change_membership_local(
        &self,
        kind: Kind,
        request: MembershipRequest,
        deadline: Instant,
    ) -> Change {
        let late = || {
            Err(Err(MembershipError::Unavailable(
                "timed out waiting for another manager membership change".into(),
            )))
        };
        let Ok(_alone) = timeout_at(deadline, self.membership.lock()).await else { return late() };
        match kind {
            Kind::AddVoter => self.add(request.node_id, RaftNode { addr: request.addr }, deadline).await,
            _ => self.remove(request.node_id, deadline).await,
        }
    }

    async fn add(&self, node: NodeId, member: RaftNode, deadline: Instant) -> Change {
        // Confirm leadership first: a deposed leader has stale state and could add a voter that has
        // since been removed.
        self.check_voter_eligible(node).await?;
        let (voters, known, at) = self.membership();
        let is_voter = voters.contains(&node);
        if is_voter && known.get(&node) == Some(&member) {
            return Ok(at);
        }
        if !is_voter && voters.len() >= MANAGERS_MAX {
            return Err(Err(MembershipError::TooMany(MANAGERS_MAX)));
        }
        let entry = BTreeMap::from([(node, member)]);
        let at = self.change(ChangeMembers::SetNodes(entry), deadline).await?;
        if is_voter {
            return Ok(at);
        }
        if let Err(error) = self.may_vote(node, deadline).await {
            if !known.contains_key(&node) {
                let gone = ChangeMembers::RemoveNodes(BTreeSet::from([node]));
                let _ = self
                    .change(gone, Instant::now() + self.timing.time_scale.of(Duration::from_secs(2)))
                    .await;
            }
            return Err(error);
        }
        self.change(ChangeMembers::AddVoterIds(BTreeSet::from([node])), deadline).await
    }

    /// Waits until a new member has caught up, then checks that it may still become a voter.
    async fn may_vote(
        &self,
        node: NodeId,
        deadline: Instant,
    ) -> Result<(), Result<Retryable, MembershipError>> {
        let caught_up = self.caught_up(node, deadline).await;
        caught_up.map_err(|error| error.map_err(|reason| MembershipError::NotCaughtUp { node, reason }))?;
        // The node may have been demoted in the meantime. A later demotion is safe, because the
        // node is removed from the voters before it may delete its log.
        self.check_voter_eligible(node).await
    }

    /// Checks against the latest committed state that `node` may become a voter: it has not been
    /// removed or demoted, and its version is recent enough.
    async fn check_voter_eligible(&self, node: NodeId) -> Result<(), Result<Retryable, MembershipError>> {
        self.ensure_leader().await?;
        let state = self.view.state();
        if state.is_removed(node) {
            return Err(Err(MembershipError::Conflict(format!("node {node} was removed from the cluster"))));
        }
        if state.node(node).is_some_and(|node| node.spec.role == Role::Worker) {
            return Err(Err(MembershipError::Conflict(format!("node {node} has the desired role worker"))));
        }
        let (name, runs) = (state.node(node).map_or("", |node| node.name()), self.node_version(node));
        runs.map_or(Ok(()), |runs| state.requirement_for(node).check(name, runs))
            .map_err(|too_old| Err(MembershipError::Conflict(too_old.to_string())))?;
        Ok(())
    }

    /// Confirms leadership and waits until all entries committed so far are applied.
    async fn ensure_leader(&self) -> Result<(), Result<Retryable, MembershipError>> {
        let deadline = Instant::now() + self.timing.time_scale.of(propose::TIMEOUT);
        let index = self.local_read_index(deadline).await.map_err(|again| again.map_err(membership_error))?;
        self.wait_applied(index, deadline).await.map_err(|error| Err(membership_error(error)))?;
        Ok(())
    }

    /// Waits until `node` has replicated the log up to the current last index.
    async fn caught_up(&self, node: NodeId, deadline: Instant) -> Result<(), Result<Retryable, String>> {
        let goal = self.raft.metrics().borrow().last_log_index.unwrap_or(0);
        let (stall_timeout, silence) = (
            self.timing.time_scale.of(Duration::from_secs(5)),
            self.timing.time_scale.of(Duration::from_secs(2)),
        );
        let mut best = None;
        let mut progress_by = Instant::now() + stall_timeout;
        loop {
            let matched = {
                let metrics = self.raft.metrics();
                let metrics = metrics.borrow();
                let Some(replication) = &metrics.replication else {
                    return Err(Ok(Retryable::no_effect("")));
                };
                replication.get(&node).copied().flatten().map(|id| id.index)
            };
            if matched.is_some_and(|at| at >= goal) {
                return Ok(());
            }
            let now = Instant::now();
            let is_responding =
                self.reachability.last_response(node).is_some_and(|at| at.elapsed() < silence);
            if matched > best || is_responding {
                best = best.max(matched);
                progress_by = now + stall_timeout;
            }
            if now >= progress_by {
                return Err(Err("it is not responding".into()));
            }
            if now >= deadline {
                return Err(Err(format!("it has replicated {} of {goal} entries", best.unwrap_or(0))));
            }
            tokio::time::sleep(TICK).await;
        }
    }

    async fn remove(&self, node: NodeId, deadline: Instant) -> Change {
        let (mut remaining, known, at) = self.membership();
        if !remaining.remove(&node) {
            let gone = BTreeSet::from([node]);
            if self.is_voter(node) {
                // A removal is in progress: the node is still a voter in the old voter set of the
                // joint consensus.
                return self.change(ChangeMembers::RemoveVoters(gone), deadline).await;
            }
            if known.contains_key(&node) {
                return self.change(ChangeMembers::RemoveNodes(gone), deadline).await;
            }
            self.ensure_leader().await?;
            return Ok(at);
        }
        if remaining.is_empty() {
            return Err(Err(MembershipError::LastManager));
        }
        if !is_injected(Bug::DemotionLosesQuorum) {
            self.wait_for_quorum(&remaining, deadline).await.map_err(Err)?;
        }
        self.change(ChangeMembers::RemoveVoters(BTreeSet::from([node])), deadline).await
    }

    /// Waits for a fresh response from a majority of `remaining`.
    ///
    /// Earlier responses do not count, because a manager may have failed since, and a membership
    /// change started without a majority may never complete.
    async fn wait_for_quorum(
        &self,
        remaining: &BTreeSet<NodeId>,
        deadline: Instant,
    ) -> Result<(), MembershipError> {
        let (started_at, majority) = (Instant::now(), remaining.len() / 2 + 1);
        let until = deadline.min(started_at + self.timing.time_scale.of(REACHABLE_WITHIN));
        loop {
            let reachable =
                remaining.iter().filter(|node| self.is_responsive(**node, started_at.elapsed())).count();
            if reachable >= majority {
                return Ok(());
            }
            if Instant::now() >= until {
                return Err(MembershipError::QuorumLoss { remaining: remaining.len(), reachable, majority });
            }
            tokio::time::sleep(TICK).await;
        }
    }

    fn membership(&self) -> (BTreeSet<NodeId>, BTreeMap<NodeId, RaftNode>, u64) {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let stored = &metrics.membership_config;
        let voters = stored.membership().get_joint_config().last().cloned().unwrap_or_default();
        let nodes = stored.nodes().map(|(id, member)| (*id, member.clone())).collect();
        (voters, nodes, stored.log_id().map_or(0, |id| id.index))
    }

    /// Returns whether this node is a voter or learner in the latest membership in its log.
    fn is_member(&self) -> bool {
        self.raft.metrics().borrow().membership_config.membership().get_node(&self.me).is_some()
    }

    /// Commits a membership change, waiting for a previous change that is still in progress.
    async fn change(&self, changes: Changes, deadline: Instant) -> Change {
        loop {
            // A removed leader keeps leading until its next heartbeat. openraft would panic if it
            // made another change in that time.
            if !self.is_member() {
                return Err(Ok(Retryable::no_effect("")));
            }
            let change = self.raft.change_membership(changes.clone(), false);
            let reply = timeout_at(deadline, change).await.map_err(|_| {
                Err(MembershipError::Unavailable(
                    "timed out waiting for a majority of managers to agree".into(),
                ))
            })?;
            match reply {
                Ok(done) => return Ok(done.log_id.index),
                Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => {
                    return Err(Ok(Retryable::no_effect("")));
                }
                Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(
                    ChangeMembershipError::InProgress(_),
                ))) if Instant::now() < deadline => tokio::time::sleep(TICK).await,
                Err(RaftError::APIError(error)) => {
                    return Err(Err(MembershipError::Conflict(error.to_string())));
                }
                Err(RaftError::Fatal(fatal)) => return Err(Err(MembershipError::Stopped(fatal.to_string()))),
            }
        }
    }
}

fn membership_error(error: ProposeError) -> MembershipError {
    match error {
        ProposeError::NoLeader(reason) => MembershipError::NoLeader(reason),
        ProposeError::Stopped(reason) => MembershipError::Stopped(reason),
        other => MembershipError::Unavailable(other.to_string()),
    }
}
