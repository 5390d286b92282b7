//! Raft consensus between managers: openraft, an on-disk log and the replicated state.
//!
//! [`RaftActor`] starts and stops Raft on a node. Other code proposes commands and reads the state
//! through a [`RaftHandle`], and supplies the network as a [`RaftTransport`]. openraft's types are
//! private to this crate.
//!
//! The crate adds the following to openraft 0.9:
//!
//! - **Group commit**: openraft appends one entry at a time and waits for the disk, so queued
//!   proposals are batched into one entry. They share the entry's index, but each command is
//!   accepted or rejected individually.
//! - **Deduplication**: each proposal has an ID, and the replicated state stores the most recent
//!   IDs. A proposal can therefore be retried safely after a leader change.
//! - **Elections** are started by this crate instead of openraft's timer. The timeout is randomized
//!   each time the leader is lost, and a candidate first runs a pre-vote. A manager without a
//!   majority never increments its term, so it causes no disruption after a partition.
//! - **Slow disks**: a manager keeps sending and receiving heartbeats while openraft waits for the
//!   disk, so a slow fsync does not trigger an election.
//! - **Step-down**: a leader steps down after one second without contact with a majority.
//! - **Returning voters**: a removed voter deletes its log but retains its vote ([`retain_vote`]).
//! - **Full disk**: writes are retried until there is space. Meanwhile the node does not
//!   acknowledge entries, lead or vote.
//!
//! # Layers
//!
//! A module imports only from its own layer, without cycles, and from the layers before it:
//!
//! 1. `disk`, `error`, `config`, `transport`, `runtime`, `health`, `stats`, `batch` and `types`.
//! 2. `log` stores entries, votes and snapshots.
//! 3. `message`, `reachability`, `rpc`, `network`, `incoming_snapshot` and `queues` are the other
//!    parts of a running instance, and `consensus` holds them all.
//! 4. `client`, `election`, `compaction`, `membership` and `incoming` act on that instance.
//! 5. `start`, `handle`, `actor` and `memory` start it and expose it.
//!
//! # Example
//!
//! Create a cluster with one manager and commit a command:
//!
//! ```no_run
//! use shoal_model::NodeId;
//! use shoal_state::store::Command;
//! use shoal_raft::{MemoryNetwork, RaftConfig, RaftHandle};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let id = NodeId::from_u128(1);
//! let transport = MemoryNetwork::default().transport(id);
//! let config = RaftConfig::new(id, "10.0.0.1:2377".to_owned(), "raft".into(), transport);
//! let raft = RaftHandle::start(config).await?;
//! raft.bootstrap().await?;
//!
//! let index = raft.propose(Command::default()).await?;
//! assert!(raft.state().applied() >= index);
//! raft.shutdown().await;
//! # Ok(())
//! # }
//! ```

#![forbid(unsafe_code)]

mod actor;
mod batch;
mod client;
mod compaction;
mod config;
mod consensus;
pub mod disk;
mod election;
mod error;
#[cfg(fuzzing)]
pub mod fuzzing;
mod handle;
mod health;
mod incoming;
mod incoming_snapshot;
mod log;
mod membership;
mod memory;
mod message;
mod network;
mod queues;
mod reachability;
#[cfg(test)]
#[path = "../../../tests/releases/released.rs"]
mod released;
mod rpc;
mod runtime;
mod start;
mod stats;
mod transport;
mod types;

#[cfg(test)]
mod tests;

pub use actor::{RaftActor, Start, Stop};
pub use config::{RaftConfig, Timing};
pub use consensus::Leadership;
pub use error::{KeyError, MembershipError, OpenError, ProposeError, StartError};
pub use handle::RaftHandle;
pub use log::frame::encryption_key_id;
pub use log::key::{DataKey, KeyId};
pub use log::key_ring::KeyRing;
pub use log::retained_vote::{forget, retain_vote};
pub use log::version_check::check_version;
pub use log::{backup, inspect};
pub use memory::MemoryNetwork;
pub use stats::{Histogram, RaftStats};
pub use transport::{RaftTransport, SharedBody, TransportError};
