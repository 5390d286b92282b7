//! Shoal's replicated state machine, free of I/O, clocks and threads. From the bottom up:
//!
//! - `tables`: the data that each feature stores.
//! - [`store`]: the [`State`](store::State), its queries, and the commands that change it.
//! - [`auth`], [`catalog`], [`kv`], [`peering`], [`discovery`], [`storage`], [`backup`],
//!   [`protection`], [`ingress`], [`notifications`], [`releases`], [`rollback`], [`sources`],
//!   [`stacks`], [`tenancy`] and [`uploads`]: the rules of each feature. They read the state and
//!   return writes.
//! - [`apply`]: the only code that changes the state.
//!
//! [`testkit`] has a cluster builder for tests, and the invariant checker, which managers also run.
//!
//! # Example
//!
//! The state changes only by applying commands from the Raft log:
//!
//! ```
//! use shoal_model::{Node, NodeId};
//! use shoal_state::store::{Command, State, Write};
//!
//! let node = Node { id: NodeId::from_u128(1), ..Node::default() };
//! let command = Command { writes: vec![Write::NodeCreate(Box::new(node))], ..Command::default() };
//!
//! let mut state = State::default();
//! let (index, term) = (1, 1);
//! state.apply(index, term, command)?;
//! assert!(state.node(NodeId::from_u128(1)).is_some());
//! # Ok::<(), shoal_state::store::ApplyError>(())
//! ```

#![forbid(unsafe_code)]

pub mod apply;
pub mod auth;
pub mod backup;
pub mod catalog;
pub mod departures;
mod difference;
pub mod dirty_set;
pub mod discovery;
pub mod failure_policy;
pub mod ingress;
pub mod kv;
pub mod notifications;
pub mod peering;
pub mod plan;
pub mod protection;
pub mod releases;
mod requests;
pub mod rollback;
pub mod root_rotation;
pub mod sources;
pub mod stacks;
pub mod storage;
pub mod store;
mod tables;
pub mod tenancy;
pub mod testkit;
pub mod traffic;
pub mod uploads;
pub mod voters;
