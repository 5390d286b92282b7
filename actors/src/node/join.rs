//! Joins an existing cluster. Creating a cluster reuses several of these steps.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use shoal_agent::doctor::BlockedPath;
use shoal_model::{NodeId, Role};
use shoal_net::pki::identity::{Credentials, NodeKey};
use shoal_raft::RaftHandle;
use shoal_wire::v1::JoinRejection;
use tokio::time::{Instant, sleep};

use super::address::{PORT_DEFAULT, choose as choose_address, resolve as resolve_address};
use super::{Member, Node, address, internal};
use crate::api::{ApiError, JoinOptions};
use crate::files::{Candidate, EPOCH, Saved};
use crate::identity::{JoinError, JoinParams, join};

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
        self.begin_membership("join").await?;
        let member = match self.enter(options).await {
            Ok(member) => member,
            Err(error) => {
                self.undo().await;
                return Err(error);
            }
        };

        // From here on the managers know this node, and may rely on its vote. The membership is
        // kept even if a later step fails, and the lifecycle loop repeats that step.
        if let Err(error) = self.0.data.remove_candidate().await {
            tracing::warn!(%error, "failed to remove the join request; the next start removes it");
        }
        let raft = match member.identity().role {
            Role::Manager => self.open_raft(&member, false).await.map(Some),
            Role::Worker => Ok(None),
        };
        if let Ok(Some(raft)) = &raft {
            self.start_manager(&member, raft.clone());
        }
        self.start_lifecycle(&member, Duration::ZERO);

        let raft = raft.map_err(|error| {
            ApiError::NotReady(format!(
                "the node has joined, but failed to become a manager: {error}; it keeps trying in the background"
            ))
        })?;
        self.check_paths(&member).await?;
        if let Some(raft) = raft {
            self.until_voter(&member, &raft).await?;
        }
        member.first_session(self.0.time_scale.of(FIRST_SESSION_TIMEOUT)).await;
        Ok(member.node_id())
    }

    /// Obtains a certificate, stores the membership and starts it.
    async fn enter(&self, options: JoinOptions) -> Result<Arc<Member>, ApiError> {
        self.listen(options.listen.as_deref()).await?;
        let mut remotes = Vec::new();
        for remote in &options.remotes {
            remotes.push(resolve_address(remote, PORT_DEFAULT)?);
        }
        let first = *remotes.first().ok_or_else(|| {
            ApiError::Invalid("RemoteAddrs: at least one manager address is required".into())
        })?;
        let addr = self.advertise(options.advertise.as_deref(), Some(first))?;

        let request = async |Candidate { node_id, key }| {
            let joining = JoinParams {
                node_id,
                key,
                addr: &addr.to_string(),
                hostname: &self.0.hostname,
                availability: options.availability,
            };
            let joined = join(&self.0.endpoint, &remotes, &options.token, joining, &self.0.clock);
            let joined = self.unless_stopping(Box::pin(joined)).await?;
            Ok::<_, ApiError>(joined.map(|(credentials, joined)| (node_id, credentials, joined)))
        };

        // An interrupted attempt may have added this node. Its identity avoids a second entry, unless
        // that entry has been removed or has another role or availability.
        let repeated = match self.0.data.candidate().await.map_err(internal)? {
            Some(earlier) => Some(request(earlier).await?),
            None => None,
        };
        let admitted = match repeated {
            None | Some(Err(JoinError::Rejected(JoinRejection::IdInUse(_) | JoinRejection::Removed(_)))) => {
                request(self.new_candidate().await?).await?
            }
            Some(repeated) => repeated,
        };
        let (node_id, credentials, joined) = admitted.map_err(join_error)?;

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
        self.0.data.save(&saved).await.map_err(internal)?;

        // This is the commit point.
        self.0.data.store(&credentials, None).await.map_err(internal)?;
        self.finish_transition(Some(joined.role)).await.map_err(internal)?;

        self.start_new_member(Arc::new(credentials), saved).await
    }

    async fn new_candidate(&self) -> Result<Candidate, ApiError> {
        let key = NodeKey::generate().map_err(internal)?;
        let candidate = Candidate { node_id: self.random(|rng| NodeId::random(rng)), key };

        self.0.data.save_candidate(&candidate).await.map_err(internal)?;
        Ok(candidate)
    }

    /// Switches to the listen address given at init or join, if any, and persists it.
    pub(super) async fn listen(&self, given: Option<&str>) -> Result<(), ApiError> {
        let (at_start, before) = (self.0.listen_at_start, *self.0.listen.lock());

        let Some(given) = given else {
            // The transport keeps its previous socket for a while, and cannot return to that address.
            let after_restart = self.0.data.listen(at_start).await.map_err(internal)?;
            return (before == after_restart).then_some(()).ok_or_else(|| {
                ApiError::Conflict(format!(
                    "this node listens on {before} since an earlier init or join: pass --listen-addr \
                     {before} again, or restart the daemon to return to {after_restart}"
                ))
            });
        };

        let addr = address::of_host(given, PORT_DEFAULT)?;
        if addr != before {
            self.0.endpoint.listen_at(addr).map_err(|error| ApiError::Invalid(error.to_string()))?;
            *self.0.listen.lock() = addr;
            tracing::info!(%addr, %before, "listen address changed");
        }
        self.0.data.save_listen(at_start, addr).await.map_err(internal)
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
        credentials: Arc<Credentials>,
        saved: Saved,
    ) -> Result<Arc<Member>, ApiError> {
        let location = self.locate(&saved, None)?;
        self.start_member(location, credentials, saved, self.open_tasks().map_err(internal)?).await
    }

    /// Fails if this node and the managers cannot connect in both directions. The node stays a member,
    /// so that it recovers once they can.
    async fn check_paths(&self, member: &Member) -> Result<(), ApiError> {
        let blocked = self.unless_stopping(Box::pin(member.persistently_blocked_path())).await?;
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

        // After a stop, the request to become a voter is repeated on the next start.
        let limit = self.0.time_scale.of(VOTER_TIMEOUT);
        self.unless_stopping(tokio::time::timeout(limit, votes)).await?.map_err(late)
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
