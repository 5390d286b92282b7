//! The container runtime interface for standalone containers.

use super::controller::{BoxFuture, ControllerError};
use crate::attach::StandaloneContainer;
use crate::model::{AttachmentId, TaskNetwork};

/// Runtime support for user-managed containers that are attached to overlay networks.
pub trait StandaloneContainers: Send + Sync {
    /// Sets up exactly these networks for a container and keeps them until `release_attachment` is
    /// called.
    fn hold<'a>(
        &'a self,
        id: AttachmentId,
        memberships: &'a [TaskNetwork],
    ) -> BoxFuture<'a, Result<(), ControllerError>>;

    /// Releases a removed container's networks, and removes those that nothing else needs.
    fn release_attachment(&self, id: AttachmentId) -> BoxFuture<'_, ()>;

    /// Lists all standalone containers, including stopped ones.
    fn containers(&self) -> BoxFuture<'_, Result<Vec<StandaloneContainer>, ControllerError>>;

    /// Calls `notify` with the ID of each container that is removed, renamed or disconnected from a
    /// network. Returns when the runtime becomes unavailable.
    fn watch<'a>(&'a self, notify: &'a (dyn Fn(&str) + Send + Sync)) -> BoxFuture<'a, ControllerError>;
}
