//! Containers and volumes that were created through the cluster endpoint, which presents the whole
//! cluster as one Docker host.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{
    AttachmentId, ContainerId, ContainerSpec, Expression, Meta, NodeId, Platform, PortConfig, ResolvedImage,
    Resources, Secret, TaskId, Timestamp, VolumeScope,
};
use crate::objects::NetworkRequest;

/// Length of an engine's container ID.
const ENGINE_ID_LEN: usize = 64;
/// Length of the abbreviated container ID that clients print.
pub const SHORT_ID_LEN: usize = 12;
/// Classic Swarm's label for the ID of a container that stays the same when it is rescheduled.
pub const STABLE_ID_LABEL: &str = "com.docker.swarm.id";

/// The lifecycle of a [`ClusterContainer`]. Unlike a task, a container can start again after it has
/// exited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ContainerState {
    /// Waits for the scheduler to choose a node.
    #[default]
    Pending,
    /// Has a node, whose engine has not confirmed the creation yet.
    Creating,
    /// Exists on its node and has never been started.
    Created,
    /// Is running, paused or restarting.
    Running,
    Exited,
}

impl ContainerState {
    /// Returns whether an engine has created the container.
    #[must_use]
    pub fn exists(self) -> bool {
        !matches!(self, Self::Pending | Self::Creating)
    }
}

/// The result of a running container's health check.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ContainerHealth {
    /// The container has no health check, or is not running.
    #[default]
    None,
    Starting,
    Healthy,
    Unhealthy,
}

/// Why a container is limited to certain nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestrictionCause {
    /// No manager has the image, so it cannot be copied from a trusted source.
    Image,
    /// An `affinity:image` expression.
    ImageAffinity(Expression),
    /// A bind mount with this source path on the node that received the request.
    BindMount(String),
    /// A volume with this name that the cluster state does not list, such as an anonymous one.
    Volume(String),
    /// A container with this name that is not a [`ClusterContainer`].
    Dependency(String),
    /// A network with this name that exists on only one node.
    Network(String),
    /// The container's only mount is the cluster endpoint's socket, at this path on the receiving
    /// manager. It is a client of that manager, so a drain or pause does not apply.
    ClusterSocket(String),
    /// Another node has just failed to create the container. Does not apply to rescheduling.
    FailedCreate,
}

/// A placement requirement that the API has evaluated, because it depends on data outside the
/// cluster state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRestriction {
    pub cause: RestrictionCause,
    /// The nodes that meet the requirement.
    pub nodes: BTreeSet<NodeId>,
}

/// The parts of a create request that the managers need.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterContainerSpec {
    /// The image name, as the client wrote it.
    pub image: String,
    /// The image on a manager's engine. `None` if each node uses its own image of that name.
    pub resolved_image: Option<ResolvedImage>,
    pub labels: BTreeMap<String, String>,
    /// The CPU and memory that count against the node's capacity, also while the container is
    /// stopped.
    pub resources: Resources,
    /// Constraints and affinities. Image affinities are evaluated in `restrictions`.
    pub expressions: Vec<Expression>,
    pub restrictions: Vec<NodeRestriction>,
    /// Containers that must be on the same node, because of shared volumes, namespaces or legacy
    /// links.
    pub dependencies: Vec<ContainerId>,
    /// Names of the mounted [`ClusterVolume`]s.
    pub volumes: Vec<String>,
    /// Static addresses. Each one is used when the container joins the overlay whose subnet has it.
    pub addresses: Vec<std::net::IpAddr>,
    /// Whether the container has a writable bind mount or volume. Selects its failure delay.
    pub has_writable_mount: bool,
    /// The host access permissions that the container needs, such as `privileged`.
    pub permissions: Vec<String>,
    /// The request for creating another copy, if the container is rescheduled when its node fails.
    pub reschedule_request: Option<CreateRequest>,
    /// The platform of `resolved_image`. `None` stands for that of the manager that has the image.
    pub platform: Option<Platform>,
    /// The `SERVICE_*` entries of the environment, which describe the container in the catalog.
    pub service_environment: Vec<String>,
    /// The fields of `HostConfig` that the engine gets in another form, each as the JSON that the
    /// client sent. Inspect shows these, so that a container can be recreated from its output.
    pub requested_settings: BTreeMap<String, String>,
}

/// A `POST /containers/create` request for the engine of the chosen node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreateRequest {
    /// The API version in the request path, such as `1.44`. Empty if the client sent none.
    pub api_version: String,
    /// The `platform` query parameter. May be empty.
    pub platform: String,
    /// The JSON body, which can contain passwords. The node adds the image ID, the allocated ports,
    /// the overlay addresses and the container's labels for Shoal.
    pub body: Secret,
}

