//! Requests and responses of `/shoal/v1`, the endpoints that Shoal adds to the Docker API.
//!
//! Times are RFC 3339 strings. A field that is missing from a response takes its default value, and
//! unknown fields are ignored, so a client can talk to nodes of other versions. For the same
//! reason, states and actions are strings instead of enums.
//!
//! [`operations`] declares each endpoint. `docs/reference/openapi.json` is generated from those
//! declarations, these types and their documentation.
//!
//! ```
//! use shoal_api_types::v1::History;
//!
//! let body = r#"{"Name": "web", "Changes": [{"Author": "root on h1", "Revision": 2}]}"#;
//! let history: History = serde_json::from_str(body)?;
//! assert_eq!(history.changes[0].revision, Some(2));
//! assert!(history.metrics.is_empty());
//! # Ok::<(), serde_json::Error>(())
//! ```

mod access;
mod backup_files;
mod backups;
mod bodies;
mod containers;
mod declaration;
mod departure;
mod discovery;
mod doctor;
mod drill;
mod engines;
mod explain;
mod history;
mod ingress;
mod logs;
mod maintenance;
mod managers;
mod node_data;
mod notifications;
#[cfg(test)]
mod openapi;
mod operation;
pub mod operations;
mod overview;
mod peers;
mod plan;
mod ports;
mod previews;
mod protection;
mod release;
mod release_request;
mod runs;
mod schedules;
#[cfg(test)]
mod schemas;
mod sources;
mod stack;
mod tokens;
mod traffic;
mod uploads;
mod volume;
mod volume_removal;
mod wire;

pub use access::{
    AuditRecord, CreateUserRequest, CreateUserResponse, EXPIRY_HEADER, EnableRemoteRequest, Quota,
    RemoteAccess, RenewUserRequest, Tenant, TenantRequest, TenantResponse, UpdateUserRequest, User,
};
pub use backup_files::{PathRestore, VolumeFile, VolumeFiles};
pub use backups::{
    BACKUP_KEY_HEADER, Backup, BackupContents, BackupKey, BackupKeyRequest, BackupList, BackupObject,
    RestoreStatus, ResumeRequest, Unrecovered,
};
pub use bodies::{Archive, BackupBytes, Binary, Created, Lines, OneOf, Streamed, Tunnel, UploadBytes};
pub use containers::{Container, ContainerPort};
pub use declaration::{Access, Declaration, Failure, Method, Source};
pub use departure::{ConfirmedLoss, DepartingNode, Departure, DepartureRequest};
pub use discovery::{NetworkAddresses, ServiceAddresses, TaskAddresses};
pub use doctor::{Diagnosis, Finding, NodeDiagnosis};
pub use drill::{DrillRequest, DrillResponse, DrillResult};
pub use engines::{Engine, StandaloneContainer};
pub use explain::{
    BoundTask, ContainerCreateRequest, ContainerExplanation, Explanation, NodeEvaluation, PendingTask,
    Placement, Score, SpreadGroup,
};
pub use history::{Change, History, MetricPoint};
pub use ingress::{
    Certificate, CertificateRequest, HttpRoute, Ingress, IngressNode, IngressRequest, IngressResponse,
    ReplacedProxy, TraefikEntryPoint, TraefikImport,
};
pub use logs::LogRecord;
pub use maintenance::{EvacuatedTask, Evacuation, MaintenanceRequest, SpreadStatus, UnreadyService};
pub use managers::ManagersRequest;
pub use node_data::{DataAction, NodeData, PendingReplica, RetiredCopy};
pub use notifications::{NotificationTarget, NotificationTargetRequest};
pub use operation::Operation;
pub use overview::{Gauge, NodeOverview, Overview, Problem, ServiceOverview, TaskSlots};
pub use peers::{AddPeerRequest, PeerDatacenter, PeerExportsRequest, PeerTokenRequest, PeerTokenResponse};
pub use plan::{
    AppliedRelease, AppliedService, ApplyResponse, Batch, CallResponse, DrainedNode, FieldChange, Forecast,
    ObjectChange, PLAN_BYTES_MAX, Plan, PlanRequest, PlanResponse, PlannedCall, QuorumLoss, RunningCounts,
    ScalingDecision, ServiceForecast, TaskChange, TaskCounts,
};
pub use ports::{PublishedPort, PublishedPorts};
pub use previews::{EnablePreviewsRequest, Preview, StackPreviews};
pub use protection::{
    BackupDestination, BackupRun, BackupRunRequest, DestinationRequest, PromoteRequest, PromoteResponse,
    VolumeBackup, VolumeLoss, VolumeReplica, VolumeRestore, VolumeRestoreRequest, WorkStatus,
};
pub use release::{
    PRE_START_NOTICE, ProjectSettings, Release, ReleaseCode, ReleaseFailure, ReleaseSource, ReleaseStep,
    StackSummary,
};
pub use release_request::{
    PreStart, RELEASE_BYTES_MAX, Rejection, ReleaseAccepted, ReleaseRequest, ReleaseService, RollbackRequest,
};
pub use runs::{Run, RunRequest};
pub use schedules::{Schedule, ScheduledRun, SkippedRuns};
pub use sources::{GitSource, SourceAccepted, SourceBranch, SourceImage, SourceReport, SourceRequest};
pub use stack::{
    InputFiles, ReleaseInput, RenderedRelease, RollbackTarget, StackVariables, StoredStack, Variable,
    VariableName,
};
pub use tokens::{ApiToken, CreateTokenRequest, CreateTokenResponse};
pub use traffic::{Connection, ConnectionEnd, Connections, RequestPath, RequestPaths};
pub use uploads::{BuildQuery, Upload, UploadQuery, UploadStatus};
pub use volume::{
    CancelMovesResponse, MoveRequest, MoveResponse, PinRequest, PinResponse, SetAsideCopy, UnpinResponse,
    Volume, VolumeCopy, VolumeMove, VolumePin,
};
pub use volume_removal::{RemovedCopy, VolumeRemoval, VolumeRemovalPlan, VolumeRemovalRequest};
pub use wire::{Bounds, Encoded, Integer, percent_encode};

/// Adds the derives and Serde options that all response structs share.
macro_rules! responses {
    ($($(#[$meta:meta])* pub struct $name:ident $fields:tt)*) => {$(
        $(#[$meta])*
        #[derive(Debug, Clone, Default, PartialEq, serde::Serialize, serde::Deserialize)]
        #[cfg_attr(test, derive(utoipa::ToSchema))]
        #[serde(rename_all = "PascalCase")]
        // Hidden from utoipa, which would describe every field as optional.
        #[cfg_attr(not(test), serde(default))]
        pub struct $name $fields

        #[cfg(test)]
        impl $crate::Named for $name {}
    )*};
}
use responses;

responses! {
    /// The body of a response with a 4xx or 5xx status.
    pub struct ErrorResponse {
        /// A description of the error.
        #[serde(rename = "message")]
        pub message: String,
        /// For a rejected release, the reason for each object.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pub rejections: Vec<Rejection>,
    }
}
