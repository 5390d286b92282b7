//! What the benchmark takes: figures of Shoal beside those of the peer, from the same lab in the same run.

mod failures;
mod figures;
mod table;
mod tools;

pub use self::figures::{FAILURES, FIGURES, Figure, Settings};
pub use self::table::{Row, Table, spread};
