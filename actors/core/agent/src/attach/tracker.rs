//! Detects network attachments whose containers have changed or no longer exist.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use shoal_model::{Attachment, AttachmentId, ContainerHealth, ContainerId, ContainerState, NetworkId};

use super::request::{AttachRequest, STATES_MAX};

/// Time allowed for a container to be created or to join a network after its attachment is
/// committed.
pub const CREATION_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for which a running container must be missing from a network that it has been in. One
/// outdated listing must not release its address.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A container on the local engine that may be attached to cluster networks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StandaloneContainer {
    /// Container ID assigned by the engine.
    pub id: String,
    pub name: String,
    /// Attachment ID from the container's label. Untrusted, because any user can set the label.
    pub attachment: Option<AttachmentId>,
    /// Names of the networks the container is connected to.
    pub networks: BTreeSet<String>,
    /// The cluster container ID and generation in this container's labels. The labels do not prove
    /// ownership, because `docker commit` copies them into images.
    pub owner: Option<(ContainerId, u32)>,
    /// `Created`, `Running` or `Exited`.
    pub state: ContainerState,
    pub health: ContainerHealth,
}

/// A container change to report to the managers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// The container was created or renamed. Holds its container ID and name.
    Created(AttachmentId, (String, String)),
    /// The container left a network.
    Left(AttachmentId, NetworkId),
    Gone(AttachmentId),
}

/// Compares the committed attachments with the containers on the engine.
///
/// Tracks how long each container has been missing, so that one still being created is not reported
/// as removed.
#[derive(Debug, Clone, Default)]
pub struct AttachmentTracker {
    missing: BTreeMap<(AttachmentId, Option<NetworkId>), Absence>,
    /// The networks in which each container has been seen since its last attach request.
    joined: BTreeSet<(String, NetworkId)>,
}

#[derive(Debug, Clone, Copy)]
struct Absence {
    since: Duration,
    timeout: Duration,
}

impl AttachmentTracker {
    /// Allows [`CREATION_TIMEOUT`] again for a container that is about to join a network.
    pub fn expect_connect(&mut self, container: &str) {
        self.joined.retain(|(id, _)| id != container);
    }

    /// Returns the changes to report to the managers.
    ///
    /// `attachments` must be read *before* `containers`. Otherwise a container created in between
    /// would be reported as removed. `now` can come from any monotonic clock.
    pub fn reconcile(
        &mut self,
        attachments: &[Arc<Attachment>],
        containers: &[StandaloneContainer],
        now: Duration,
    ) -> Vec<Step> {
        let mut missing = BTreeMap::new();
        let mut steps = Vec::new();
        let mut joined = BTreeSet::new();
        let mut is_due = |membership: (AttachmentId, Option<NetworkId>), timeout: Duration| {
            let since = self.missing.get(&membership).map_or(now, |absence| absence.since);
            missing.insert(membership, Absence { since, timeout });
            now.saturating_sub(since) >= timeout
        };
        for attachment in attachments {
            let id = attachment.id;
            let is_match = |container: &&StandaloneContainer| {
                // Any user can set the label, so trust it only until the container ID is recorded.
                let made = !attachment.container.is_empty();
                if made { container.id == attachment.container } else { container.attachment == Some(id) }
            };
            let Some(container) = containers.iter().find(is_match) else {
                if !attachment.container.is_empty() || is_due((id, None), CREATION_TIMEOUT) {
                    steps.push(Step::Gone(id));
                }
                continue;
            };
            if (&container.id, &container.name) != (&attachment.container, &attachment.name) {
                steps.push(Step::Created(id, (container.id.clone(), container.name.clone())));
            }
            for membership in &attachment.networks {
                let network = &membership.network;
                let endpoint = (container.id.clone(), network.id);
                let is_connected = container.networks.contains(&*network.name);
                let has_joined = is_connected || self.joined.contains(&endpoint);
                joined.extend(has_joined.then_some(endpoint));

                let is_running = container.state == ContainerState::Running;
                let timeout = if has_joined && is_running { DISCONNECT_TIMEOUT } else { CREATION_TIMEOUT };
                if !is_connected && is_due((id, Some(network.id)), timeout) {
                    steps.push(Step::Left(id, network.id));
                }
            }
        }
        *self = Self { missing, joined };
        steps
    }

    /// Returns the time until the next timeout expires and `reconcile` must be called again, or
    /// `None` if no timeout is running.
    #[must_use]
    pub fn next(&self, now: Duration) -> Option<Duration> {
        self.missing.values().map(|absence| (absence.since + absence.timeout).saturating_sub(now)).min()
    }
}

/// Returns the requests that report the standalone containers that have stopped or started again.
///
/// A container that has never run does not count as stopped, so that its names already resolve when
/// it starts.
#[must_use]
pub fn state_reports(
    attachments: &[Arc<Attachment>],
    containers: &[StandaloneContainer],
) -> Vec<AttachRequest> {
    let change = |attachment: &Arc<Attachment>| {
        let container = containers.iter().find(|container| container.id == attachment.container)?;
        // The state of a cluster container is in its own record.
        let is_standalone = container.owner.is_none_or(|(id, _)| id.as_attachment() != attachment.id);
        let has_exited = container.state == ContainerState::Exited;
        (is_standalone && has_exited != attachment.has_exited).then_some((attachment.id, has_exited))
    };

    let changes: Vec<_> = attachments.iter().filter_map(change).collect();
    changes.chunks(STATES_MAX).map(|chunk| AttachRequest::States(chunk.to_vec())).collect()
}
