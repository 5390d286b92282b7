//! Messages for cluster containers.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use shoal_agent::container_reports::{ContainerCopy, ContainerReport};
use shoal_agent::task::{CreateFailure, EngineCreated};
use shoal_model::{AttachmentId, ClusterContainer, ClusterVolume, CreateRequest, Network, NetworkId};

use super::{AttachRequest, Outcome};

/// A node's request about its own containers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecordsRequest {
    List,
    Report(Vec<ContainerReport>),
    /// Describes a network that the caller has containers in. Gets a [`NetworkResponse`].
    Network(NetworkId),
    /// Checks the names of one of the caller's containers. Gets a [`WarningsResponse`].
    NameWarnings(AttachmentId),
}

/// The caller's records. Empty in response to a report.
pub type RecordsResponse = Outcome<Vec<ContainerCopy>>;

/// The response to [`RecordsRequest::Network`].
pub type NetworkResponse = Outcome<Arc<Network>>;

/// The response to [`RecordsRequest::NameWarnings`].
pub type WarningsResponse = Outcome<Vec<String>>;

/// A manager's request to a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ContainerCall {
    Create(Box<CreateCall>),
    /// Removes an obsolete copy, and prevents a delayed request from creating it.
    Remove(ContainerCopy),
    /// Makes the node submit an attachment request and update its host networking.
    Attach(AttachRequest),
    /// Makes the node report the state of its containers.
    Sync,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreateCall {
    pub container: Arc<ClusterContainer>,
    pub request: CreateRequest,
    pub volumes: Vec<ClusterVolume>,
    /// The container's obsolete copies. The receiving node removes any that its engine has, because
    /// they would block the container's name. This can happen when nodes share an engine.
    pub obsolete: Vec<ContainerCopy>,
}

/// A node's response to a [`ContainerCall`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ContainerReply {
    /// Sent every second until the result is ready.
    Working,
    /// The result of `Create`.
    Created(Result<EngineCreated, CreateFailure>),
    /// The result of any other call. Only `Attach` returns attachments.
    Finished(Outcome<Vec<AttachmentId>>),
}
