//! The simulated container engine of a host, with its containers, bridges, volumes and mesh.

pub mod activity;
pub mod bridges;
pub mod containers;
pub mod copies;
mod daemon;
mod drills;
pub mod mesh;
pub mod new_container;
pub mod replica_store;
pub mod standalone;
mod volume_store;
pub mod volumes;
