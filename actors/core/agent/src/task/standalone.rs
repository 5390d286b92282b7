//! The container runtime interface for standalone containers.

use serde::{Deserialize, Serialize};
use shoal_model::{
    Attachment, AttachmentId, BoxFuture, ClusterContainer, ClusterVolume, CreateRequest, NetworkRequest,
    TaskNetwork,
};

use super::controller::ControllerError;
use crate::attach::StandaloneContainer;
use crate::dns::ContainerResolver;

/// Everything that a runtime needs to create one copy of a cluster container.
#[derive(Clone, Copy)]
pub struct NewContainer<'a> {
    pub container: &'a ClusterContainer,
    pub request: &'a CreateRequest,
    /// The result of [`StandaloneContainers::fetch_image`].
    pub image: &'a str,
    /// Volumes to create first, unless they exist.
    pub volumes: &'a [ClusterVolume],
    /// The container's overlay networks, which are already set up on the host.
    pub attachment: Option<&'a Attachment>,
    /// Takes a bind mount's source and read-only flag. Returns the Shoal API socket to mount
    /// instead, or `None` to keep the source.
    pub socket_for: &'a (dyn Fn(&str, bool) -> Option<String> + Send + Sync),
}

/// A container that an engine has created.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineCreated {
    pub engine_id: String,
    pub warnings: Vec<String>,
}

/// Why a node has not confirmed the creation of a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum CreateFailure {
    /// The container does not exist. `status` is the HTTP status for the client.
    #[error("{message}")]
    Rejected { status: u16, message: String },
    /// The container may exist.
    #[error("{0}")]
    Unknown(String),
}

/// Runtime support for containers that do not belong to a service: those that users attach to
/// overlay networks, and cluster containers.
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

    /// Returns the networks that a create request names, other than the engine's built-in ones.
    fn requested_networks(&self, request: &CreateRequest) -> Vec<NetworkRequest>;

    /// Gets the image of a cluster container, which can take minutes. Returns its local name or ID.
    fn fetch_image<'a>(
        &'a self,
        container: &'a ClusterContainer,
    ) -> BoxFuture<'a, Result<String, CreateFailure>>;

    /// Creates a cluster container under the name of its record, without starting it. If the engine
    /// already has a container with that name, cluster container ID and generation, returns it
    /// instead.
    fn create_container<'a>(
        &'a self,
        new: NewContainer<'a>,
    ) -> BoxFuture<'a, Result<EngineCreated, CreateFailure>>;

    /// Starts a container. Succeeds if it is already running.
    fn start_container<'a>(&'a self, engine_id: &'a str) -> BoxFuture<'a, Result<(), ControllerError>>;

    /// Kills and removes a container, and keeps its volumes. Succeeds if it does not exist.
    fn remove_container<'a>(&'a self, engine_id: &'a str) -> BoxFuture<'a, Result<(), ControllerError>>;

    /// Returns a container's DNS settings, or the default value if the container does not exist.
    fn resolver<'a>(
        &'a self,
        _engine_id: &'a str,
    ) -> BoxFuture<'a, Result<ContainerResolver, ControllerError>> {
        Box::pin(std::future::ready(Ok(ContainerResolver::default())))
    }

    /// Calls `notify` with the ID of each container that starts, exits, changes its health, or is
    /// removed, renamed or disconnected from a network. Returns when the runtime becomes
    /// unavailable.
    fn watch<'a>(&'a self, notify: &'a (dyn Fn(&str) + Send + Sync)) -> BoxFuture<'a, ControllerError>;
}
