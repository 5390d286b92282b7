//! Network attachments of this node's standalone containers. Requests attachments from the
//! managers, sets up host networking for them, and releases those of removed containers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use shoal_agent::attach::{AttachRequest, AttachmentTracker, StandaloneContainer, Step, state_reports};
use shoal_agent::task::Controller;
use shoal_faults::{Bug, is_injected};
use shoal_model::{Attachment, AttachmentId, Network, NetworkId, NodeId};

use shoal_wire::Kind;
use shoal_wire::v1::{Outcome, RecordsRequest};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::held::{Attached, Held};
use super::server::AttachmentServer;
use crate::error::{ApiError, outcome_result};
use crate::manager_client::{ManagerClient, TOTAL_TIMEOUT};
use crate::mesh::Mesh;
use crate::role::WhileManager;

/// Interval for reconciling attachments with containers. `IDLE_POLL_INTERVAL` applies instead while
/// there are no attachments.
const POLL_INTERVAL: Duration = Duration::from_secs(30);
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(300);
const POLL_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Maximum number of cached networks.
const NETWORKS_MAX: usize = 256;

/// The attachments of this node's standalone containers.
pub(crate) struct Attachments {
    node: NodeId,
    controller: Arc<dyn Controller>,
    mesh: Option<Arc<dyn Mesh>>,
    managers: ManagerClient,
    server: WhileManager<AttachmentServer>,
    attached: Attached,
    /// Locked until a comparison is reported, so that its result cannot undo a later attach request.
    tracker: tokio::sync::Mutex<AttachmentTracker>,
    /// The networks that the managers have described. A network never changes.
    networks: Mutex<BTreeMap<NetworkId, Arc<Network>>>,
    started_at: Instant,
}

/// The managers' attachments for this node.
pub(crate) struct Granted {
    attachments: Vec<Arc<Attachment>>,
    /// The attachments that this host had before it asked the managers.
    held: BTreeSet<AttachmentId>,
}

fn leave(id: AttachmentId) -> AttachRequest {
    AttachRequest::Detach { id, network: None }
}

impl Attachments {
    /// `wake` is notified when [`Self::reconcile`] should run early.
    pub(crate) fn new(
        node: NodeId,
        controller: Arc<dyn Controller>,
        mesh: Option<Arc<dyn Mesh>>,
        managers: ManagerClient,
        server: WhileManager<AttachmentServer>,
        wake: Arc<Notify>,
    ) -> Self {
        Self {
            node,
            controller,
            mesh,
            managers,
            server,
            attached: Attached::new(wake),
            tracker: tokio::sync::Mutex::default(),
            networks: Mutex::default(),
            started_at: Instant::now(),
        }
    }

    /// Sends an attachment request to the managers and updates host networking to match the
    /// response.
    pub(crate) async fn attach(&self, request: AttachRequest) -> Result<Vec<Arc<Attachment>>, ApiError> {
        if let AttachRequest::Attach { container: (engine_id, _), .. } = &request {
            // Poll more often, so that unused attachments are found and released. The managers may
            // grant the request after the caller has given up, or the container may never be
            // created.
            self.attached.start_fast_poll();

            if !engine_id.is_empty() {
                self.tracker.lock().await.expect_connect(engine_id);
            }
        }
        let updated = self.request(&request).await?;
        match &request {
            AttachRequest::List | AttachRequest::States(_) => {}
            AttachRequest::Attach { container, .. } => {
                for attachment in &updated {
                    if let Err(why) = self.hold(attachment).await {
                        if container.0.is_empty() {
                            self.release(attachment.id).await;
                            self.request(&leave(attachment.id)).await?;
                        }
                        return Err(ApiError::NotReady(why));
                    }
                }
            }
            AttachRequest::Created { id, container } => {
                self.attached.set_container(*id, &container.0);
            }
            AttachRequest::Detach { id, .. } => match updated.first() {
                Some(attachment) => self.hold(attachment).await.map_err(ApiError::NotReady)?,
                None => self.release(*id).await,
            },
        }
        Ok(updated)
    }

    async fn request(&self, request: &AttachRequest) -> Result<Vec<Arc<Attachment>>, ApiError> {
        if let Some(server) = self.server.get() {
            let response = tokio::time::timeout(TOTAL_TIMEOUT, server.attach(self.node, request)).await;
            return outcome_result(
                response.unwrap_or_else(|_| Outcome::Unavailable("request timed out".into())),
            );
        }
        self.managers.call(Kind::Attach, request).await
    }

    /// Describes a network that this node has tasks or other containers in.
    pub(crate) async fn network(&self, id: NetworkId) -> Result<Arc<Network>, ApiError> {
        let known = self.networks.lock().get(&id).cloned();
        if let Some(network) = known {
            return Ok(network);
        }
        let request = RecordsRequest::Network(id);
        let network: Arc<Network> = self.managers.call(Kind::ContainerRecords, &request).await?;
        let mut networks = self.networks.lock();
        if networks.len() >= NETWORKS_MAX {
            networks.clear();
        }
        networks.insert(id, Arc::clone(&network));
        Ok(network)
    }

    /// Asks the managers which names of a container do not resolve to it.
    pub(crate) async fn name_warnings(&self, id: AttachmentId) -> Result<Vec<String>, ApiError> {
        let request = RecordsRequest::NameWarnings(id);
        self.managers.call(Kind::ContainerRecords, &request).await
    }

