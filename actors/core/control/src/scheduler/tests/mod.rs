//! Property and scenario tests for the scheduler.

mod cluster;
mod containers;
mod incremental;
mod owners;
mod permissions;
mod placement;
mod priority;
mod reasons;
mod reference;
