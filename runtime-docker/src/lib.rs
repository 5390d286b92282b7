//! A runtime that runs Shoal tasks as containers on a Docker engine.
//!
//! `DockerController` implements the `Controller` trait of `shoal-agent` and also manages images,
//! bridge networks, secrets and configs. The exported functions attach standalone containers to
//! overlay networks.
//!
//! Several nodes may share an engine, because each node only touches containers labeled with its
//! ID. Labels follow Docker's swarm mode, so tools that read them keep working.
//!
//! # Layers
//!
//! A module imports only from its own layer, without cycles, and from the layers before it:
//!
//! 1. `call`, `id_map` and `labels` are shared by all engine requests. `freezer` needs no engine.
//! 2. Most other modules handle one concern, such as `images`, `networks` or `volumes`. They take
//!    an engine client, and do not know the controller.
//! 3. `controller` combines them, and passes each request for a container through `gate`.
//!    `image_store` exposes its images.
//! 4. `standalone`, `cluster` and `drills` extend the controller to containers that are not tasks.
//!
//! # Example
//!
//! List the containers of one node:
//!
//! ```no_run
//! use shoal_model::NodeId;
//! use shoal_agent::task::Controller;
//! use shoal_runtime_docker::DockerController;
//!
//! # async fn example() -> Result<(), shoal_agent::task::ControllerError> {
//! let controller = DockerController::connect("/var/run/docker.sock", NodeId::from_u128(1));
//! for container in controller.list().await? {
//!     println!("{}: {:?}", container.task_id, container.state);
//! }
//! # Ok(())
//! # }
//! ```

// Only `volume_data::ioctl` is exempt.
#![deny(unsafe_code)]
#![allow(clippy::disallowed_methods, reason = "the list in clippy.toml is for `volume_data`")]

mod bridges;
mod call;
mod cluster;
mod config;
mod confinement;
mod controller;
mod describe;
mod drills;
mod durable;
mod early_checks;
mod exec;
mod files;
mod freezer;
mod gate;
mod generic;
mod id_map;
mod image_store;
mod images;
pub mod json;
mod labels;
mod log_limit;
mod logs;
mod metadata;
mod mounts;
mod networks;
mod other_writers;
mod pause_health;
mod probe;
mod processes;
mod project_paths;
pub mod raw;
#[cfg(test)]
#[path = "../../tests/releases/released.rs"]
mod released;
mod resolver;
pub mod socket;
mod standalone;
mod state;
mod volume_data;
mod volumes;
mod wait;

pub use controller::DockerController;
pub use freezer::{Freezer, WATCH_PAUSE, watch_pause};
pub use images::MeasureDisk;
#[cfg(fuzzing)]
pub use images::fuzz_archive;
pub use labels::{NODE_ID as NODE_ID_LABEL, TASK_NAME as TASK_NAME_LABEL};
pub use standalone::{
    BRIDGE_LABEL, aliases, attach_on_create, enter, hostname, is_named, is_task, static_addresses, wanted,
    wanted_addresses,
};
pub use volume_data::backup;
