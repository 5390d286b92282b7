//! The decisions of managers, free of I/O, clocks and threads. State and time are passed in as
//! arguments, and plans are returned as data.
//!
//! - [`admission`]: turns a request to create or change a service into writes.
//! - [`orchestrator`] and [`scheduler`]: create tasks for services and assign them to nodes.
//! - [`releases`]: deploys the services of a stack in order, and undoes a failed deployment.
//! - [`dispatcher`] and [`liveness`]: node sessions and failure detection.
//! - [`containers`] and [`volume_moves`]: cluster containers, and moves of local volumes.
//! - [`volume_protection`]: the replicas and backups of volumes.
//! - [`node_data`]: the data that only certain nodes have, and how to save it.
//! - [`autoscale`] and [`heal`]: autoscaling and self-healing.
//! - [`image_updates`]: reports or deploys the new digests of tags.
//! - [`traffic`]: the health of HTTP routes, and the traffic check of releases.
//! - [`connections`]: which services talk to which.
//! - [`problems`] and [`notify`]: problems that need an operator, and the notifications about them.
//! - [`readiness`]: the reasons to wait before a node goes down.
//! - [`certificates`]: the orders and renewals of the ingress's certificates.
//! - [`release_admission`]: admits a release of a stack as a whole.
//! - [`previews`]: removes expired previews and their volumes.
//! - [`sources`]: keeps the services of Git sources connected to the managers.
//! - [`dry_run`]: predicts the effects of a change by running the other modules.

#![forbid(unsafe_code)]

pub mod admission;
pub mod autoscale;
mod batch;
pub mod certificates;
pub mod connections;
pub mod containers;
pub mod departures;
pub mod dispatcher;
pub mod dry_run;
pub mod heal;
pub mod image_updates;
mod lists;
pub mod liveness;
pub mod node_data;
pub mod notify;
pub mod orchestrator;
pub mod previews;
pub mod problems;
pub mod public_names;
pub mod readiness;
#[cfg(test)]
mod recovery_tests;
pub mod release_admission;
pub mod releases;
pub mod scheduler;
pub mod sources;
mod task_text;
pub mod traffic;
pub mod uploads;
pub mod volume_moves;
pub mod volume_protection;
#[cfg(test)]
mod wording_tests;
