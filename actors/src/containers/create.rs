//! Creates a cluster container: commits its record, waits for the scheduler to assign a node, asks
//! that node to create the container, and commits the result.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use shoal_agent::task::CreateFailure;
use shoal_control::containers::RENEW_INTERVAL;
use shoal_model::{Backoff, ClusterContainer, ClusterVolume, ContainerState, CreateRequest, ObjectId};
use shoal_raft::ProposeError;
use shoal_state::store::{ApplyError, Command, ContainerChange, Write};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::calls::{ClusterContainers, wait_for};
use crate::api::{CreateError, CreatedContainer};
use crate::error::{ApiError, propose_error};

/// Maximum number of cluster containers that one manager creates at once.
pub(crate) const CREATES_MAX: usize = 1024;
/// How long a proposal is retried. This is long enough for a new leader to be elected.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(12);
const RETRY: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
/// Timeout for the scheduler's decision.
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum time to delay an error response while the container's record is removed. Removing the
/// record frees the container name, so the client can reuse the name as soon as it sees the error.
const CLEANUP_WAIT: Duration = Duration::from_secs(2);

/// The error for the client, and the change that removes or abandons the container's record.
type Failed = (CreateError, ContainerChange);

impl ClusterContainers {
    /// See [`ContainerApi::create_container`](crate::api::ContainerApi::create_container).
    pub(crate) async fn create(
        self: Arc<Self>,
        container: ClusterContainer,
        volumes: Vec<ClusterVolume>,
        request: CreateRequest,
    ) -> Result<CreatedContainer, CreateError> {
        let permit = Arc::clone(&self.creates).try_acquire_owned();
        let permit = permit.map_err(|_| {
            ApiError::NotReady("too many containers are being created: try again later".into())
        })?;
        let (scope, (tx, rx)) = (self.scope.clone(), oneshot::channel());
        scope.spawn(async move {
            let reply = |result: Result<CreatedContainer, CreateError>| {
                self.metrics.created(&result);
                let _ = tx.send(result);
            };
            if let Err(error) = self.reserve(&container, volumes).await {
                return reply(Err(error.into()));
            }
            let created = tokio::select! {
                biased;
                created = Box::pin(self.place_and_create(&container, request)) => created,
                never = self.renew_record(&container) => match never {},
            };
            let (error, change) = match created {
                Ok(created) => return reply(Ok(created)),
                Err(failed) => failed,
            };
            // If the cleanup fails too, the record expires and the leader abandons it.
            let mut cleanup = pin!(self.commit(None, vec![change.to(&container)]));
            // Another attempt needs the name, and the failed node may have been the leader.
            let is_repeated = matches!(error, CreateError::NodeFailed { .. });
            let wait = if is_repeated { COMMIT_TIMEOUT } else { CLEANUP_WAIT };
            let is_finished = timeout(wait, &mut cleanup).await.is_ok();
            reply(Err(error));
            if !is_finished {
                let _ = cleanup.await;
            }
            drop(permit);
        });
        rx.await.map_err(|_| {
            ApiError::NotReady("this manager stopped while it was creating the container".into())
        })?
    }

    /// Commits the pending record. On return, the local copy of the cluster state includes it.
    async fn reserve(
        &self,
        container: &ClusterContainer,
        volumes: Vec<ClusterVolume>,
    ) -> Result<(), ApiError> {
        let volumes = volumes.into_iter().map(|volume| Write::ClusterVolumeCreate(Box::new(volume)));
        let create = ContainerChange::Create(Box::new(container.clone())).to(container);
        match self.commit(None, volumes.chain([create]).collect()).await {
            // The container ID is random, so a record with this ID can only exist because an
            // earlier attempt of this proposal was committed.
            Err(ApiError::Rejected(ApplyError::Exists(ObjectId::Container(_)))) => {
                self.commit(None, vec![ContainerChange::Renew.to(container)]).await
            }
            result => result,
        }
    }

    async fn renew_record(&self, container: &ClusterContainer) -> std::convert::Infallible {
        loop {
            sleep(RENEW_INTERVAL).await;
            let _ = self.commit(None, vec![ContainerChange::Renew.to(container)]).await;
        }
    }

