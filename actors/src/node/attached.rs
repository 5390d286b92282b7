//! Network attachments of this node's standalone containers. Requests attachments from the
//! managers, sets up host networking for them, and releases those of removed containers.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use serde::de::DeserializeOwned;
use shoal_core::attach::{AttachRequest, AttachmentTracker, Step};
use shoal_core::injected_bugs::{Bug, is_injected};
use shoal_core::model::{Attachment, AttachmentId, Backoff};
use shoal_core::task::Controller;
use shoal_net::Peer;
use shoal_net::overlay::SourcePorts;
use shoal_wire::v1::Outcome;
use shoal_wire::{Kind, codec};
use tokio::time::Instant;

use super::state::Held;
use super::{Member, internal};
use crate::api::ApiError;

/// Timeout for one manager's response. It allows time for the manager to perform a linearizable
/// read and then commit a proposal.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(7);
/// Total timeout across all managers.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(15);
/// Interval for reconciling attachments with containers. `IDLE_POLL_INTERVAL` applies instead while
/// there are no attachments.
const POLL_INTERVAL: Duration = Duration::from_secs(30);
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(300);
/// Delay after a wake-up, to batch events that arrive together.
const BATCH_DELAY: Duration = Duration::from_millis(100);
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

fn leave(id: AttachmentId) -> AttachRequest {
    AttachRequest::Detach { id, network: None }
}

pub(super) fn outcome_result<T>(response: Outcome<T>) -> Result<T, ApiError> {
    match response {
        Outcome::Done(value) => Ok(value),
        Outcome::Rejected(rejected) => Err(ApiError::Rejected(rejected)),
        Outcome::Conflict(why) => Err(ApiError::Conflict(why)),
        Outcome::Unavailable(why) => Err(ApiError::NoLeader(why)),
        Outcome::NotLeader(_) => Err(ApiError::NoLeader("no manager reported a leader".into())),
    }
}

