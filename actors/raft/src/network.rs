//! openraft's RPC client for another manager.
//!
//! openraft cancels and retries an RPC after one heartbeat interval. Here each RPC runs in its own
//! task, and a retry waits for that task instead of resending the entries. Meanwhile, empty
//! heartbeats keep the follower from starting an election. A large batch on a slow link or a slow
//! follower disk therefore causes neither an election nor endless retries.

#![expect(clippy::result_large_err, reason = "openraft's traits require these error types")]

mod snapshot;

use std::sync::Arc;
use std::time::Duration;

use openraft::error::{RPCError, RaftError, ReplicationClosed, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::{RaftNetwork, RaftNetworkFactory, Snapshot};
use shoal_faults::{Bug, is_injected};
use shoal_model::{Backoff, NodeId};
use shoal_wire::Kind;
use tokio::sync::oneshot;
use tokio::time::Instant;

use self::snapshot::{SendError, send};
use super::message::{AppendReply, VoteMessage, VoteReply};
use super::transport::TransportError;
use super::types::{LogId, RaftNode, Vote};
use crate::log::type_config::TypeConfig;
use crate::rpc::{HEARTBEAT_TIMEOUT, Net, ReplyReceiver};

/// Timeout for a follower to receive and persist entries.
const APPEND_TIMEOUT: Duration = Duration::from_secs(3);

/// Time to wait for a heartbeat response before sending another heartbeat.
const HEARTBEAT_RESEND_AFTER: Duration = Duration::from_millis(100);
/// Time after which unacknowledged entries are resent, provided that a later heartbeat got a
/// response. Doubles with each retry.
const APPEND_RESEND_AFTER: Duration = Duration::from_millis(300);

/// A heartbeat in flight.
struct Heartbeat {
    at: Instant,
    pending_reply: ReplyReceiver<AppendReply>,
}

/// An append request in flight.
struct Inflight {
    at: Instant,
    vote: Vote,
    prev: Option<LogId>,
    last: Option<LogId>,
    pending_reply: ReplyReceiver<AppendReply>,
}

pub(super) struct Factory(pub(super) Arc<Net>);

/// RPC client for one other manager.
pub(super) struct Client {
    net: Arc<Net>,
    target: NodeId,
    addr: String,
    inflight: Option<Inflight>,
    heartbeat: Option<Heartbeat>,
    rpc_timeout: Duration,
}

impl RaftNetworkFactory<TypeConfig> for Factory {
    type Network = Client;

    async fn new_client(&mut self, target: NodeId, node: &RaftNode) -> Client {
        Client {
            net: Arc::clone(&self.0),
            target,
            addr: node.addr.clone(),
            inflight: None,
            heartbeat: None,
            rpc_timeout: APPEND_RESEND_AFTER,
        }
    }
}

type RpcError = RPCError<NodeId, RaftNode, RaftError<NodeId>>;

fn unreachable(error: &TransportError) -> RpcError {
    // Report every failure as `Unreachable`: openraft retries other errors without backoff.
    RPCError::Unreachable(Unreachable::new(error))
}

async fn pending_reply<T>(rx: &mut ReplyReceiver<T>) -> Result<T, RpcError> {
    match rx.await {
        Ok(pending_reply) => pending_reply.map_err(|error| unreachable(&error)),
        Err(_) => Err(unreachable(&TransportError::Failed("the request was cancelled".into()))),
    }
}

impl Client {
    async fn heartbeat(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendEntriesResponse<NodeId>, RpcError> {
        let rpc_timeout = self.net.time_scale.of(HEARTBEAT_RESEND_AFTER);
        let pending = self.heartbeat.take().filter(|pending| pending.at.elapsed() < rpc_timeout);
        let pending = pending.unwrap_or_else(|| {
            let pending_reply = self.net.append(self.target, &self.addr, rpc, HEARTBEAT_TIMEOUT);
            Heartbeat { at: Instant::now(), pending_reply }
        });
        // If openraft cancels this future, the next heartbeat resumes waiting for the response.
        let result = pending_reply(&mut self.heartbeat.insert(pending).pending_reply).await;
        self.heartbeat = None;
        result.map(|AppendReply::V1(reply)| reply)
    }

    /// Sends heartbeats to prevent an election while entries are in flight. Returns whether the
    /// follower responded to a heartbeat sent after `since`.
    fn heartbeat_acked(&mut self, vote: Vote, since: Instant) -> bool {
        let mut responded = false;
        if let Some(pending) = &mut self.heartbeat {
            match pending.pending_reply.try_recv() {
                Err(oneshot::error::TryRecvError::Empty)
                    if pending.at.elapsed() < self.net.time_scale.of(HEARTBEAT_RESEND_AFTER) =>
                {
                    return false;
                }
                Ok(Ok(_)) => responded = pending.at > since,
                _ => {}
            }
        }
        let pending_reply = self.net.heartbeat(self.target, &self.addr, vote);
        self.heartbeat = Some(Heartbeat { at: Instant::now(), pending_reply });
        responded
    }

    /// Takes the in-flight append with the same `vote` and `prev`, unless it appears to be lost.
    fn in_progress(&mut self, vote: Vote, prev: Option<LogId>) -> Option<Inflight> {
        let sent = self.inflight.take().filter(|sent| sent.vote == vote && sent.prev == prev)?;
        let acks_heartbeats = self.heartbeat_acked(vote, sent.at);
        if acks_heartbeats && sent.at.elapsed() > self.rpc_timeout {
            self.rpc_timeout *= 2;
            return None;
        }
        Some(sent)
    }
}

impl RaftNetwork<TypeConfig> for Client {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendEntriesResponse<NodeId>, RpcError> {
        let Some(last) = rpc.entries.last().map(|entry| entry.log_id) else {
            return self.heartbeat(rpc).await;
        };
        let (vote, prev) = (rpc.vote, rpc.prev_log_id);
        let sent = self.in_progress(vote, prev).unwrap_or_else(|| {
            let pending_reply = self.net.append(self.target, &self.addr, rpc, APPEND_TIMEOUT);
            Inflight { at: Instant::now(), vote, prev, last: Some(last), pending_reply }
        });
        let sent = self.inflight.insert(sent);
        let sent_last = sent.last;
        let result = pending_reply(&mut sent.pending_reply).await;
        self.inflight = None;
        if is_injected(Bug::TimeoutCountedAsAck) && result.is_err() {
            return Ok(AppendEntriesResponse::Success);
        }
        let AppendReply::V1(reply) = result?;
        self.rpc_timeout = APPEND_RESEND_AFTER;
        Ok(match reply {
            // The in-flight request may have contained fewer entries than the current one.
            AppendEntriesResponse::Success if sent_last < Some(last) => {
                AppendEntriesResponse::PartialSuccess(sent_last)
            }
            other => other,
        })
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot<TypeConfig>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<NodeId>, SendError> {
        tokio::select! {
            biased;
            closed = cancel => Err(closed.into()),
            sent = send(&self.net, (self.target, &self.addr), vote, snapshot) => sent.map(SnapshotResponse::new),
        }
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<NodeId>,
        option: RPCOption,
    ) -> Result<VoteResponse<NodeId>, RpcError> {
        let request = Arc::new(VoteMessage::V1(rpc));
        let mut rx = self.net.call(self.target, &self.addr, Kind::RaftVote, request, option.hard_ttl());
        match pending_reply(&mut rx).await? {
            VoteReply::V1(reply) => Ok(reply),
            VoteReply::PreVoteV1(_) => {
                Err(unreachable(&TransportError::Failed("unexpected response type".into())))
            }
        }
    }

    fn backoff(&self) -> openraft::network::Backoff {
        let mut backoff =
            Backoff::new(Duration::from_millis(50), Duration::from_millis(200)).scaled(self.net.time_scale);
        openraft::network::Backoff::new(std::iter::repeat_with(move || backoff.next_delay()))
    }
}
