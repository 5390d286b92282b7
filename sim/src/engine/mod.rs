//! The simulated container engine of a host, with its containers, bridges and volumes.

pub mod activity;
pub mod bridges;
pub mod containers;
pub mod copies;
mod daemon;
pub mod standalone;
mod volume_store;
pub mod volumes;
