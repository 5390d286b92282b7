//! Every decision of Shoal. Nothing here knows a clock, a thread, a socket or a disk: state and the
//! time come in as arguments, plans go out as data.

pub mod attach;
pub mod autoscale;
mod batch;
pub mod check;
pub mod dirty_set;
pub mod dispatcher;
pub mod dns;
pub mod failure_policy;
pub mod figures;
pub mod forecast;
pub mod heal;
pub mod liveness;
pub mod mesh;
pub mod model;
pub mod node_address;
pub mod node_lifecycle;
pub mod orchestrator;
pub mod overlay;
pub mod plan;
pub mod planted;
pub mod release;
pub mod root_rotation;
pub mod scheduler;
pub mod storage;
pub mod store;
pub mod task;
pub mod time_scale;
pub mod trends;
pub mod voters;
#[cfg(test)]
mod wording_tests;
