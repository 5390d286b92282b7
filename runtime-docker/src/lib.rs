//! Containers of Shoal on a Docker engine.
//!
//! Several nodes may share an engine: a node sees and touches only the containers that carry its id as a label. The other
//! labels are those of Docker's own swarm mode, so that tools which read them keep working.

mod bridges;
mod call;
mod config;
mod controller;
mod describe;
mod files;
mod generic;
mod labels;
mod networks;
mod probe;
mod processes;
mod pull;
mod standalone;
mod state;
mod volumes;
mod wait;

pub use controller::DockerController;
pub use standalone::{BRIDGE_LABEL, aliases, enter, enter_new, hostname, is_named, is_task, wanted};
