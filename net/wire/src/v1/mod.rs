//! Version 1 of every message. Enum variants are only ever appended.

mod attach;
mod control;
mod dispatch;
mod figures;
mod input;
mod join;
mod mesh;

pub use attach::{AttachRequest, AttachResponse};
pub use control::{
    MembershipRequest, MembershipResponse, Outcome, ProposeRequest, ProposeResponse, ReadIndexResponse,
};
pub use dispatch::{
    Assignments, Extent, FromNode, Instance, LifeQuestion, ManagerAddr, NodeSignature, SessionReply,
    SessionRequest, TaskReport, TaskUpdate, ToNode,
};
pub use figures::{NodeFigures, Plot};
pub use input::{InputRequest, InputResponse};
pub use join::{Hello, JoinRefusal, JoinRequest, JoinResponse, Joined, RenewRequest};
pub use mesh::{ConnectRequest, PeerStatus, WakeRequest, WakeResponse, connect_answer};
