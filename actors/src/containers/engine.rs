//! Carries out a manager's [`ContainerCall`] on this node's engine.

use std::sync::Arc;
use std::time::Duration;

use shoal_agent::attach::AttachRequest;
use shoal_agent::container_reports::ContainerCopy;
use shoal_agent::task::{Controller, CreateFailure, EngineCreated, NewContainer, StandaloneContainers};
use shoal_model::{Attachment, AttachmentId, NetworkRequest, NodeId};
use shoal_net::runtime::task_scope::Scope;
use shoal_net::{FrameReceiver, FrameSender};
use shoal_state::store::ApplyError;
use shoal_wire::Kind;
use shoal_wire::v1::{ContainerCall, ContainerReply, CreateCall, Outcome};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::copies::Copies;
use super::reports::{Listing, Reporter};
use super::unavailable;
use crate::attachments::Attachments;
use crate::error::{ApiError, internal};
use crate::peer_addresses::PeerAddresses;
use crate::socket_mounts::ApiSockets;

/// Interval at which a node sends [`ContainerReply::Working`] as a keep-alive while it is still
/// working on a call.
pub(super) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// Time without a frame after which the other node counts as unreachable.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a call. The call for a reschedulable container contains its create request
/// twice.
const CALL_BYTES_MAX: usize = 8 << 20;
/// Delays between retries of a step that needs a manager. The sum of the delays is long enough for
/// a new leader to be elected.
const RETRY_DELAYS: [Duration; 3] =
    [Duration::from_millis(500), Duration::from_secs(2), Duration::from_secs(8)];
/// Number of times to look for a container that must be removed but whose creation was never
/// confirmed. The container may appear late, because an engine finishes a create even after its
/// client has disconnected, for example when the Shoal daemon restarts.
const SETTLE_CHECKS: u32 = 8;
const SETTLE_INTERVAL: Duration = Duration::from_secs(1);
/// If listing containers takes longer than this, the engine has stalled, and a create may still be
/// in progress.
const STALL_TIME: Duration = Duration::from_secs(3);
const BUSY: &str = "the node has too many container requests: try again later";

async fn with_retries<T, E, F: Future<Output = Result<T, E>>>(
    attempt: impl Fn() -> F,
    is_transient: impl Fn(&E) -> bool,
) -> Result<T, E> {
    for delay in RETRY_DELAYS {
        match attempt().await {
            Err(error) if is_transient(&error) => {}
            result => return result,
        }
        sleep(delay).await;
    }
    attempt().await
}

fn standalone(controller: &dyn Controller) -> Result<&dyn StandaloneContainers, ApiError> {
    controller.standalone().ok_or_else(|| ApiError::NotReady("this node has no container engine".into()))
}

pub(super) async fn list(controller: &dyn Controller) -> Listing {
    standalone(controller)?.containers().await.map_err(internal)
}

/// The cluster containers on this node's engine.
pub(crate) struct LocalContainers {
    pub(crate) controller: Arc<dyn Controller>,
    pub(crate) addresses: PeerAddresses,
    pub(crate) api_sockets: Option<ApiSockets>,
    pub(crate) attachments: Arc<Attachments>,
    pub(crate) reporter: Arc<Reporter>,
    /// Starts a pass of the monitor early.
    pub(crate) wake: Arc<Notify>,
    pub(crate) copies: Copies,
    /// Runs the creations, which continue if their manager disconnects.
    pub(crate) scope: Scope,
}

impl LocalContainers {
    /// Serves [`Kind::ContainerCall`].
    pub(crate) async fn serve(
        self: &Arc<Self>,
        from: NodeId,
        mut tx: FrameSender,
        mut rx: FrameReceiver,
    ) -> Option<()> {
        // A manager's certificate stays valid after a demotion, so also check that the caller is in
        // the current list of managers.
        if !self.addresses.managers().iter().any(|manager| manager.node_id == from) {
            tracing::warn!(node = %from, "rejected container request from a node that is not a manager");
            return None;
        }
        rx.set_limit(CALL_BYTES_MAX);
        let frame = timeout(IDLE_TIMEOUT, rx.recv()).await.ok()?.ok()??;
        let mut work = Box::pin(self.handle_call(frame.decode().ok()?));
        loop {
            let reply = timeout(KEEPALIVE_INTERVAL, &mut work).await.unwrap_or(ContainerReply::Working);
            timeout(IDLE_TIMEOUT, tx.send_message(Kind::ContainerCall, &reply)).await.ok()?.ok()?;
            if reply != ContainerReply::Working {
                return tx.finish().await.ok();
            }
        }
    }

    pub(super) async fn handle_call(self: &Arc<Self>, call: ContainerCall) -> ContainerReply {
        let permit = self.copies.calls.try_acquire();
        let result = match call {
            ContainerCall::Create(_) if permit.is_err() => {
                return ContainerReply::Created(Err(unavailable(BUSY)));
            }
            _ if permit.is_err() => Err(ApiError::NotReady(BUSY.into())),
            ContainerCall::Create(call) => return ContainerReply::Created(self.create_copy(*call).await),
            ContainerCall::Remove(copy) => self.remove_copy(&copy).await.map(|()| Vec::new()),
            ContainerCall::Attach(request) => self.attachments.attach(request).await,
            ContainerCall::Sync => self.reporter.sync(list(&*self.controller)).await.map(|()| Vec::new()),
        };
        ContainerReply::Finished(match result {
            Ok(attachments) => Outcome::Done(attachments.iter().map(|attachment| attachment.id).collect()),
            Err(ApiError::Rejected(rejected)) => Outcome::Rejected(rejected),
            Err(ApiError::Conflict(why)) => Outcome::Conflict(why),
            Err(error) => Outcome::Unavailable(error.to_string()),
        })
    }

