//! Shoal's data model and decision logic, free of I/O, clocks and threads. State and time are
//! passed in as arguments, and plans are returned as data.
//!
//! - `model` and `store`: cluster objects and the replicated `State`.
//! - `labels` and `units`: the settings in `shoal.*` labels, and the syntax of their values.
//! - `admission`: decides on requests to create and change services.
//! - `orchestrator` and `scheduler`: create tasks for services and assign them to nodes.
//! - `dispatcher`, `liveness` and `task`: node sessions, failure detection and the task lifecycle.
//! - `mesh`, `overlay` and `dns`: routing mesh, overlay networks and service discovery.
//! - `metrics`, `alerts`, `autoscale` and `heal`: metrics, alerts, autoscaling and self-healing.
//! - `dry_run` and `check`: dry runs and the invariant checker.
//! - `fixture`: the cluster builder for tests.
//!
//! # Example
//!
//! The state changes only by applying commands from the Raft log:
//!
//! ```
//! use shoal_core::model::{Node, NodeId};
//! use shoal_core::store::{Command, State, Write};
//!
//! let node = Node { id: NodeId::from_u128(1), ..Node::default() };
//! let command = Command { writes: vec![Write::NodeCreate(Box::new(node))], ..Command::default() };
//!
//! let mut state = State::default();
//! let (index, term) = (1, 1);
//! state.apply(index, term, command)?;
//! assert!(state.node(NodeId::from_u128(1)).is_some());
//! # Ok::<(), shoal_core::store::ApplyError>(())
//! ```

#![forbid(unsafe_code)]

pub mod admission;
pub mod alerts;
pub mod apply;
pub mod attach;
pub mod auth;
pub mod autoscale;
pub mod backup;
mod batch;
pub mod catalog;
pub mod check;
pub mod containers;
mod difference;
pub mod dirty_set;
pub mod discovery;
pub mod dispatcher;
pub mod dns;
pub mod doctor;
pub mod dry_run;
pub mod failure_policy;
pub mod feed;
pub mod fixture;
pub mod grants;
pub mod heal;
pub mod image;
pub mod injected_bugs;
pub mod kv;
pub mod labels;
pub mod liveness;
pub mod mesh;
pub mod metrics;
pub mod metrics_cache;
pub mod model;
pub mod node_address;
pub mod node_lifecycle;
pub mod orchestrator;
pub mod overlay;
pub mod peering;
pub mod plan;
#[cfg(test)]
mod recovery_tests;
mod requests;
pub mod root_rotation;
pub mod scheduler;
pub mod storage;
pub mod store;
pub mod suggest;
mod tables;
pub mod task;
pub mod template;
pub mod time_scale;
pub mod traffic;
pub mod units;
pub mod version;
pub mod volume_moves;
pub mod voters;
#[cfg(test)]
mod wording_tests;
