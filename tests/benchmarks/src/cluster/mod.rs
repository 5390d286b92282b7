//! Benchmarks Shoal against Docker Swarm, using the same test hosts for both.
//!
//! Run `bench cluster` as root. Both systems use fsync, the same engines and the same API calls.

mod definitions;
mod failures;
mod networks;
mod tools;

use anyhow::{Result, ensure};
use clap::builder::PossibleValuesParser;
use shoal_tests::lab::Lab;

use self::definitions::{BENCHMARKS, FAILURES, Metric, Settings};
use crate::table::Table;

const HOSTS: usize = 5;
/// The value of `--only` that selects all of [`FAILURES`].
const ALL_FAILURES: &str = "failures";

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Number of runs of each measurement.
    #[arg(long, default_value_t = 5)]
    runs: usize,
    /// Run only this measurement. Can be repeated.
    #[arg(long, value_name = "NAME", value_parser = measurement_names())]
    only: Vec<String>,
    /// Measure only this system.
    #[arg(long, value_parser = ["shoal", "swarm"])]
    peer: Option<String>,
}

impl Options {
    fn selects(&self, metric: &Metric) -> bool {
        let is_failure = FAILURES.contains(&metric.name);
        let selects = |name: &String| name == metric.name || (name == ALL_FAILURES && is_failure);
        self.only.is_empty() || self.only.iter().any(selects)
    }
}

fn measurement_names() -> PossibleValuesParser {
    BENCHMARKS.iter().map(|metric| metric.name).chain([ALL_FAILURES]).into()
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let measures = |system| options.peer.as_ref().is_none_or(|peer| peer == system);
    let settings = Settings { runs: options.runs, shoal: measures("shoal"), swarm: measures("swarm") };
    let settings = settings.validate()?;

    let mut lab = Lab::up(HOSTS)?;
    let mut table = Table::default();
    let mut failed = Vec::new();
    for metric in BENCHMARKS.iter().filter(|metric| options.selects(metric)) {
        // Continue with the remaining benchmarks if one fails.
        match (metric.take)(&mut lab, settings) {
            Ok(rows) => table.rows.extend(rows),
            Err(error) => {
                eprintln!("{}: {error:#}", metric.name);
                failed.push(metric.name);
                lab.reset()?;
            }
        }
    }
    println!("{}", table.markdown());
    ensure!(failed.is_empty(), "these benchmarks failed: {}", failed.join(", "));
    Ok(())
}
