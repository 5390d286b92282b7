//! Version 1 of every message. Enum variants are only ever appended.

mod attach;
mod containers;
mod control;
mod discovery;
mod dispatch;
mod feed;
mod forward;
mod input;
mod join;
mod mesh;
mod metrics;
mod peer;
mod restore;
mod volumes;

pub use attach::{AttachRequest, AttachResponse};
pub use containers::{
    ContainerCall, ContainerReply, CreateCall, NetworkResponse, RecordsRequest, RecordsResponse,
    WarningsResponse,
};
pub use control::{
    MembershipRequest, MembershipResponse, Outcome, ProposeRequest, ProposeResponse, ReadIndexResponse,
    SessionRenewRequest, SessionRenewResponse,
};
pub use discovery::{DiscoveryCall, DiscoveryReply};
pub use dispatch::{
    FromNode, Instance, LivenessChallenge, ManagerAddr, NodeSignature, SessionReply, SessionRequest,
    TaskReport, TaskUpdate, ToNode, UpdateScope, storable,
};
pub use feed::{FeedRequest, FeedUpdate};
pub use forward::{ForwardRequest, ForwardResponse};
pub use input::{InputRequest, InputResponse};
pub use join::{Hello, JoinRejection, JoinRequest, JoinResponse, Joined, ReissueRequest, RenewRequest};
pub use mesh::{ConnectRequest, PeerStatus, WakeRequest, WakeResponse, connect_status};
pub use metrics::{NodeMetrics, Plot, TrafficQuery, TrafficReport};
pub use peer::{
    AuthenticateResponse, ExportUpdate, PeerHeartbeat, PeerRequest, PeerResponse, RedeemRequest,
    RedeemResponse,
};
pub use restore::{RestoreNotice, RestoreReply};
pub use shoal_agent::doctor::Finding;
pub use shoal_agent::problems::{ProblemReport, ReportedProblem, StateDigest};
pub use volumes::{VolumeCall, VolumeOutcome, VolumeReply, VolumeTicket};
