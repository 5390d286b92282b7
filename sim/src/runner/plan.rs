//! The faults and client operations of a run, fixed before it starts. A plan is generated from a
//! seed, shrunk from a failing run, or read from a file.

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use serde::{Deserialize, Serialize};

use crate::faults::{self, ScheduledFault};
use crate::options::Options;
use crate::workload::operations::{self, Operation};

/// Maximum size of a plan file in bytes.
const FILE_BYTES_MAX: u64 = 64 << 20;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Plan {
    pub options: Options,
    pub faults: Vec<ScheduledFault>,
    pub operations: Vec<Operation>,
}

impl Plan {
    /// Generates a plan from the seed in `options`.
    #[must_use]
    pub fn generated(options: Options) -> Self {
        let (faults, operations) = (faults::generated(&options), operations::generated(&options));
        Self { options, faults, operations }
    }

    /// Returns the total number of faults and operations.
    #[must_use]
    pub fn len(&self) -> usize {
        self.faults.len() + self.operations.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns a copy with only the events whose index satisfies `keep`. Faults are indexed first,
    /// then operations.
    #[must_use]
    pub fn only(&self, mut keep: impl FnMut(usize) -> bool) -> Self {
        let mut at = 0;
        let mut next = || {
            at += 1;
            keep(at - 1)
        };
        let faults = self.faults.iter().filter(|_| next()).cloned().collect();
        let operations = self.operations.iter().filter(|_| next()).cloned().collect();
        Self { options: self.options.clone(), faults, operations }
    }

    /// Returns a copy with the same faults and operations but a different seed, offset by `world`.
    #[must_use]
    pub fn with_seed_offset(&self, world: u64) -> Self {
        let mut other = self.clone();
        other.options.seed = other.options.seed.wrapping_add(world);
        other
    }

    /// Returns a copy with only the events scheduled in `from..until`.
    #[must_use]
    pub fn between(&self, from: Duration, until: Duration) -> Self {
        let times = self.times();
        self.only(|at| from <= times[at] && times[at] < until)
    }

    /// Returns the event indices (see [`Plan::only`]) in chronological order.
    #[must_use]
    pub fn chronological_order(&self) -> Vec<usize> {
        let times = self.times();
        let mut all: Vec<usize> = (0..times.len()).collect();
        all.sort_by_key(|at| times[*at]);
        all
    }

    fn times(&self) -> Vec<Duration> {
        let faults = self.faults.iter().map(|scheduled| scheduled.at);
        faults.chain(self.operations.iter().map(|operation| operation.at)).collect()
    }

    /// Returns the variant name of each event, in the index order of [`Plan::only`].
    #[must_use]
    pub fn kinds(&self) -> Vec<String> {
        let kind = |text: String| {
            let end = text.find(|ch: char| !ch.is_ascii_alphanumeric()).unwrap_or(text.len());
            text[..end].to_owned()
        };
        let faults = self.faults.iter().map(|scheduled| kind(format!("{:?}", scheduled.fault)));
        faults
            .chain(self.operations.iter().map(|operation| kind(format!("{:?}", operation.action))))
            .collect()
    }

    /// Reads a plan from a JSON file.
    ///
    /// # Errors
    /// Returns an error if the file is unreadable, too large or not a valid plan.
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        let name = || format!("failed to read plan file {}", path.display());
        let length = std::fs::metadata(path).with_context(name)?.len();
        anyhow::ensure!(
            length <= FILE_BYTES_MAX,
            "invalid plan file {}: {length} bytes exceed the size limit",
            path.display()
        );
        serde_json::from_slice(&std::fs::read(path).with_context(name)?).with_context(name)
    }

    /// Writes the plan to a JSON file, with one line for each fault and operation.
    ///
    /// # Errors
    /// Returns an error if the file cannot be written.
    pub fn write(&self, path: &Path) -> anyhow::Result<()> {
        let Self { options, faults, operations } = self;
        let (options, faults, operations) =
            (serde_json::to_string(options)?, json_lines(faults)?, json_lines(operations)?);
        let text = format!(
            "{{\n  \"options\": {options},\n  \"faults\": {faults},\n  \"operations\": {operations}\n}}\n"
        );
        std::fs::write(path, text).with_context(|| format!("failed to write plan file {}", path.display()))
    }
}

/// Formats a JSON array with each event on its own line.
fn json_lines(events: &[impl Serialize]) -> serde_json::Result<String> {
    let lines = events.iter().map(|event| Ok(format!("\n    {}", serde_json::to_string(event)?)));
    Ok(format!("[{}\n  ]", lines.collect::<serde_json::Result<Vec<_>>>()?.join(",")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::Profile;
    use crate::transport::fabric::Depth;

    fn plan(seed: u64) -> Plan {
        Plan::generated(Options::generated(seed, Profile::Everything, Depth::Fast, Duration::from_secs(120)))
    }

    #[test]
    fn plan_is_deterministic_and_round_trips() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("plan.json");
        for seed in 0..20 {
            let generated = plan(seed);
            assert_eq!(generated, plan(seed));
            assert!(!generated.faults.is_empty() && !generated.operations.is_empty());
            generated.write(&file).unwrap();
            assert_eq!(Plan::read(&file).unwrap(), generated);
            let text = std::fs::read_to_string(&file).unwrap();
            assert_eq!(text.lines().filter(|line| line.starts_with("    {")).count(), generated.len());
        }
    }

    #[test]
    fn filtering_keeps_selected_events_unchanged() {
        let whole = plan(7);
        assert_eq!(whole.only(|_| true), whole);
        assert!(whole.only(|_| false).is_empty());
        let last = whole.only(|at| at == whole.len() - 1);
        assert_eq!(
            (last.faults.len(), &last.operations[..]),
            (0, &whole.operations[whole.operations.len() - 1..])
        );
    }

    #[test]
    fn error_for_an_invalid_plan_includes_the_file_name() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("other.json");
        std::fs::write(&file, "{}").unwrap();
        assert!(format!("{:#}", Plan::read(&file).unwrap_err()).contains("other.json"));
    }
}
