//! Property and scenario tests for the scheduler.

mod cluster;
mod incremental;
mod permissions;
mod placement;
mod priority;
mod reasons;
mod reference;

// The reference scheduler is shared with the benchmark, which imports these modules under another
// path.
use crate::model;
