//! Parses the runner's command line. The options are modeled on those of Rust's test harness.

use clap::{ArgAction, Parser};

/// Default number of parallel labs. With more labs, nodes miss heartbeats on a machine with two
/// cores.
const LABS: usize = 2;

/// Runs end-to-end scenarios on lab clusters.
#[derive(Debug, Parser)]
#[command(args_override_self = true)]
pub(super) struct Options {
    /// Select only the scenarios whose names contain one of these strings.
    filters: Vec<String>,
    /// Exclude the scenarios whose names contain this string.
    #[arg(long, value_name = "FILTER")]
    skip: Vec<String>,
    /// Match filters against whole names.
    #[arg(long)]
    exact: bool,
    /// Run the scenarios instead of reporting them as ignored.
    #[arg(long, alias = "include-ignored")]
    pub(super) ignored: bool,
    /// Run the core scenarios, and the part of the others for the commit with this number.
    #[arg(long, value_name = "NUMBER")]
    pub(super) rotation: Option<usize>,
    /// Only print the scenario names.
    #[arg(long)]
    pub(super) list: bool,
    /// Run on Docker Swarm instead of Shoal.
    #[arg(long)]
    pub(super) swarm: bool,
    /// Number of parallel labs. If it is more than one, light scenarios get one extra lab.
    #[arg(long = "test-threads", default_value_t = LABS)]
    #[arg(value_parser = clap::builder::RangedU64ValueParser::<usize>::new().range(1..=16))]
    pub(super) labs: usize,
    // libtest's output options have no effect, because output and timings are always shown.
    #[arg(short = 'q', long = "quiet", action = ArgAction::Count, hide = true)]
    #[arg(aliases = ["nocapture", "no-capture", "show-output", "report-time"])]
    _output_flags: u8,
    #[arg(short = 'Z', long = "format", alias = "color", hide = true)]
    _output_options: Vec<String>,
}

impl Options {
    /// Returns whether the filters select the scenario `name`.
    pub(super) fn wants(&self, name: &str) -> bool {
        let matches = |filter: &String| self.matches(filter, name);
        (self.filters.is_empty() || self.filters.iter().any(matches)) && !self.skip.iter().any(matches)
    }

    /// Returns a filter that matches none of `names`, so that a renamed scenario is not silently
    /// left out. Only checks runs with `--ignored` and without `--exact`, because `cargo test`
    /// passes its filters to every test binary.
    pub(super) fn unmatched_filter(&self, names: &[&str]) -> Option<&String> {
        let is_unmatched = |filter: &&String| !names.iter().any(|name| self.matches(filter, name));
        self.filters.iter().find(is_unmatched).filter(|_| self.ignored && !self.exact)
    }

    fn matches(&self, filter: &str, name: &str) -> bool {
        if self.exact { name == filter } else { name.contains(filter) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(args: &[&str]) -> Options {
        Options::try_parse_from(["cluster"].iter().chain(args)).unwrap()
    }

    #[test]
    fn libtest_options_are_parsed() {
        let given = [
            "--ignored",
            "--format=pretty",
            "--test-threads",
            "1",
            "leader",
            "--skip",
            "loss",
            "-Z",
            "unstable-options",
            "--report-time",
            "--nocapture",
        ];
        let options = options(&given);
        assert!(options.ignored && options.wants("leader_cut") && !options.wants("leader_loss"));
        assert!(!options.wants("worker"));
        assert_eq!(options.labs, 1);
    }

    #[test]
    fn exact_option_requires_the_full_name() {
        let options = options(&["--exact", "leader"]);
        assert!(options.wants("leader") && !options.wants("leader_cut"));
    }

    #[test]
    fn unmatched_filter_is_reported_only_with_ignored() {
        let names = ["leader_cut", "worker_cut"];
        assert_eq!(options(&["--ignored", "leader", "typo"]).unmatched_filter(&names).unwrap(), "typo");
        assert_eq!(options(&["--ignored", "leader", "worker"]).unmatched_filter(&names), None);
        assert_eq!(options(&["typo"]).unmatched_filter(&names), None);
        assert_eq!(options(&["--ignored", "--exact", "other::test"]).unmatched_filter(&names), None);
    }

    #[test]
    fn test_threads_value_is_validated() {
        assert_eq!(options(&["--test-threads=4"]).labs, 4);
        for wrong in ["--test-threads=0", "--test-threads=many", "--test-threads"] {
            let failure = Options::try_parse_from(["cluster", wrong]).unwrap_err().to_string();
            assert!(failure.contains("--test-threads"), "{failure}");
        }
    }
}
