//! Runs Shoal and its peers side by side, and writes the results to `docs/internals/benchmarks.md`.
//!
//! Run `tests/get-clients --benchmarks`, then `bench all` as root. It needs the programs that
//! `bench mesh` and `bench overlay` need.

mod charts;
mod nomad;
mod orchestration;
mod sizes;

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use shoal_tests::markdown::repository;

use crate::results::{JSON_FILE, Results};

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Suite {
    /// Deploys, updates and fails over 60 tasks, compared with Docker Swarm and Nomad.
    Orchestration,
    /// The key-value store and the catalog, compared with Consul and etcd.
    Store,
    /// Published ports, compared with HAProxy and nginx.
    Mesh,
    /// Overlay networks, compared with the link between the hosts.
    Overlay,
    /// Cost and failover in clusters of different sizes.
    Sizes,
}

#[derive(clap::Args)]
pub(crate) struct Options {
    /// The suites to run. The results of the others are kept.
    #[arg(long, value_delimiter = ',', default_value = "orchestration,store,mesh,overlay,sizes")]
    only: Vec<Suite>,
    /// Number of runs. Each measures all systems or sizes in turn.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(1..))]
    runs: u8,
    /// The cluster sizes.
    #[arg(long, value_delimiter = ',', default_value = "12,50,100,250", value_parser = clap::value_parser!(u8).range(10..=253))]
    sizes: Vec<u8>,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let (docs, runs) = (repository().join("docs"), options.runs.to_string());
    for &suite in &options.only {
        let results = match suite {
            Suite::Orchestration => orchestration::run(options.runs)?,
            Suite::Store => run_benchmark("consul", &["--runs", &runs])?,
            Suite::Mesh => run_benchmark("mesh", &["--rounds", &runs])?,
            Suite::Overlay => run_benchmark("overlay", &["--rounds", &runs, "--seconds", "3"])?,
            Suite::Sizes => sizes::run(options.runs, &options.sizes)?,
        };
        let name = format!("{suite:?}").to_lowercase();
        let chart = match suite {
            Suite::Sizes => Some(charts::costs(&results, &sizes::COSTS, &options.sizes)?),
            Suite::Overlay => None,
            _ => Some(charts::ratios(&results)?),
        };
        let mut text =
            format!("{}\nValues are the median and the range of {runs} runs.\n", results.markdown());
        if let Some(chart) = chart {
            std::fs::write(docs.join(format!("assets/benchmark-{name}.svg")), chart)?;
            text += &format!("\n![Chart of the table above](../assets/benchmark-{name}.svg)\n");
        }
        println!("{text}");
        let page = docs.join("internals/benchmarks.md");
        std::fs::write(&page, replace_section(&std::fs::read_to_string(&page)?, &name, &text)?)?;
    }
    Ok(())
}

/// Runs another subcommand in a process of its own, which has its own limits and memory.
fn run_benchmark(name: &str, args: &[&str]) -> Result<Results> {
    let file = tempfile::NamedTempFile::new()?;
    let mut command = Command::new(std::env::current_exe()?);
    let output =
        command.arg(name).args(args).env(JSON_FILE, file.path()).stderr(std::io::stderr()).output()?;
    ensure!(output.status.success(), "{name} failed: {}", output.status);
    Ok(serde_json::from_reader(file)?)
}

/// Replaces the text between the comments that mark the results of a suite.
fn replace_section(page: &str, name: &str, text: &str) -> Result<String> {
    const END: &str = "<!-- end of results -->";
    let start = format!("<!-- results of bench all: {name} -->\n");
    let parts = page.split_once(&start).and_then(|(before, rest)| Some((before, rest.split_once(END)?.1)));
    let (before, after) = parts.with_context(|| format!("the page has no section for {name}"))?;
    Ok(format!("{before}{start}{text}{END}{after}"))
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum as _;

    use super::*;

    #[test]
    fn each_suite_replaces_only_its_own_section() {
        let mut page = std::fs::read_to_string(repository().join("docs/internals/benchmarks.md")).unwrap();
        let headings = page.matches("\n#").count();
        for suite in Suite::value_variants() {
            page = replace_section(&page, &format!("{suite:?}").to_lowercase(), "NEW\n").unwrap();
        }
        assert_eq!((page.matches("NEW\n").count(), page.matches("\n#").count()), (5, headings));
    }
}