impl ClusterContainerSpec {
    /// Returns a task's container spec with the same image, for the functions in `image`.
    #[must_use]
    pub fn image_spec(&self) -> ContainerSpec {
        ContainerSpec {
            image: self.image.clone(),
            resolved_image: self.resolved_image,
            ..ContainerSpec::default()
        }
    }

    /// Returns whether the container has a [`RestrictionCause::ClusterSocket`].
    #[must_use]
    pub fn is_cluster_client(&self) -> bool {
        self.restrictions.iter().any(|it| matches!(it.cause, RestrictionCause::ClusterSocket(_)))
    }

    /// Returns the project, service and number of a Compose replica. Two containers share them only
    /// while Compose replaces one with the other, and it never runs both.
    #[must_use]
    pub fn compose_replica(&self) -> Option<[&str; 3]> {
        let label = |key| self.labels.get(key).map(String::as_str);
        let replica = [
            label("com.docker.compose.project")?,
            label("com.docker.compose.service")?,
            label("com.docker.compose.container-number")?,
        ];
        (label("com.docker.compose.oneoff") != Some("True")).then_some(replica)
    }
}

/// A container that the cluster has placed. The record reserves its name, ports and resources.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterContainer {
    pub meta: Meta,
    /// Stays the same when the container is rescheduled.
    pub id: ContainerId,
    /// Unique in the cluster, without a leading slash.
    pub name: String,
    pub spec: Arc<ClusterContainerSpec>,
    /// Published ports. A fixed port has host mode. An unspecified one has ingress mode, and gets
    /// its number when the record is created.
    pub ports: Vec<PortConfig>,
    /// Number of times that the container was rescheduled.
    pub generation: u32,
    /// `None` while the container is pending.
    pub node: Option<NodeId>,
    /// The engine's ID of the container. Empty until it [exists](ContainerState::exists).
    pub engine_id: String,
    pub state: ContainerState,
    pub health: ContainerHealth,
    /// Why the container waits. Empty otherwise.
    pub message: String,
    /// How to restore a rescheduled container. `None` once the new copy exists.
    pub restore: Option<Restore>,
}

/// The runtime state of a rescheduled container that its create request does not contain.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restore {
    /// Whether the previous copy was running.
    pub start: bool,
    /// The overlay networks of the previous copy, by name, including those connected later.
    pub networks: Vec<NetworkRequest>,
}

impl ClusterContainer {
    /// Returns the ID that clients see. Until an engine has created the container, it is derived
    /// from the record's ID.
    #[must_use]
    pub fn public_id(&self) -> String {
        if self.engine_id.is_empty() { self.id.stable_id() } else { self.engine_id.clone() }
    }
}

/// Returns whether `id` has the form of an engine's container ID: 64 lowercase hexadecimal digits.
#[must_use]
pub fn is_engine_id(id: &str) -> bool {
    id.len() == ENGINE_ID_LEN && id.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

impl ContainerId {
    /// Returns the ID in the form of an engine's ID. It is the value of [`STABLE_ID_LABEL`].
    #[must_use]
    pub fn stable_id(self) -> String {
        format!("{0:032x}{0:032x}", self.as_u128())
    }

    /// Reverses [`Self::stable_id`].
    #[must_use]
    pub fn of_stable_id(text: &str) -> Option<Self> {
        let id = Self::from_u128(u128::from_str_radix(text.get(..ENGINE_ID_LEN / 2)?, 16).ok()?);
        (id.stable_id() == text).then_some(id)
    }

    /// Returns the ID of the container's overlay network attachment.
    #[must_use]
    pub const fn as_attachment(self) -> AttachmentId {
        AttachmentId::from_u128(self.as_u128())
    }

    /// Returns the ID of the cluster container that owns an attachment, if one does.
    #[must_use]
    pub const fn of_attachment(id: AttachmentId) -> Self {
        Self::from_u128(id.as_u128())
    }

    /// Converts to a task ID, for tables that identify their entries by task ID.
    #[must_use]
    pub const fn as_task(self) -> TaskId {
        TaskId::from_u128(self.as_u128())
    }
}

/// A volume of the cluster endpoint. An engine creates it when a container first uses it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterVolume {
    pub name: String,
    /// The volume driver. Empty means `local`.
    pub driver: String,
    pub options: BTreeMap<String, String>,
    pub labels: BTreeMap<String, String>,
    pub created_at: Timestamp,
    /// The node that has the data of a local volume. Set when its first container is assigned.
    pub node: Option<NodeId>,
    /// Whether a container with this volume has been created, so that it may hold data.
    pub is_created: bool,
}

impl ClusterVolume {
    /// Returns whether the data belongs to one node.
    #[must_use]
    pub fn is_local(&self) -> bool {
        let option = |key: &str| self.options.get(key).map(String::as_str);
        VolumeScope::of(&self.driver, option) == Some(VolumeScope::Local)
    }
}
