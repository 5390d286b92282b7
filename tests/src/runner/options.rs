//! The runner's command line, with the flags of Rust's own test runner.

use anyhow::{Context, Result, anyhow};

/// Scenarios mostly wait for something. More labs than this take so much of two cores that nodes miss each other.
const LABS: usize = 2;

#[derive(Debug, Clone)]
pub(super) struct Options {
    filters: Vec<String>,
    skip: Vec<String>,
    exact: bool,
    /// Run scenarios, rather than name them.
    pub(super) ignored: bool,
    /// Print names alone.
    pub(super) list: bool,
    /// Run them on the peer.
    pub(super) swarm: bool,
    /// The number of labs for normal scenarios. With more than one, light scenarios get another.
    pub(super) labs: usize,
}

impl Options {
    pub(super) fn parse(mut args: impl Iterator<Item = String>) -> Result<Self> {
        let mut options = Self {
            filters: Vec::new(),
            skip: Vec::new(),
            exact: false,
            ignored: false,
            list: false,
            swarm: false,
            labs: LABS,
        };
        while let Some(arg) = args.next() {
            let (name, value) = match arg.split_once('=') {
                Some((name, value)) if name.starts_with('-') => (name, Some(value.to_owned())),
                _ => (arg.as_str(), None),
            };
            let mut value = || value.clone().or_else(|| args.next());
            match name {
                "--ignored" | "--include-ignored" => options.ignored = true,
                "--list" => options.list = true,
                "--exact" => options.exact = true,
                "--swarm" => options.swarm = true,
                "--skip" => options.skip.extend(value()),
                "--test-threads" => options.labs = labs(value())?,
                // Flags of Rust's runner that change nothing here: all output is shown, with the time that each took.
                "--nocapture" | "--no-capture" | "--show-output" | "--quiet" | "-q" | "--report-time" => {}
                "--format" | "--color" | "-Z" => drop(value()),
                other if other.starts_with('-') => return Err(anyhow!("unknown option {other}")),
                _ => options.filters.push(arg),
            }
        }
        Ok(options)
    }

    /// Whether a scenario is meant.
    pub(super) fn wants(&self, name: &str) -> bool {
        let is = |filter: &String| if self.exact { name == filter } else { name.contains(filter.as_str()) };
        (self.filters.is_empty() || self.filters.iter().any(is)) && !self.skip.iter().any(is)
    }
}

fn labs(value: Option<String>) -> Result<usize> {
    let value = value.context("--test-threads wants a number")?;
    value
        .parse()
        .ok()
        .filter(|&labs| (1..=16).contains(&labs))
        .with_context(|| format!("--test-threads wants a number from 1 to 16, not {value:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(args: &[&str]) -> Options {
        Options::parse(args.iter().map(|&arg| arg.to_owned())).unwrap()
    }

    #[test]
    fn options_of_rusts_runner_are_understood() {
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
        ];
        let options = options(&given);
        assert!(options.ignored && options.wants("leader_cut") && !options.wants("leader_loss"));
        assert!(!options.wants("worker"));
        assert_eq!(options.labs, 1);
    }

    #[test]
    fn exact_names_one_scenario() {
        let options = options(&["--exact", "leader"]);
        assert!(options.wants("leader") && !options.wants("leader_cut"));
    }

    #[test]
    fn number_of_labs_is_checked() {
        assert_eq!(options(&["--test-threads=4"]).labs, 4);
        for wrong in ["--test-threads=0", "--test-threads=many", "--test-threads"] {
            let failure = Options::parse([wrong.to_owned()].into_iter()).unwrap_err().to_string();
            assert!(failure.contains("--test-threads"), "{failure}");
        }
    }
}
