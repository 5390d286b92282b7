//! Repeated measurements of several systems, and their presentation as a table.

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};

use shoal_tests::stats::median;

/// The environment variable with the file to which [`Results::print`] also writes JSON.
pub(crate) const JSON_FILE: &str = "SHOAL_BENCH_JSON";
/// The name of the system that is compared with all others.
pub(crate) const SHOAL: &str = "Shoal";

/// The direction in which a metric improves.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Better {
    Higher,
    Lower,
}

/// The values of one metric.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Series {
    pub(crate) metric: String,
    pub(crate) better: Better,
    /// Each system with its values, in the order of the runs.
    pub(crate) systems: Vec<(String, Vec<f64>)>,
}

impl Series {
    /// Returns the values of `system`, which are empty if it was not measured.
    pub(crate) fn values(&self, system: &str) -> &[f64] {
        self.systems.iter().find(|(name, _)| name == system).map_or(&[], |(_, values)| values)
    }

    /// Returns the median ratio of Shoal's value to that of each other system. Comparing within each
    /// run cancels out changes in the machine's speed.
    pub(crate) fn ratios(&self) -> impl Iterator<Item = (&str, f64)> {
        self.systems.iter().filter(|(name, _)| name != SHOAL).filter_map(|(name, theirs)| {
            let ratios: Vec<f64> =
                self.values(SHOAL).iter().zip(theirs).map(|(ours, it)| ours / it).collect();
            Some((name.as_str(), median(&ratios)?))
        })
    }

    /// Converts a ratio to a factor that is above 1 if Shoal is better.
    pub(crate) fn advantage(&self, ratio: f64) -> f64 {
        if self.better == Better::Higher { ratio } else { ratio.recip() }
    }
}

/// The metrics of a benchmark, in the order of their first measurement.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Results(pub Vec<Series>);

impl Results {
    /// Adds the value of one run. `metric` includes the unit.
    pub(crate) fn record(&mut self, metric: &str, better: Better, system: &str, value: f64) {
        eprintln!("{system}: {metric}: {}", shown(value));
        let at = self.0.iter().position(|series| series.metric == metric).unwrap_or(self.0.len());
        if at == self.0.len() {
            self.0.push(Series { metric: metric.to_owned(), better, systems: Vec::new() });
        }
        let systems = &mut self.0[at].systems;
        match systems.iter_mut().find(|(name, _)| name == system) {
            Some((_, values)) => values.push(value),
            None => systems.push((system.to_owned(), vec![value])),
        }
    }

    /// Formats a table with the median and the range of each system, and Shoal's ratios to the others.
    /// Ratios at which Shoal loses are bold.
    pub(crate) fn markdown(&self) -> String {
        let mut names: Vec<&str> = Vec::new();
        for (name, _) in self.0.iter().flat_map(|series| &series.systems) {
            if !names.contains(&name.as_str()) {
                names.push(name);
            }
        }
        let has_ratios = names.contains(&SHOAL);
        let line = |first: &str, mut cells: Vec<String>, ratios: String| {
            cells.extend(has_ratios.then_some(ratios));
            format!("| {first} | {} |\n", cells.join(" | "))
        };
        let mut text =
            line("Metric", names.iter().map(|&it| it.to_owned()).collect(), "Shoal's ratio".into());
        text += &format!("{}|\n", "|---".repeat(1 + names.len() + usize::from(has_ratios)));
        for series in &self.0 {
            let ratio = |(name, ratio)| {
                let bold = if series.advantage(ratio) < 1.0 { "**" } else { "" };
                format!("{bold}{ratio:.2} × {name}{bold}")
            };
            let cells = names.iter().map(|name| cell(series.values(name))).collect();
            text += &line(&series.metric, cells, series.ratios().map(ratio).collect::<Vec<_>>().join(", "));
        }
        text
    }

    /// Prints the table, and writes the values to the file in [`JSON_FILE`] if that is set.
    pub(crate) fn print(&self) -> Result<()> {
        println!("{}", self.markdown());
        let Some(file) = std::env::var_os(JSON_FILE) else { return Ok(()) };
        std::fs::write(&file, serde_json::to_vec(self)?).with_context(|| format!("failed to write {file:?}"))
    }
}

fn cell(values: &[f64]) -> String {
    let [least, most] = [f64::min, f64::max].map(|pick| values.iter().copied().reduce(pick).map(shown));
    match (median(values).map(shown), least, most) {
        (Some(median), Some(least), Some(most)) if least != most => format!("{median} ({least} to {most})"),
        (median, ..) => median.unwrap_or_default(),
    }
}

fn shown(value: f64) -> String {
    let decimals = [10.0, 100.0].iter().filter(|limit| value < **limit).count();
    format!("{value:.decimals$}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_has_ranges_and_ratios_per_run_and_marks_losses() {
        let mut results = Results::default();
        for (ours, theirs) in [(100.0, 200.0), (20.0, 10.0), (3.0, 1.5)] {
            for (metric, better) in [("Rate", Better::Higher), ("Time", Better::Lower)] {
                results.record(metric, better, SHOAL, ours);
                results.record(metric, better, "Peer", theirs);
            }
        }
        let cells = "20.0 (3.00 to 100) | 10.0 (1.50 to 200)";
        let rows = format!("| Rate | {cells} | 2.00 × Peer |\n| Time | {cells} | **2.00 × Peer** |\n");
        assert_eq!(
            results.markdown(),
            format!("| Metric | Shoal | Peer | Shoal's ratio |\n|---|---|---|---|\n{rows}")
        );
    }
}
