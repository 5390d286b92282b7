//! The runtime of a Shoal node: thin actix actors and async tasks that drive the pure decision
//! logic in [`shoal_agent`] and [`shoal_control`].
//!
//! # Actors
//!
//! - [`RaftActor`](shoal_raft::RaftActor) replicates the cluster state between the managers.
//! - [`OrchestratorActor`](leader::orchestrator::OrchestratorActor) creates and stops tasks on the
//!   leader.
//! - [`SchedulerActor`](leader::scheduler::SchedulerActor) assigns those tasks to nodes.
//! - [`DispatcherActor`](dispatcher::DispatcherActor) holds the leader's session with each node.
//! - [`TaskRunnerActor`](task_runner::TaskRunnerActor) runs the assigned tasks on every node.
//!
//! # Other modules
//!
//! - [`node`] assembles the actors into a [`Node`](node::Node) and manages its cluster membership.
//! - [`api`] defines the [`NodeApi`](api::NodeApi) trait that the HTTP API is built on.
//! - [`leader`] has everything that runs only on the leader, such as the autoscaler.
//! - [`identity`] issues and renews certificates.
//! - [`mesh`] and [`routing`] serve published ports and overlay networks.
//! - [`peering`] connects to other datacenters.
//! - `containers`, `attachments`, `volumes`, `images`, [`backup`] and `doctor` have the components
//!   of one feature each. A component holds only the handles that it uses, and never the node.
//! - [`repository`] defines the interface to the destination of backups.
//! - [`metrics`] collects resource metrics and stores their history.
//! - [`logs`] stores the output of tasks, and searches it on all nodes.
//! - [`traffic`] asks the nodes for the connections of their tasks and the paths of their requests.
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

mod agent_status;
pub mod api;
mod attachments;
pub mod audit;
pub mod backup;
mod blocking;
mod cache_file;
pub mod clock;
mod containers;
mod dial_back;
pub mod discovery;
pub mod dispatcher;
mod doctor;
pub mod engine;
mod error;
mod files;
pub mod identity;
mod images;
mod ingress;
mod inputs;
pub mod leader;
pub mod logs;
mod manager_client;
pub mod mesh;
pub mod metrics;
pub mod name_watch;
pub mod node;
pub mod peer_addresses;
pub mod peering;
mod problem_reporter;
#[cfg(test)]
#[path = "../../tests/releases/released.rs"]
mod released;
pub mod repository;
mod role;
pub mod routing;
mod socket_mounts;
mod state_check;
pub mod task_runner;
pub mod traffic;
mod uploads;
mod volumes;
pub mod weak_map;