    async fn place_and_create(
        &self,
        pending: &ClusterContainer,
        request: CreateRequest,
    ) -> Result<CreatedContainer, Failed> {
        let placement = wait_for(&self.raft, |state| match state.container(pending.id) {
            Some(assigned) if assigned.node.is_some() => Some(Ok(Arc::clone(assigned))),
            Some(waiting) => {
                (!waiting.message.is_empty()).then(|| Err(CreateError::Unplaceable(waiting.message.clone())))
            }
            None => {
                Some(Err(ApiError::Conflict("the container was removed before it was created".into()).into()))
            }
        });
        let late = |_| {
            ApiError::Unavailable("timed out waiting for the scheduler to place the container".into()).into()
        };
        let placed = timeout(PLACEMENT_TIMEOUT, placement).await.map_err(late).flatten();
        let assigned = placed.map_err(|error| (error, ContainerChange::Remove))?;
        let node = assigned.node.unwrap_or_default();
        let created = self.create_on_node(&assigned, request).await.map_err(|failure| match failure {
            CreateFailure::Rejected { status: 503, message } => {
                (CreateError::NodeFailed { node, message, may_exist: false }, ContainerChange::Remove)
            }
            CreateFailure::Rejected { status, message } => {
                (CreateError::Engine { status, message }, ContainerChange::Remove)
            }
            // Without a record, a client has removed the container, which must not be created again.
            CreateFailure::Unknown(message) if self.raft.state().container(assigned.id).is_some() => {
                (CreateError::NodeFailed { node, message, may_exist: true }, ContainerChange::Abandon)
            }
            CreateFailure::Unknown(why) => (ApiError::NotReady(why).into(), ContainerChange::Abandon),
        })?;
        let confirmed = self.confirm(None, &assigned, created.engine_id).await;
        let container = confirmed.map_err(|error| (error.into(), ContainerChange::Abandon))?;
        Ok(CreatedContainer { container, warnings: created.warnings })
    }

    /// Commits the engine ID of a created container, and returns its record.
    pub(crate) async fn confirm(
        &self,
        term: Option<u64>,
        assigned: &ClusterContainer,
        engine_id: String,
    ) -> Result<Arc<ClusterContainer>, ApiError> {
        let created = ClusterContainer { engine_id, state: ContainerState::Created, ..assigned.clone() };
        match self.commit(term, vec![ContainerChange::Created(created.engine_id.clone()).to(assigned)]).await
        {
            Ok(()) => {
                let current = self
                    .raft
                    .state()
                    .container(created.id)
                    .filter(|it| it.engine_id == created.engine_id)
                    .cloned();
                Ok(current.unwrap_or_else(|| Arc::new(created)))
            }
            Err(ApiError::Rejected(ApplyError::NotFound(_))) => {
                // The record was removed in the meantime, so the leader may never clean up this
                // container. Remove it here.
                if let Err(error) = self.remove_on_node(&created).await {
                    tracing::warn!(container = created.name, %error, "failed to remove a container without a record");
                }
                Err(ApiError::Conflict("the container was removed while it was being created".into()))
            }
            Err(error) => Err(error),
        }
    }

    /// Proposes writes until they are applied or rejected. The writes must be safe to commit twice.
    pub(crate) async fn commit(&self, term: Option<u64>, writes: Vec<Write>) -> Result<(), ApiError> {
        let (deadline, mut backoff) = (Instant::now() + COMMIT_TIMEOUT, RETRY);
        loop {
            let command = Command { term, at: (self.clock)(), expects: Vec::new(), writes: writes.clone() };
            match self.raft.propose(command).await {
                Err(
                    ProposeError::NoLeader(_)
                    | ProposeError::Unavailable(_)
                    | ProposeError::NotAppliedLocally { .. }
                    | ProposeError::Overloaded(_),
                ) if Instant::now() < deadline => sleep(backoff.next_delay()).await,
                result => return result.map(drop).map_err(propose_error),
            }
        }
    }
}
