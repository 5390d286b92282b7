//! A host's containers, and the bridges of its engine.

pub mod bridges;
pub mod containers;
mod daemon;
pub mod standalone;
