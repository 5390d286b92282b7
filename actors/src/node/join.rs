//! Joins an existing cluster. Creating a cluster reuses several of these steps.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use shoal_agent::doctor::BlockedPath;
use shoal_model::{NodeId, Role};
use shoal_net::pki::identity::Credentials;
use shoal_raft::RaftHandle;
use tokio::time::{Instant, sleep};

use super::address::{PORT_DEFAULT, choose as choose_address, resolve as resolve_address};
use super::{Member, Node, address, internal};
use crate::api::{ApiError, JoinOptions, LocalState};
use crate::files::{EPOCH, Saved};
use crate::identity::{JoinError, JoinParams};

/// Timeout for a joining manager to become a voter.
const VOTER_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for a joining node's first session.
pub(super) const FIRST_SESSION_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a path must stay blocked for a join to fail. A busy host also misses some handshakes.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(8);
const BLOCKED_RETRY: Duration = Duration::from_secs(1);

impl Node {
    pub(super) async fn join_inner(&self, options: JoinOptions) -> Result<NodeId, ApiError> {
        self.0.resumption.check_disk_space()?;
        let _guard = self.0.lifecycle.lock().await;
        self.check_can_join()?;
        self.set_status(LocalState::Pending, "");
        let (member, raft) = match self.enter(options).await {
            Ok(entered) => entered,
            Err(error) => {
                self.undo().await;
                return Err(error);
            }
        };
        self.start_lifecycle(&member, Duration::ZERO);
        // From here on the managers may rely on this node's vote, so the node's Raft log must be
        // kept even if a later step fails.
        self.check_paths(&member).await?;
        if let Some(raft) = raft {
            self.until_voter(&member, &raft).await?;
        }
        member.first_session(self.0.time_scale.of(FIRST_SESSION_TIMEOUT)).await;
        Ok(member.node_id())
    }

    pub(super) fn check_can_join(&self) -> Result<(), ApiError> {
        let state = self.0.status.lock().0;
        if state == LocalState::Inactive { Ok(()) } else { Err(ApiError::AlreadyMember) }
    }

    /// Joins the cluster. With a manager token, also starts Raft, although the node is not a voter
    /// yet.
    async fn enter(&self, options: JoinOptions) -> Result<(Arc<Member>, Option<RaftHandle>), ApiError> {
        self.listen(options.listen.as_deref()).await?;
        let mut remotes = Vec::new();
        for remote in &options.remotes {
            remotes.push(resolve_address(remote, PORT_DEFAULT)?);
        }
        let first = *remotes.first().ok_or_else(|| {
            ApiError::Invalid("RemoteAddrs: at least one manager address is required".into())
        })?;
        let addr = self.advertise(options.advertise.as_deref(), Some(first))?;
        let node_id = self.random(|rng| NodeId::random(rng));
        let addr_text = addr.to_string();
        let joining = JoinParams {
            node_id,
            addr: &addr_text,
            hostname: &self.0.hostname,
            availability: options.availability,
        };
        let (credentials, joined) =
            crate::identity::join(&self.0.endpoint, &remotes, &options.token, &joining, &self.0.clock)
                .await
                .map_err(join_error)?;
        let mut managers = joined.managers;
        if managers.is_empty() {
            return Err(ApiError::Internal("the join response contains no manager addresses".into()));
        }
        managers.sort();
        // Gossip ignores a node whose incarnation is lower than before it lost its data directory.
        let incarnation = if joined.node_id == node_id { 1 } else { (self.0.clock)().0 / 1000 };
        if joined.epoch != 0 {
            self.0.data.save_epoch(EPOCH, joined.epoch).await.map_err(internal)?;
        }
        let saved = Saved { incarnation, managers, advertise: options.advertise, error: None };
        self.0.data.enter(&saved, &credentials).await.map_err(internal)?;
        let member = self.start_new_member(credentials, saved).await?;
        if joined.role != Role::Manager {
            return Ok((member, None));
        }
        let raft = self.open_raft(&member, false).await.map_err(internal)?;
        self.start_manager(&member, raft.clone());
        Ok((member, Some(raft)))
    }

