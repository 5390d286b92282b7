//! Configures and executes simulation runs.

pub mod hooks;
pub mod host;
pub mod loads;
pub mod options;
pub mod plan;
pub mod rotation;
pub mod run;
pub(crate) mod sample;
pub mod scale_test;
pub mod stub_nodes;
pub mod world;
