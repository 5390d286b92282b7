//! A host's containers, and the bridges and volumes of its engine.

pub mod activity;
pub mod bridges;
pub mod containers;
mod daemon;
pub mod standalone;
pub mod volumes;
