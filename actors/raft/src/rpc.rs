//! Sends a Raft RPC to another manager in its own task, and records whether it responded.

use std::sync::Arc;
use std::time::Duration;

use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use shoal_model::NodeId;
use shoal_model::time_scale::TimeScale;
use shoal_wire::Kind;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::log::type_config::TypeConfig;
use crate::message::{Append, AppendReply};
use crate::reachability::PeerReachability;
use crate::runtime::Scope;
use crate::stats::Counters;
use crate::transport::{RaftTransport, SharedBody, TransportError};
use crate::types::Vote;

/// Timeout for an empty heartbeat.
pub(super) const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) type ReplyReceiver<T> = oneshot::Receiver<Result<T, TransportError>>;

pub(super) struct Net {
    pub(super) transport: Arc<dyn RaftTransport>,
    pub(super) reachability: Arc<PeerReachability>,
    pub(super) scope: Scope,
    pub(super) counters: Arc<Counters>,
    pub(super) time_scale: TimeScale,
    /// When a follower last accepted a chunk, other than the first, of a snapshot.
    pub(super) last_chunk_at: Mutex<Option<Instant>>,
    /// The time that the size of the cluster adds to the timeouts of elections and appends.
    pub(super) allowance: Mutex<Duration>,
}

impl Net {
    /// Runs an RPC in its own task, so that it continues if the caller is cancelled.
    pub(super) fn call<A: DeserializeOwned + Send + 'static>(
        &self,
        target: NodeId,
        addr: &str,
        kind: Kind,
        request: SharedBody,
        timeout: Duration,
    ) -> ReplyReceiver<A> {
        self.call_checked(target, addr, kind, request, timeout, |_| true)
    }

    /// Like [`Self::call`], but a reply counts as contact only if it `accepts_term`. Otherwise, a
    /// deposed leader would regain its quorum from the managers that reject it.
    pub(super) fn call_checked<A: DeserializeOwned + Send + 'static>(
        &self,
        target: NodeId,
        addr: &str,
        kind: Kind,
        request: SharedBody,
        timeout: Duration,
        accepts_term: impl Fn(&A) -> bool + Send + 'static,
    ) -> ReplyReceiver<A> {
        let (tx, rx) = oneshot::channel();
        // A late response still shows that the leader has its quorum. A timeout would discard it, and
        // could replace the connection of a leader that is too busy for a handshake.
        let timeout = if kind == Kind::RaftAppend { timeout + *self.allowance.lock() } else { timeout };
        let called_at = Instant::now();
        let call = self.transport.send(target, addr.to_owned(), kind, request, timeout);
        let (reachability, counters) = (Arc::clone(&self.reachability), Arc::clone(&self.counters));
        self.scope.spawn(async move {
            let pending_reply = call.await.and_then(|response| {
                response.decode().map_err(|error| TransportError::Failed(error.to_string()))
            });
            match &pending_reply {
                Ok(reply) if accepts_term(reply) => reachability.responded(target, called_at),
                Ok(_) => {}
                Err(_) => Counters::add(&counters.rpcs_failed, 1),
            }
            let _ = tx.send(pending_reply);
        });
        rx
    }

    /// Sends entries or a heartbeat.
    pub(super) fn append(
        &self,
        target: NodeId,
        addr: &str,
        request: AppendEntriesRequest<TypeConfig>,
        timeout: Duration,
    ) -> ReplyReceiver<AppendReply> {
        let request = Arc::new(Append::V1(request));
        let accepts_term =
            |AppendReply::V1(reply): &AppendReply| !matches!(reply, AppendEntriesResponse::HigherVote(_));
        self.call_checked(target, addr, Kind::RaftAppend, request, timeout, accepts_term)
    }

    /// Sends a heartbeat that carries the leader's vote but no log information.
    pub(super) fn heartbeat(&self, target: NodeId, addr: &str, vote: Vote) -> ReplyReceiver<AppendReply> {
        let request =
            AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
        self.append(target, addr, request, HEARTBEAT_TIMEOUT)
    }
}
