//! A deterministic simulator for whole Shoal clusters. It runs the production actors on one thread
//! in virtual time, with simulated networks, disks and engines that can fail. The seed fully
//! determines a run.
//!
//! - [`runner`] sets up and drives a run, and [`workload`] generates client operations.
//! - [`transport`], [`storage`] and [`engine`] simulate the network, disks and containers.
//! - [`faults`] schedules failures and attacks, and [`checkers`] verifies invariants.
//! - [`report`] records the event trace and renders it as HTML.
//!
//! # Example
//!
//! Simulate ten seconds of faults, and check that the cluster violates no invariant and recovers:
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use shoal_sim::report::trace::Trace;
//! use shoal_sim::runner::options::{Options, Profile};
//! use shoal_sim::runner::run::{Verdict, run};
//! use shoal_sim::runner::{hooks, plan::Plan};
//! use shoal_sim::transport::fabric::Depth;
//!
//! let seed = 7;
//! let options = Options::generated(seed, Profile::Everything, Depth::Fast, Duration::from_secs(10));
//! let plan = Plan::generated(options);
//! let report = hooks::pinned(seed, move || {
//!     hooks::in_virtual_time(async { run(&plan, &Trace::new(false)).await })
//! })
//! .expect("the simulation should not panic")?;
//! assert!(matches!(report.verdict, Verdict::Passed));
//! # anyhow::Ok(())
//! ```

pub mod checkers;
pub mod engine;
pub mod faults;
#[cfg(fuzzing)]
pub mod fuzzing;
pub mod report;
pub mod runner;
pub mod storage;
pub mod transport;
pub mod workload;
