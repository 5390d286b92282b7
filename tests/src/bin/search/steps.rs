//! The command that fails the durable steps of the daemon.

use std::num::NonZeroUsize;
use std::time::Instant;

use anyhow::Result;
use clap::builder::PossibleValuesParser;
use clap::{Args, ValueEnum as _};
use parking_lot::Mutex;
use shoal_tests::durability::{Bench, Failure, HOSTS, PROCEDURES, Procedure, Summary};

use crate::progress::{Saved, on_labs};
use crate::{Common, End};

#[derive(Args)]
pub(crate) struct Sweep {
    #[command(flatten)]
    common: Common,
    /// Inject only this failure (repeatable)
    #[arg(long)]
    failure: Vec<Failure>,
    /// Fail only every Nth call. Use a separate directory for each value
    #[arg(long, value_name = "N", default_value = "1")]
    every: NonZeroUsize,
    /// Procedures to run [default: all]
    #[arg(value_parser = PossibleValuesParser::new(PROCEDURES.iter().map(|procedure| procedure.name)))]
    procedures: Vec<String>,
}

impl Sweep {
    pub(crate) fn run(&self) -> Result<End> {
        let (dir, deadline) = (self.common.dir.join("steps"), self.common.deadline());
        let summary = Saved::<Summary>::open(dir.join("summary.json"))?;

        let queue = Mutex::new(self.series().into_iter());
        let next_series = || queue.lock().next();

        on_labs(self.common.jobs, HOSTS, |lab| {
            let mut bench = Bench::new(lab)?;

            while let Some((name, procedure, failure)) = next_series() {
                while let Some(number) =
                    summary.update(|it| it.next_point(&name))?.filter(|_| Instant::now() < deadline)
                {
                    let call = number * self.every.get();
                    let (began, logs) = (Instant::now(), dir.join(format!("{name}-{call}")));
                    let point = bench.run(procedure, failure, call);
                    if !point.as_ref().is_ok_and(|point| point.violation.is_none()) {
                        bench.save_logs(&logs)?;
                    }

                    let point = point?;
                    println!("{name} {call}: {point}");
                    summary.update(|summary| summary.add(&name, &point, began.elapsed()))?;
                }
            }
            Ok(())
        })?;

        let summary = summary.into_inner();
        let is_finished = self.series().iter().all(|(name, ..)| summary.next_point(name).is_none());
        println!("{summary}");
        Ok(End::new(summary.violations(), is_finished))
    }

    /// Returns the selected pairs of a procedure and a failure, with their names.
    fn series(&self) -> Vec<(String, &'static Procedure, Failure)> {
        let failures = if self.failure.is_empty() { Failure::value_variants() } else { &self.failure };
        let is_selected =
            |name: &str| self.procedures.is_empty() || self.procedures.iter().any(|it| it == name);

        let mut series = Vec::new();
        for &failure in failures {
            for procedure in PROCEDURES.iter().filter(|procedure| is_selected(procedure.name)) {
                series.push((format!("{}-{failure:?}", procedure.name), procedure, failure));
            }
        }
        series
    }
}
