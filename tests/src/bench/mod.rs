//! Benchmarks that compare Shoal with Docker Swarm on the same test hosts.

mod definitions;
mod failures;
mod networks;
mod table;
mod tools;

pub use self::definitions::{BENCHMARKS, FAILURES, Metric, Settings};
pub use self::table::{Row, Table, spread};
