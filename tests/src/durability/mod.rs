//! Fails every durable step of a procedure, in turn.
//!
//! For each [`Failure`], the procedure runs again and again from the same disks. The first run fails
//! the first sync, rename or unlink call of one host's daemon, the next run the second, and so on.
//! Afterwards, the daemon must start, and nothing that was acknowledged may be lost. A command that
//! has succeeded must have done its work, and one that has failed must succeed when it is repeated.
//!
//! SQLite's I/O error and crash tests work in the same way.

mod bench;
mod procedures;
mod trap;

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub use self::bench::{Bench, HOSTS, Point};
pub use self::procedures::{PROCEDURES, Procedure};

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Failure {
    /// Kill the daemon before the call.
    Kill,
    /// End the host before the call, and discard the writes that it has not synced.
    PowerLoss,
    /// Return EIO.
    IoError,
    /// Return ENOSPC.
    NoSpace,
}

/// The progress of a sweep, which may consist of many runs of the program.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Summary {
    seconds: u64,
    /// By the names of the procedure and the failure.
    series: BTreeMap<String, Series>,
    violations: Vec<String>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Series {
    points: usize,
    is_complete: bool,
}

impl Summary {
    /// Returns the number of the next point of a series, counted from 1, or `None` if it has no more.
    pub fn next_point(&self, series: &str) -> Option<usize> {
        self.series.get(series).map_or(Some(1), |series| (!series.is_complete).then_some(series.points + 1))
    }

    pub fn add(&mut self, series: &str, point: &Point, took: Duration) {
        let progress = self.series.entry(series.to_owned()).or_default();
        progress.points += 1;
        progress.is_complete = point.call.is_none();

        self.seconds += took.as_secs();
        if point.violation.is_some() {
            self.violations.push(format!("{series}: {point}"));
        }
    }

    pub fn violations(&self) -> usize {
        self.violations.len()
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hours = self.seconds.max(1) as f64 / 3600.0;
        let points: usize = self.series.values().map(|series| series.points).sum();
        let complete = self.series.values().filter(|series| series.is_complete).count();

        writeln!(
            f,
            "{points} points in {hours:.1} h; {complete} of {} series are complete",
            self.series.len()
        )?;
        self.violations.iter().try_for_each(|violation| writeln!(f, "{violation}"))?;
        write!(f, "{} violations, {:.1} per hour", self.violations(), self.violations() as f64 / hours)
    }
}