    /// Switches to the listen address given at init or join, if any, and persists it.
    pub(super) async fn listen(&self, given: Option<&str>) -> Result<(), ApiError> {
        let Some(given) = given else { return Ok(()) };
        let addr = address::of_host(given, PORT_DEFAULT)?;
        let before = *self.0.listen.lock();
        if addr != before {
            self.0.endpoint.listen_at(addr).map_err(|error| ApiError::Invalid(error.to_string()))?;
            *self.0.listen.lock() = addr;
            tracing::info!(%addr, %before, "listen address changed");
        }
        self.0.data.save_listen(self.0.listen_at_start, addr).await.map_err(internal)
    }

    pub(super) fn advertise(
        &self,
        given: Option<&str>,
        towards: Option<SocketAddr>,
    ) -> Result<SocketAddr, ApiError> {
        choose_address(given.or(self.0.advertise.as_deref()), *self.0.listen.lock(), towards)
    }

    pub(super) async fn start_new_member(
        &self,
        credentials: Credentials,
        saved: Saved,
    ) -> Result<Arc<Member>, ApiError> {
        let location = self.locate(&saved, None)?;
        self.start_member(location, Arc::new(credentials), saved, self.open_tasks().map_err(internal)?).await
    }

    /// Rolls back a failed init or join.
    pub(super) async fn undo(&self) {
        if let Some(member) = self.take_member() {
            member.stop().await;
        }
        self.0.endpoint.set_credentials(None);
        if let Err(error) = self.wipe().await {
            tracing::error!(%error, "failed to clean up the data directory");
        }
        self.set_status(LocalState::Inactive, "");
    }

    /// Fails if this node and the managers cannot connect in both directions. The node stays a member,
    /// so that it recovers once they can.
    async fn check_paths(&self, member: &Member) -> Result<(), ApiError> {
        let blocked = tokio::select! {
            biased;
            blocked = Box::pin(member.persistently_blocked_path()) => blocked,
            () = self.wait_for_stop() => return Err(ApiError::Internal("the node is stopping".into())),
        };
        let Some(path) = blocked else { return Ok(()) };

        Err(ApiError::NotReady(format!(
            "the node has joined, but {path}. The node then becomes ready without joining again"
        )))
    }

    /// Waits until this new manager is a voter. If the wait times out, the lifecycle loop keeps
    /// requesting that the node become a voter.
    async fn until_voter(&self, member: &Member, raft: &RaftHandle) -> Result<(), ApiError> {
        let votes = async {
            while !raft.voters().contains_key(&member.node_id()) {
                sleep(Duration::from_millis(5)).await;
            }
        };
        let late = |_| {
            ApiError::NotReady(
                "timed out waiting to become a voting manager; the node has joined and keeps \
                 trying in the background: run `shoal doctor` to find the cause"
                    .into(),
            )
        };
        tokio::select! {
            biased;
            // The request to become a voter is repeated on the next start.
            () = self.wait_for_stop() => Err(ApiError::Internal("the node is stopping".into())),
            done = tokio::time::timeout(self.0.time_scale.of(VOTER_TIMEOUT), votes) => done.map_err(late),
        }
    }
}

impl Member {
    async fn persistently_blocked_path(&self) -> Option<BlockedPath> {
        let started = Instant::now();
        loop {
            let path = self.components.doctor.blocked_path().await?;
            if started.elapsed() >= BLOCKED_TIMEOUT {
                return Some(path);
            }
            sleep(BLOCKED_RETRY).await;
        }
    }

    /// Waits for the first session, so that the node is ready when init or join returns.
    pub(super) async fn first_session(&self, most: Duration) {
        let mut status = self.agent.status.clone();
        let open =
            async { while status.borrow_and_update().sessions == 0 && status.changed().await.is_ok() {} };
        if tokio::time::timeout(most, open).await.is_err() {
            tracing::warn!("no manager session yet; still trying");
        }
    }
}

fn join_error(error: JoinError) -> ApiError {
    match error {
        JoinError::Token(_) | JoinError::Rejected(_) | JoinError::WrongCa(_) => {
            ApiError::Invalid(error.to_string())
        }
        JoinError::Unreachable(_) => ApiError::NotReady(error.to_string()),
        JoinError::InvalidResponse(_) => ApiError::Internal(error.to_string()),
    }
}
