//! Version 1 of every message. Enum variants are only ever appended.

mod attach;
mod containers;
mod control;
mod dispatch;
mod input;
mod join;
mod mesh;
mod metrics;

pub use attach::{AttachRequest, AttachResponse};
pub use containers::{ContainerCall, ContainerReply, CreateCall, RecordsRequest, RecordsResponse};
pub use control::{
    MembershipRequest, MembershipResponse, Outcome, ProposeRequest, ProposeResponse, ReadIndexResponse,
};
pub use dispatch::{
    Assignments, FromNode, Instance, LivenessChallenge, ManagerAddr, NodeSignature, SessionReply,
    SessionRequest, TaskReport, TaskUpdate, ToNode, UpdateScope,
};
pub use input::{InputRequest, InputResponse};
pub use join::{Hello, JoinRejection, JoinRequest, JoinResponse, Joined, RenewRequest};
pub use mesh::{ConnectRequest, PeerStatus, WakeRequest, WakeResponse, connect_status};
pub use metrics::{NodeMetrics, Plot};
