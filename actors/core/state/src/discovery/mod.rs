//! Requests to the catalog and the key-value store. The Consul API, workers and peer datacenters
//! all use these types, so a request is authorized and evaluated in one place.

mod audit;
mod authorize;
mod evaluate;
#[cfg(test)]
mod tests;
mod topic;

pub use audit::{audit_record, describe_writes};
pub use authorize::{authorize_ops, authorize_remote, filter_remote};
pub use evaluate::{
    QueryResult, Sources, affected_failovers, evaluate, evaluate_public, plan_session, plan_session_end,
    transaction_bytes,
};
pub use topic::{Changes, Topic};

pub use crate::requests::*;
