//! Docker's JSON, field by field, for both directions: the server reads and writes these, and so can a client.
//!
//! Every field is an `Option`: Go clients send `null`, leave out or send a zero for the same thing. Fields that
//! are known and not supported are kept as raw values, so that they can be refused when they say something.
//! The meaning of each field is described in Docker's API reference under the same name.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

mod container;
mod content;
mod network;
mod node;
mod plan;
mod service;
mod swarm;
mod task;
mod volume;

pub use container::{
    AppArmor, BindOptions, ContainerSpec, DnsConfig, Driver, GrantedConfig, GrantedFile, GrantedSecret,
    Healthcheck, Mount, Privileges, SeLinuxContext, Seccomp, TmpfsOptions, Ulimit, VolumeOptions,
};
pub use content::{Content, ContentCreated, ContentSpec};
pub use network::{
    ConfigReference, Ipam, IpamConfig, IpamOptions, Network, NetworkAttachment, NetworkContainer,
    NetworkCreate, NetworkCreated, NetworkService, NetworkTarget, NetworkTask, SwarmNetwork,
    SwarmNetworkSpec, VirtualIp,
};
pub use node::{
    EngineDescription, ManagerStatus, Node, NodeCondition, NodeDescription, NodeSpec, NodeStatus, Platform,
    Plugin, TlsInfo,
};
pub use plan::{Plan, PlanRequest, PlannedCall};
pub use service::{
    Endpoint, EndpointSpec, GenericResource, GenericResourceSpec, JobStatus, Limits, Placement, Port,
    Preference, Replicated, ReplicatedJob, Reservations, Resources, RestartPolicy, ScaleStatus, Service,
    ServiceCreated, ServiceMode, ServiceSpec, ServiceStatus, ServiceUpdated, SpreadOver, TaskSpec,
    UpdateConfig, UpdateStatus,
};
pub use swarm::{
    CaConfig, ClusterInfo, DispatcherConfig, EncryptionConfig, InitRequest, JoinRequest, JoinTokens,
    ManagersRequest, Orchestration, Peer, RaftConfig, SigningKey, Swarm, SwarmInfo, SwarmSpec, TaskDefaults,
    UnlockKey,
};
pub use task::{ContainerStatus, PortStatus, Task, TaskStatus};
pub use volume::PinRequest;

/// Labels, options and the like.
pub type Map = BTreeMap<String, String>;

/// Declares a JSON object of which every field may be absent or null.
macro_rules! object {
    ($(#[$meta:meta])* $name:ident { $($(#[$field_meta:meta])* $field:ident: $type:ty),* $(,)? }) => {
        $(#[$meta])*
        #[derive(Debug, Clone, Default, PartialEq, serde::Serialize, serde::Deserialize)]
        #[serde(default, rename_all = "PascalCase")]
        pub struct $name {
            $($(#[$field_meta])* #[serde(skip_serializing_if = "Option::is_none")] pub $field: Option<$type>,)*
        }
    };
}
pub(crate) use object;

/// `{}`: its presence alone has a meaning.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Empty {}

object! {
    Version {
        index: u64,
    }
}

#[must_use]
pub fn version(index: u64) -> Option<Version> {
    Some(Version { index: Some(index) })
}
