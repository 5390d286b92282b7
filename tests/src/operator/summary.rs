//! The totals of a search, which may consist of many runs of the program.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::plan::variant_name;
use super::run::{Finding, Outcome};

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Summary {
    /// The first seed that has not been started.
    pub next_seed: u64,
    /// The sum of the durations of all plans.
    seconds: u64,
    plans: usize,
    /// The numbers of operations, by their kinds.
    operations: BTreeMap<String, usize>,
    /// The operations on clusters that the earlier release has created.
    upgraded_operations: usize,
    faults: BTreeMap<String, usize>,
    landed_faults: usize,
    /// The kinds that have followed or overlapped each other, such as `move, backup`.
    pairs: BTreeSet<String>,
    findings: Vec<Found>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Found {
    seed: u64,
    /// The duration of the search until then.
    after_seconds: u64,
    #[serde(flatten)]
    finding: Finding,
}

impl Summary {
    pub fn add(&mut self, seed: u64, outcome: Outcome, took: Duration) {
        self.seconds += took.as_secs();
        self.plans += 1;
        self.landed_faults += outcome.landed_faults;
        self.upgraded_operations += if outcome.was_upgraded { outcome.steps.len() } else { 0 };

        for step in &outcome.steps {
            let kind = step.operation.kind();
            self.pairs.extend(step.meanwhile.map(|overlap| format!("{kind}, {}", variant_name(&overlap))));
            *self.operations.entry(kind).or_default() += 1;

            if let Some(fault) = step.fault {
                *self.faults.entry(variant_name(&fault.kind)).or_default() += 1;
            }
        }
        for pair in outcome.steps.windows(2) {
            self.pairs.insert(format!("{}, {}", pair[0].operation.kind(), pair[1].operation.kind()));
        }

        let after_seconds = self.seconds;
        self.findings.extend(outcome.finding.map(|finding| Found { seed, after_seconds, finding }));
    }

    pub fn operations(&self) -> usize {
        self.operations.values().sum()
    }

    /// Returns the number of violations that are not known failures.
    pub fn new_findings(&self) -> usize {
        self.findings.iter().filter(|found| found.finding.known.is_none()).count()
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hours = self.seconds.max(1) as f64 / 3600.0;
        let faults: usize = self.faults.values().sum();

        writeln!(f, "{} plans in {hours:.1} h", self.plans)?;
        writeln!(
            f,
            "{} operations, {} of them after an upgrade",
            self.operations(),
            self.upgraded_operations
        )?;
        writeln!(f, "{} kinds of operations, and {} pairs of them", self.operations.len(), self.pairs.len())?;
        writeln!(f, "{faults} faults, {} of them during a command", self.landed_faults)?;

        for Found { seed, after_seconds, finding } in &self.findings {
            writeln!(f, "seed {seed}, after {} min: {finding}", after_seconds / 60)?;
        }
        write!(
            f,
            "{} new violations, {:.1} per hour",
            self.new_findings(),
            self.new_findings() as f64 / hours
        )
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "step {} violates {}: ", self.step, variant_name(&self.rule))?;

        match &self.known {
            Some(name) => write!(f, "known failure: {name}"),
            None => write!(f, "{}", self.message),
        }
    }
}
