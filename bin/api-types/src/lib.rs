//! The JSON types of the Docker API, usable by both the server and clients.
//!
//! Fields are `Option`s because Go clients use `null`, an absent field and a zero value
//! interchangeably. Known but unsupported fields are kept as raw values, so that non-default values
//! can be rejected. See the Docker API reference for the meaning of each field.
//!
//! The [`v1`] module has the types and the declarations of Shoal's own endpoints.
//!
//! Each module imports only from those before it in this order: `container`, `network`, `service`,
//! `node`, `swarm`, and then the others.
//!
//! Accessor methods read nested fields, and return an empty value if a field is absent. Unknown
//! fields in a response are ignored:
//!
//! ```
//! use shoal_api_types::Service;
//!
//! let json = r#"{"Spec": {"Name": "web", "Labels": null}, "AddedLater": true}"#;
//! let service: Service = serde_json::from_str(json)?;
//! assert_eq!(service.name(), "web");
//! assert!(service.spec().labels().is_empty());
//! assert_eq!(service.spec().replicas(), None);
//! # Ok::<(), serde_json::Error>(())
//! ```

#![forbid(unsafe_code)]

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

mod accessors;
mod container;
mod content;
mod exec;
pub mod frames;
mod network;
mod node;
mod service;
mod swarm;
mod system;
mod task;
pub mod terms;
pub mod v1;

pub use container::{
    AppArmor, BindOptions, Checkout, ContainerSpec, DnsConfig, Driver, GrantedConfig, GrantedFile,
    GrantedSecret, Healthcheck, Mount, Privileges, ProjectFiles, SeLinuxContext, Seccomp, TmpfsOptions,
    Ulimit, UploadRef, VolumeOptions,
};
pub use content::{Content, ContentCreated, ContentSpec};
pub use exec::{ExecCreate, ExecCreated, ExecInspect, ExecStart};
pub use network::{
    ConfigReference, Ipam, IpamConfig, IpamOptions, Network, NetworkAttachment, NetworkContainer,
    NetworkCreate, NetworkCreated, NetworkService, NetworkTarget, NetworkTask, NetworksPruned, SwarmNetwork,
    SwarmNetworkSpec, VirtualIp,
};
pub use node::{
    EngineDescription, ManagerStatus, Node, NodeCondition, NodeDescription, NodeSpec, NodeStatus, Plugin,
    TlsInfo,
};
pub use service::{
    Endpoint, EndpointSpec, GenericResource, GenericResourceSpec, JobStatus, Limits, Placement, Platform,
    Port, Preference, Replicated, ReplicatedJob, Reservations, ResolvedImage, Resources, RestartPolicy,
    ScaleStatus, Service, ServiceCreated, ServiceMode, ServiceSpec, ServiceStatus, ServiceUpdated,
    SpreadOver, TaskSpec, UpdateConfig, UpdateStatus,
};
pub use swarm::{
    CaConfig, ClusterInfo, DispatcherConfig, EncryptionConfig, InitRequest, JoinRequest, JoinTokens,
    Orchestration, Peer, RaftConfig, SigningKey, Swarm, SwarmInfo, SwarmSpec, TaskDefaults, UnlockKey,
};
pub use system::{ComponentVersion, SystemInfo, SystemVersion};
pub use task::{ContainerStatus, PortStatus, Task, TaskStatus};

/// A string map, as used for labels and options.
pub type Map = BTreeMap<String, String>;

/// Declares a JSON object in which every field may be absent or null.
macro_rules! object {
    ($(#[$meta:meta])* $name:ident { $($(#[$field_meta:meta])* $field:ident: $type:ty),* $(,)? }) => {
        $(#[$meta])*
        #[derive(Debug, Clone, Default, PartialEq, serde::Serialize, serde::Deserialize)]
        #[serde(default, rename_all = "PascalCase")]
        pub struct $name {
            $($(#[$field_meta])* #[serde(skip_serializing_if = "Option::is_none")] pub $field: Option<$type>,)*
        }

        #[cfg(test)]
        impl $crate::Named for $name {}
    };
}
pub(crate) use object;

/// Marks the structs that the OpenAPI description refers to by name.
#[cfg(test)]
trait Named {}

/// An empty JSON object, for fields whose presence is their only information, such as
/// `Mode.Global`.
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