    /// Sets up host networking for an attachment.
    async fn hold(&self, attachment: &Attachment) -> Result<(), String> {
        let plain = self.controller.standalone().ok_or("this node has no container engine")?;
        let (id, container) = (attachment.id, attachment.container.clone());
        self.attached.held().insert(id, Held { container, ready: false });
        self.attached.update_resolver(&attachment.container);
        // The engine needs the network driver to create the networks.
        if let Some(mesh) = &self.mesh {
            mesh.attach(id.as_task(), &attachment.networks).await?;
        }
        plain.hold(id, &attachment.networks).await.map_err(|error| error.to_string())?;
        if let Some(held) = self.attached.held().get_mut(&id) {
            held.ready = true;
        }
        Ok(())
    }

    /// Tears down host networking for an attachment.
    pub(crate) async fn release(&self, id: AttachmentId) {
        self.attached.held().remove(&id);
        self.attached.resolvers.push(id, None);

        if let Some(mesh) = &self.mesh {
            mesh.detach(id.as_task());
        }
        if let Some(plain) = self.controller.standalone() {
            plain.release_attachment(id).await;
        }
    }

    /// Records the engine ID of an attachment's container, and updates its DNS configuration.
    pub(crate) fn set_container(&self, id: AttachmentId, engine_id: &str) {
        self.attached.set_container(id, engine_id);
    }

    /// Handles the engine's event for a container.
    pub(crate) fn changed(&self, engine_id: &str) {
        self.attached.update_resolver(engine_id);
        self.attached.changed(engine_id);
    }

    /// Updates the DNS configuration of every attached container.
    pub(crate) fn refresh_resolvers(&self) {
        for (id, held) in self.attached.held().iter().filter(|(_, held)| !held.container.is_empty()) {
            self.attached.resolvers.push(*id, Some(&held.container));
        }
    }

    /// Applies the updates of the DNS configuration until it is cancelled.
    pub(crate) async fn run_resolvers(self: Arc<Self>) {
        self.attached.resolvers.run(Arc::clone(&self.controller), self.mesh.clone()).await;
    }

    /// Returns whether this host has no attached containers.
    pub(crate) fn is_idle(&self) -> bool {
        self.attached.held().is_empty()
    }

    /// Asks the managers for this node's attachments.
    pub(crate) async fn fetch(&self) -> Result<Granted, ApiError> {
        let held = self.attached.held().keys().copied().collect();
        Ok(Granted { held, attachments: self.request(&AttachRequest::List).await? })
    }

    /// Compares the attachments with the engine's containers, and reports differences to the
    /// managers. `listing` must not have begun before [`Self::fetch`] returned, and is awaited only
    /// if there are attachments. Returns the time until the next comparison is due.
    pub(crate) async fn reconcile(
        &self,
        Granted { attachments, held }: Granted,
        listing: impl Future<Output = Result<Vec<StandaloneContainer>, ApiError>>,
    ) -> Result<Duration, ApiError> {
        for gone in held.iter().filter(|id| attachments.iter().all(|attachment| attachment.id != **id)) {
            self.release(*gone).await;
        }
        if attachments.is_empty() {
            let mut tracker = self.tracker.lock().await;
            *tracker = AttachmentTracker::default();
            return Ok(self.next_poll(&tracker, self.attached.is_uncertain()));
        }
        let containers = match listing.await {
            Err(_) if is_injected(Bug::UnresponsiveEngineTreatedAsEmpty) => Vec::new(),
            containers => containers?,
        };

        let mut tracker = self.tracker.lock().await;
        let mut steps = tracker.reconcile(&attachments, &containers, self.started_at.elapsed());
        if is_injected(Bug::AttachmentsNotReleased) {
            steps.retain(|step| !matches!(step, Step::Gone(_)));
        }
        let is_gone = |id: AttachmentId| steps.contains(&Step::Gone(id));
        let is_ready = |id: AttachmentId| self.attached.held().get(&id).is_some_and(|held| held.ready);
        let unready =
            attachments.iter().filter(|attachment| !is_ready(attachment.id) && !is_gone(attachment.id));
        for attachment in unready.filter(|_| !is_injected(Bug::AttachmentsNotRestored)) {
            // Host networking is not set up for this attachment. Either the attachment was created
            // before the daemon restarted, or an earlier setup failed.
            if let Err(why) = self.hold(attachment).await {
                tracing::warn!(container = attachment.title(), why, "failed to set up container networks");
            } else {
                // The container's events were ignored until now, so the listing may be outdated.
                self.attached.changed(&attachment.container);
            }
        }
        for step in steps {
            tracing::info!(?step, "container network attachment changed; updating the managers");
            let request = match step {
                Step::Created(id, container) => AttachRequest::Created { id, container },
                Step::Left(id, network) => AttachRequest::Detach { id, network: Some(network) },
                Step::Gone(id) => leave(id),
            };
            self.attach(request).await?;
        }

        for report in state_reports(&attachments, &containers) {
            self.request(&report).await?;
        }
        Ok(self.next_poll(&tracker, true))
    }

    fn next_poll(&self, tracker: &AttachmentTracker, is_active: bool) -> Duration {
        let usual = if is_active { POLL_INTERVAL } else { IDLE_POLL_INTERVAL };
        tracker.next(self.started_at.elapsed()).map_or(usual, |due| due.clamp(POLL_INTERVAL_MIN, usual))
    }
}
