//! The decisions of every node, free of I/O, clocks and threads. State and time are passed in as
//! arguments, and actions are returned as data.
//!
//! - [`task`], [`image`] and [`attach`]: the lifecycle of tasks, their images, and standalone
//!   containers.
//! - [`mesh`], [`overlay`], [`dns`] and [`feed`]: the routing mesh, overlay networks and service
//!   discovery.
//! - [`metrics`], [`alerts`] and [`port_errors`]: measurements, and the faults that they reveal.
//! - [`traffic`]: what visitors get from the HTTP routes.
//! - [`problems`] and [`doctor`]: a node's periodic checks of itself, and its probes on request.
//! - [`logs`]: searches of the logs that nodes retain.
//! - [`node_lifecycle`]: promotion, demotion and certificate renewal.

#![forbid(unsafe_code)]

pub mod alerts;
pub mod attach;
pub mod container_reports;
pub mod dns;
pub mod doctor;
pub mod feed;
pub mod image;
pub mod logs;
pub mod mesh;
pub mod metrics;
pub mod metrics_cache;
pub mod node_lifecycle;
pub mod overlay;
pub mod port_errors;
pub mod problems;
pub mod public_names;
pub mod task;
pub mod traffic;