    async fn create_copy(self: &Arc<Self>, call: CreateCall) -> Result<EngineCreated, CreateFailure> {
        let runtime = standalone(&*self.controller).map_err(unavailable)?;
        let is_transient = |failure: &_| matches!(failure, CreateFailure::Rejected { status: 503, .. });
        let image = with_retries(|| runtime.fetch_image(&call.container), is_transient).await?;
        let permit = Arc::clone(&self.copies.creations).acquire_owned().await.map_err(unavailable)?;
        // Run the rest in its own task, which continues if the manager disconnects. The task holds
        // the copy's lock, so a later removal waits until the creation has finished.
        let this = Arc::clone(self);
        let task = self.scope.spawn(async move {
            let copy = (call.container.id, call.container.generation);
            let _guards = (permit, this.copies.lock_of(copy).lock_owned().await);
            if this.copies.is_removed(copy) {
                return Err(unavailable("the container was removed before it was created"));
            }
            this.attach_and_create(&call, &image).await
        });
        let task = task.ok_or_else(|| unavailable("the node is stopping"))?;
        task.await.map_err(|_| {
            CreateFailure::Unknown("the node stopped while it was creating the container".into())
        })?
    }

    async fn attach_and_create(
        &self,
        call: &CreateCall,
        image: &str,
    ) -> Result<EngineCreated, CreateFailure> {
        let runtime = standalone(&*self.controller).map_err(unavailable)?;
        let CreateCall { container, request, volumes, obsolete } = call;
        if !obsolete.is_empty() {
            self.remove_listed(obsolete).await.map_err(unavailable)?;
        }
        let restore = container.restore.as_ref();
        let networks = restore.map_or_else(|| runtime.requested_networks(request), |it| it.networks.clone());
        let id = container.id.as_attachment();
        let attachment = self.join_networks(id, &container.name, networks).await?;
        let socket_for = |source: &str, is_read_only| {
            self.api_sockets.as_ref()?.for_cluster_container(&container.spec.labels, source, is_read_only)
        };
        let new = NewContainer {
            container,
            request,
            image,
            volumes,
            attachment: attachment.as_deref(),
            socket_for: &socket_for,
        };
        let result = async {
            let created = runtime.create_container(new).await?;
            self.reporter.watch(created.engine_id.clone());
            if attachment.is_some() {
                self.attachments.set_container(id, &created.engine_id);
            }
            if restore.is_some_and(|restore| restore.start)
                && let Err(error) = runtime.start_container(&created.engine_id).await
            {
                let message = format!("failed to start the container: {error}");
                return Err(match runtime.remove_container(&created.engine_id).await {
                    Ok(()) => CreateFailure::Rejected { status: 500, message },
                    Err(_) => CreateFailure::Unknown(message),
                });
            }
            Ok(created)
        };
        let result = result.await;
        if attachment.is_some() && matches!(result, Err(CreateFailure::Rejected { .. })) {
            // Release only the host networking. The managers remove the attachment together with
            // the container's record.
            self.attachments.release(id).await;
        }
        result
    }

    /// Attaches the container to its overlay networks. Returns `None` if it has none.
    async fn join_networks(
        &self,
        id: AttachmentId,
        name: &str,
        networks: Vec<NetworkRequest>,
    ) -> Result<Option<Arc<Attachment>>, CreateFailure> {
        if networks.is_empty() {
            return Ok(None);
        }
        let request = AttachRequest::Attach {
            id,
            container: (String::new(), name.to_owned()),
            networks,
            addresses: Vec::new(),
        };
        match with_retries(|| self.attachments.attach(request.clone()), ApiError::is_transient).await {
            Ok(mut attachments) => Ok(attachments.pop()),
            Err(error @ (ApiError::Rejected(_) | ApiError::Conflict(_))) => {
                let is_forbidden = matches!(error, ApiError::Rejected(ApplyError::NotAttachable(_)));
                Err(CreateFailure::Rejected {
                    status: if is_forbidden { 403 } else { 409 },
                    message: error.to_string(),
                })
            }
            Err(error) => Err(unavailable(error)),
        }
    }

    async fn remove_copy(&self, copy: &ContainerCopy) -> Result<(), ApiError> {
        let key = (copy.id, copy.generation);
        self.copies.mark_removed(key);
        let _guard = self.copies.lock_of(key).lock_owned().await;
        let mut checks = if copy.engine_id.is_empty() { SETTLE_CHECKS } else { 1 };
        loop {
            let started = Instant::now();
            checks -= 1;
            if self.remove_listed(std::slice::from_ref(copy)).await? {
                break;
            }
            if copy.engine_id.is_empty() && started.elapsed() > STALL_TIME {
                return Err(ApiError::NotReady(
                    "the container engine may still be creating the container".into(),
                ));
            }
            if checks == 0 {
                break;
            }
            sleep(SETTLE_INTERVAL).await;
        }
        // The copy's attachment was removed, but its networks may still be set up on this host.
        // Trigger their cleanup.
        self.wake.notify_one();
        Ok(())
    }

    /// Removes the engine's containers that match any of `copies`. Returns whether there were any.
    async fn remove_listed(&self, copies: &[ContainerCopy]) -> Result<bool, ApiError> {
        let runtime = standalone(&*self.controller)?;
        let mut listed = runtime.containers().await.map_err(internal)?;
        listed.retain(|found| copies.iter().any(|copy| copy.matches(found)));
        for found in &listed {
            tracing::info!(container = found.name, "removing the obsolete copy of a cluster container");
            runtime.remove_container(&found.id).await.map_err(internal)?;
        }
        Ok(!listed.is_empty())
    }
}
