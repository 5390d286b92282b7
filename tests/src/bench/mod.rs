//! Benchmarks that compare Shoal with other systems on the same test hosts.

mod definitions;
mod failures;
mod networks;
mod results;
mod table;
mod tools;

pub use self::definitions::{BENCHMARKS, FAILURES, Metric, Settings};
pub use self::results::{Better, JSON_FILE, Results, SHOAL, Series};
pub use self::table::{Row, Table, spread};