impl Member {
    /// Sends an attachment request to the managers and updates host networking to match the
    /// response.
    pub(super) async fn attach(&self, request: AttachRequest) -> Result<Vec<Arc<Attachment>>, ApiError> {
        if matches!(request, AttachRequest::Attach { .. } | AttachRequest::AttachAt { .. }) {
            // Poll more often, so that unused attachments are found and released. The managers may
            // grant the request after the caller has given up, or the container may never be
            // created.
            self.attached.start_fast_poll();
        }
        let updated = self.request(&request).await?;
        match &request {
            AttachRequest::List => {}
            AttachRequest::Attach { container, .. } | AttachRequest::AttachAt { container, .. } => {
                for attachment in &updated {
                    if let Err(why) = self.hold(attachment).await {
                        if container.0.is_empty() {
                            self.release_attachment(attachment.id).await;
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
                None => self.release_attachment(*id).await,
            },
        }
        Ok(updated)
    }

    async fn request(&self, request: &AttachRequest) -> Result<Vec<Arc<Attachment>>, ApiError> {
        if let Some(manager) = self.manager() {
            let response = tokio::time::timeout(TOTAL_TIMEOUT, manager.attach(self.node_id(), request)).await;
            return outcome_result(
                response.unwrap_or_else(|_| Outcome::Unavailable("request timed out".into())),
            );
        }
        self.call_managers(self.peers(), Kind::Attach, codec::encode(request).map_err(internal)?).await
    }

    /// Sends a request to one manager after the other, until one of them can handle it.
    pub(super) async fn call_managers<T: DeserializeOwned>(
        &self,
        peers: Vec<Peer>,
        kind: Kind,
        body: Vec<u8>,
    ) -> Result<T, ApiError> {
        let asking = async {
            let mut last = Outcome::Unavailable("no known manager".into());
            for peer in peers {
                let call = self.node.0.endpoint.call(&peer, kind, body.clone(), RESPONSE_TIMEOUT).await;
                let response = call.map_err(|error| error.to_string()).and_then(|response| {
                    codec::decode::<Outcome<T>>(&response).map_err(|error| error.to_string())
                });
                match response {
                    // Another manager may be able to reach a leader.
                    Ok(response @ (Outcome::Unavailable(_) | Outcome::NotLeader(_))) => last = response,
                    Ok(response) => return response,
                    Err(error) => last = Outcome::Unavailable(error),
                }
            }
            last
        };
        let response = tokio::time::timeout(TOTAL_TIMEOUT, asking).await;
        outcome_result(
            response.unwrap_or_else(|_| Outcome::Unavailable("timed out waiting for a manager".into())),
        )
    }

    /// Sets up host networking for an attachment.
    async fn hold(&self, attachment: &Attachment) -> Result<(), String> {
        let plain = self.attached.controller.standalone().ok_or("this node has no container engine")?;
        let (id, container) = (attachment.id, attachment.container.clone());
        self.attached.held().insert(id, Held { container, ready: false });
        self.attached.update_resolver(&attachment.container);
        plain.hold(id, &attachment.networks).await.map_err(|error| error.to_string())?;
        if let Some(mesh) = &self.mesh {
            mesh.attach(id.as_task(), &attachment.networks, SourcePorts::Preserved).await?;
        }
        if let Some(held) = self.attached.held().get_mut(&id) {
            held.ready = true;
        }
        Ok(())
    }

    /// Tears down host networking for an attachment.
    pub(super) async fn release_attachment(&self, id: AttachmentId) {
        self.attached.held().remove(&id);
        self.attached.resolvers.push(id, None);
        // Detach first. The overlay reports an error if the bridge of an attachment disappears.
        if let Some(mesh) = &self.mesh {
            mesh.detach(id.as_task());
        }
        if let Some(plain) = self.attached.controller.standalone() {
            plain.release_attachment(id).await;
        }
    }

    /// Watches the engine's container events, reconnecting with backoff.
    pub(super) async fn watch_attached(member: Weak<Self>, controller: Arc<dyn Controller>) {
        let Some(plain) = controller.standalone() else { return };
        let mut backoff = RETRY;
        loop {
            let notify = |container: &str| {
                if let Some(member) = member.upgrade() {
                    member.attached.update_resolver(container);
                    member.attached.changed(container);
                    member.containers.changed(container);
                }
            };
            let started = Instant::now();
            let error = plain.watch(&notify).await;
            tracing::debug!(%error, "container event stream failed");
            if started.elapsed() > RETRY.max_delay() {
                backoff.reset();
            }
            tokio::time::sleep(backoff.next_delay()).await;
            // Events may have been missed while disconnected.
            let Some(member) = member.upgrade() else { return };
            member.attached.kick.notify_one();
            member.containers.kick.notify_one();
            for (id, held) in member.attached.held().iter().filter(|(_, held)| !held.container.is_empty()) {
                member.attached.resolvers.push(*id, Some(&held.container));
            }
        }
    }

    /// Periodically reconciles the managers' attachments with the engine's containers.
    pub(super) async fn run_attachment_loop(member: Weak<Self>) {
        let started = Instant::now();
        let mut tracker = AttachmentTracker::default();
        let mut backoff = RETRY;
        loop {
            let Some(this) = member.upgrade() else { return };
            let wait = match this.reconcile_attachments(&mut tracker, started).await {
                Ok(any) => {
                    backoff.reset();
                    let often = any || this.attached.is_uncertain();
                    let usual = if often { POLL_INTERVAL } else { IDLE_POLL_INTERVAL };
                    tracker.next(started.elapsed()).map_or(usual, |due| due.min(usual).max(RETRY.min_delay()))
                }
                Err(error) => {
                    tracing::debug!(%error, "failed to check attached containers");
                    backoff.grow()
                }
            };
            // Drop the member so that the wait does not keep it alive.
            let kick = Arc::clone(&this.attached.kick);
            drop(this);
            let _ = tokio::time::timeout(wait, kick.notified()).await;
            tokio::time::sleep(BATCH_DELAY).await;
        }
    }

    /// Reconciles attachments once and reports differences to the managers. Returns whether there
    /// are any attachments.
    async fn reconcile_attachments(
        &self,
        tracker: &mut AttachmentTracker,
        started: Instant,
    ) -> Result<bool, ApiError> {
        let held: BTreeSet<AttachmentId> = self.attached.held().keys().copied().collect();
        let attachments = self.request(&AttachRequest::List).await?;
        for gone in held.iter().filter(|id| attachments.iter().all(|attachment| attachment.id != **id)) {
            self.release_attachment(*gone).await;
        }
        let Some(plain) = self.attached.controller.standalone().filter(|_| !attachments.is_empty()) else {
            return Ok(false);
        };
        let containers = match plain.containers().await {
            Err(_) if is_injected(Bug::UnresponsiveEngineTreatedAsEmpty) => Vec::new(),
            containers => containers.map_err(internal)?,
        };
        let mut steps = tracker.reconcile(&attachments, &containers, started.elapsed());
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
        Ok(true)
    }
}
