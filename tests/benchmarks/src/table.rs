//! Table of benchmark results, with one row per measurement.

use std::time::Duration;

use shoal_tests::cluster::Peer;
use shoal_tests::stats::{percentile, seconds};

/// Results of one measurement for each system.
#[derive(Debug, Clone)]
pub(crate) struct Row {
    pub(crate) metric: String,
    /// Shoal's result, or `None` if it was not measured.
    pub(crate) shoal: Option<String>,
    /// Docker Swarm's result, or `None` if it was not measured.
    pub(crate) swarm: Option<String>,
    /// Baseline without an orchestrator, where applicable.
    pub(crate) bare: Option<String>,
    /// Shoal's performance target.
    pub(crate) target: String,
}

impl Row {
    /// Creates a row without results.
    pub(crate) fn new(metric: &str, target: &str) -> Self {
        Self { metric: metric.to_owned(), shoal: None, swarm: None, bare: None, target: target.to_owned() }
    }

    /// Returns the result cell for `peer`.
    pub(crate) fn of(&mut self, peer: Peer) -> &mut Option<String> {
        match peer {
            Peer::Shoal => &mut self.shoal,
            Peer::Swarm => &mut self.swarm,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Table {
    /// Rows in the order of measurement.
    pub(crate) rows: Vec<Row>,
}

impl Table {
    pub(crate) fn markdown(&self) -> String {
        let mut text =
            "| Metric | Shoal | Docker Swarm | Bare engines | Target |\n|---|---|---|---|---|\n".to_owned();
        for row in &self.rows {
            let cell = |value: &Option<String>| value.clone().unwrap_or_else(|| "–".to_owned());
            text += &format!(
                "| {} | {} | {} | {} | {} |\n",
                row.metric,
                cell(&row.shoal),
                cell(&row.swarm),
                cell(&row.bare),
                row.target
            );
        }
        text
    }
}

/// Formats durations as p50, p99 and run count. A single duration is printed as is.
pub(crate) fn spread(times: &[Duration]) -> String {
    let at = |percent| percentile(times, percent).map_or_else(|| "–".to_owned(), seconds);
    match times {
        [one] => seconds(*one),
        _ => format!("p50 {}, p99 {} ({} runs)", at(50), at(99), times.len()),
    }
}

/// Returns the median of `times[i] / others[i]`. Comparing within each round cancels out changes in
/// the machine's speed between rounds.
pub(super) fn ratio(times: &[Duration], others: &[Duration]) -> Option<f64> {
    let mut ratios: Vec<f64> =
        times.iter().zip(others).map(|(time, other)| time.as_secs_f64() / other.as_secs_f64()).collect();
    ratios.sort_by(f64::total_cmp);
    ratios.get(ratios.len() / 2).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratio_is_computed_per_round() {
        let seconds = |times: [u64; 3]| times.map(Duration::from_secs);
        assert_eq!(ratio(&seconds([10, 2, 3]), &seconds([20, 2, 3])), Some(1.0));
        assert_eq!(ratio(&[], &[]), None);
    }

    #[test]
    fn missing_result_is_shown_as_dash() {
        let row = Row {
            metric: "join".to_owned(),
            shoal: None,
            swarm: Some(spread(&[Duration::from_millis(140), Duration::from_millis(160)])),
            bare: None,
            target: "0.1 s".to_owned(),
        };
        let text = Table { rows: vec![row] }.markdown();
        assert!(text.ends_with("| join | – | p50 0.140 s, p99 0.160 s (2 runs) | – | 0.1 s |\n"), "{text}");
    }
}
