//! The runtime of a Shoal node: thin actix actors and async tasks that drive the pure decision
//! logic in [`shoal_core`].
//!
//! # Actors
//!
//! - [`RaftActor`](shoal_raft::RaftActor) replicates the cluster state between the managers.
//! - [`OrchestratorActor`](orchestrator::OrchestratorActor) creates and stops tasks on the leader.
//! - [`SchedulerActor`](scheduler::SchedulerActor) assigns those tasks to nodes.
//! - [`DispatcherActor`](dispatcher::DispatcherActor) holds the leader's session with each node.
//! - [`TaskRunnerActor`](task_runner::TaskRunnerActor) runs the assigned tasks on every node.
//!
//! # Other modules
//!
//! - [`node`] assembles the actors into a [`Node`](node::Node) and manages its cluster membership.
//! - [`api`] defines the [`NodeApi`](api::NodeApi) trait that the HTTP API is built on.
//! - [`leader`] is the control loop that the orchestrator and the scheduler share.
//! - [`autoscaler`] and [`healer`] are the leader's metrics-driven loops.
//! - [`identity`] issues and renews certificates.
//! - [`mesh`] and [`routing`] serve published ports and overlay networks.
//! - [`peering`] connects to other datacenters.
//! - [`metrics`] collects resource metrics and stores their history.
//!
//! # Example
//!
//! Start a manager from its data directory and list the services. The function must run on an
//! actix system.
//!
//! ```no_run
//! use shoal_actors::api::{ApiError, NodeApi};
//! use shoal_actors::node::{Node, NodeConfig};
//!
//! async fn list_services(config: NodeConfig) -> Result<(), ApiError> {
//!     let node = Node::start(config).await?;
//!     for service in node.state()?.services() {
//!         println!("{}", service.spec.name);
//!     }
//!     node.stop().await;
//!     Ok(())
//! }
//! ```

#![forbid(unsafe_code)]

pub mod api;
pub mod autoscaler;
pub mod backup;
mod cache_file;
pub mod clock;
pub mod discovery;
pub mod dispatcher;
pub mod engine;
pub mod healer;
pub mod identity;
mod images;
mod inputs;
pub mod leader;
pub mod mesh;
pub mod metrics;
pub mod node;
pub mod orchestrator;
pub mod peer_addresses;
pub mod peering;
pub mod routing;
pub mod scheduler;
mod socket_mounts;
pub mod task_runner;
