//! Thin actix actors around the decisions of shoal-core. Every node hosts Raft, Scheduler, Orchestrator,
//! Dispatcher, TaskRunner, Membership and Identity.

pub mod api;
pub mod autoscaler;
pub mod clock;
pub mod disk;
pub mod dispatcher;
pub mod engine;
pub mod figures;
pub mod healer;
pub mod history;
pub mod identity;
mod images;
mod inputs;
pub mod leader;
pub mod mesh;
pub mod metric_definitions;
pub mod node;
pub mod peer_addresses;
pub mod raft;
pub mod reconcilers;
pub mod routing;
pub mod task_runner;
