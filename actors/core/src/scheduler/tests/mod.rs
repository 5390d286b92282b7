//! Property and scenario tests for the scheduler.

mod cluster;
mod containers;
mod incremental;
mod permissions;
mod placement;
mod priority;
mod reasons;
mod reference;

// `reference.rs` is also compiled into the benchmark, so it imports `model` through its parent
// module instead of through `crate`.
use crate::model;
