//! The cluster's data model: plain data types, and logic that depends on only one object.

mod attachment;
mod backoff;
mod balance;
mod bundle;
mod change;
mod cluster;
mod cluster_container;
mod confinement;
mod content;
mod endpoint_option;
mod expression;
mod future;
mod http_path;
mod http_route;
mod http_server;
mod ids;
mod image;
mod image_check;
mod implicit_mount;
mod local_address;
mod metric;
mod network;
mod node;
mod node_keys;
mod notation;
mod object_id;
mod one_off;
mod options;
mod pool;
mod pools;
mod preemption;
mod reference;
mod resources;
mod rollout;
mod root_rotation;
mod scale;
mod schedule;
mod service;
mod stop_record;
mod task;
mod text;
mod time;
mod unlock_key;
mod update;
mod upload;
mod volume;
mod volume_move;
mod volume_stamp;
mod writable_mount;

mod condition;
pub mod constraint;
pub(crate) mod label_keys;
pub mod limits;
pub mod strategy;

pub use attachment::{Attachment, NetworkRequest};
pub use backoff::Backoff;
pub use balance::Balance;
pub use bundle::{BundleBuilder, BundleError, TaskBundle, TaskRecord};
pub use change::{AuditKind, AuditRecord, Author, CHANGES_MAX, CLUSTER_CHANGES_MAX, ChangeLog, Rule};
pub use cluster::{CaSpec, Cluster, ClusterSpec, DispatcherSpec, JoinTokens, RaftSpec, RootCa, Secret};
pub use cluster_container::{
    ClusterContainer, ClusterContainerSpec, ClusterVolume, ContainerHealth, ContainerState, CreateRequest,
    NodeRestriction, Restore, RestrictionCause, SHORT_ID_LEN, STABLE_ID_LABEL, is_engine_id,
};
pub use condition::{NodeCondition, StatusReason};
pub(crate) use confinement::parse_range;
pub use confinement::{Confinement, Outbound, ParseOutboundError, tool_label_prefix};
pub use content::{Content, ContentKind, ContentSpec, version_number};
pub use endpoint_option::{EndpointOption, OVERLAY_MTU};
pub use expression::{Expression, ExpressionError, ExpressionKind, Pattern};
pub use future::BoxFuture;
pub use http_path::{has_dot_segment, is_plain_path, normalize_path, path_readings, strip_path_prefix};
pub use http_route::{
    InvalidHost, PublishedHost, PublishedHostError, RouteScheme, covers_host, is_in_zone, parse_host,
    wildcard_of,
};
pub use http_server::HttpServer;
pub use ids::{
    AttachmentId, ClusterId, ContainerId, ContentId, DepartureId, DrillId, ID_LEN, MoveId, NetworkId, NodeId,
    ParseIdError, ReleaseId, RestoreId, ServiceId, TaskId, VolumeId,
};
pub use image::{
    Digest, EngineImage, ImageUser, ParseDigestError, ResolvedImage, is_same_image, resolved_image,
};
pub use image_check::{ImageCheck, ImageCheckResult, ImageUpdate, ImageUpdatePhase};
pub use implicit_mount::{ImplicitMount, ImplicitSource};
pub use local_address::{is_local, is_local_host};
pub use metric::{AlertKind, Metric};
pub use network::{
    BRIDGE_PREFIX, GATEWAY_BRIDGE, LocalNetwork, NETWORK_DRIVER, Network, NetworkAttachment, NetworkInfo,
    NetworkKind, NetworkSpec, ServiceNetwork, TUNNEL_DEVICE, TaskNetwork,
};
pub use node::{
    Availability, EngineInfo, Maintenance, ManagerStatus, Node, NodeDescription, NodeSpec, NodeState,
    NodeStatus, Platform, Role,
};
pub use node_keys::{KeyDigest, NodeKeys};
pub use notation::{FieldOverride, Notation};
pub use object_id::ObjectId;
pub use one_off::{OneOff, Purpose};
pub use options::{EngineNetwork, Grant, Privileges, SeLinux, Seccomp};
pub use pool::Pool;
pub use pools::{AddressPools, PoolsError};
pub use preemption::Preemption;
pub use reference::Reference;
pub use resources::{ResourceRequirements, Resources};
pub use rollout::{Promote, Rollout, RolloutRole, RolloutStage};
pub use root_rotation::{FormerRoot, NextRoot, NodeTrust, RootDigest, RootRotation, RotationStage};
pub use scale::ScaleStatus;
pub use schedule::{RUNS_MAX, ScheduleStatus, ScheduledRun, SkipReason, SkippedRuns};
pub use service::{
    ContainerSpec, EndpointMode, EndpointSpec, FailureAction, HOST_GATEWAY, HealthConfig, LogDriver, Mount,
    MountKind, Placement, PortConfig, PortMode, Preference, Protocol, RegistryAuth, RestartCondition,
    RestartPolicy, Service, ServiceMode, ServiceSpec, TaskSpec, Ulimit, UpdateConfig, UpdateOrder,
    capability_name, needs_new_containers,
};
pub use stop_record::{StopCause, StopRecord};
pub use task::{
    ChosenPort, ContainerFault, ContainerStatus, Slot, Startup, Task, TaskState, TaskStatus, has_latest_spec,
    is_assigned_to_node,
};
pub use text::{Quoted, has_shell_syntax, is_datacenter_name, is_host_name, is_word, sanitize_text};
pub use time::Timestamp;
pub use unlock_key::UnlockKey;
pub use update::{Promotion, RollbackCause, UpdateFailure, UpdateState, UpdateStatus};
pub use upload::{Checkout, ConflictChoice, ProjectFiles, Upload, UploadLayer, UploadRef};
pub use volume::{ListedVolume, PinCause, PinChange, Volume, VolumeCopy, VolumePin, VolumeScope};
pub use volume_move::{MovePhase, MoveWrite, VolumeMove};
pub use volume_stamp::{CopyFault, FoundCopy, StampChange, VolumeClaim, VolumeStamp};
pub use writable_mount::{
    Backing, WritableKind, WritableMount, is_anonymous_volume, is_same_path, path_checksum, path_slug,
};

use serde::{Deserialize, Serialize};

/// Metadata of every stored object. Set only by `State::apply`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Meta {
    /// Raft index of the last spec change. Clients use it for optimistic concurrency control.
    pub spec_version: u64,
    /// Raft index of the last change of any kind.
    pub revision: u64,
    /// Creation time, by the clock of the manager that proposed the command.
    pub created_at: Timestamp,
    /// Time of the last change, by the clock of the manager that proposed it.
    pub updated_at: Timestamp,
}
