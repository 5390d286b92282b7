//! A deterministic simulator for whole Shoal clusters. It runs the production actors on one thread
//! in virtual time, with simulated networks, disks and engines that can fail. The seed fully
//! determines a run.
//!
//! # Layers
//!
//! A module imports only from its own layer, without cycles, and from the layers before it:
//!
//! 1. [`hooks`] makes time and randomness deterministic, and [`address`] numbers the hosts.
//!    [`report`] records the event trace and renders it as HTML.
//! 2. [`transport`], [`storage`] and [`engine`] simulate the network, disks, the destination of
//!    backups and containers.
//! 3. [`options`] configures a run, and [`faults`] schedules its failures.
//! 4. [`world`] runs the hosts and injects the faults.
//! 5. [`workload`] generates client operations, including those of [`attackers`]. Its key-value
//!    clients report to [`kv_history`].
//! 6. [`checkers`] verifies invariants.
//! 7. [`runner`] sets up and drives a run.
//!
//! # Example
//!
//! Simulate ten seconds of faults, and check that the cluster violates no invariant and recovers:
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use shoal_sim::hooks;
//! use shoal_sim::options::{Options, Profile};
//! use shoal_sim::report::trace::Trace;
//! use shoal_sim::runner::plan::Plan;
//! use shoal_sim::runner::run::{Verdict, run};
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

pub mod address;
pub mod attackers;
pub mod checkers;
pub mod engine;
pub mod faults;
#[cfg(fuzzing)]
pub mod fuzzing;
pub mod hooks;
pub mod kv_history;
pub mod options;
pub mod report;
pub mod runner;
mod sample;
pub mod storage;
pub mod transport;
pub mod workload;
pub mod world;
