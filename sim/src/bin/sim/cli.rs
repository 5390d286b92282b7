//! Command-line arguments of `sim`.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use clap::{Args, Parser, Subcommand, ValueEnum};
use shoal_model::time_scale::TimeScale;
use shoal_sim::options::{Options, Profile};
use shoal_sim::runner::plan::Plan;
use shoal_sim::transport::fabric::Depth;

/// Run deterministic simulations of Shoal clusters from seeds or plan files.
///
/// Exit codes: 0 success, 1 usage error, 2 crash, 3 invariant violated, 4 cluster did not recover,
/// 5 two runs of a seed differ.
#[derive(Parser)]
#[command(name = "sim")]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) subcommand: CliCommand,
}

#[derive(Subcommand)]
pub(crate) enum CliCommand {
    /// Run one or more seeds.
    Run(Run),
    /// Check determinism by running each seed twice in separate processes and comparing the traces.
    Check(Check),
    /// Replay a plan file.
    Replay(Replay),
    /// Write a seed's plan to a file for editing and replay.
    Plan(PlanArgs),
    /// Reduce a failing run to the events needed to reproduce it.
    Shrink(Shrink),
    /// Render the events around a run's failure as HTML.
    Show(Show),
    /// Run a plan twice and show the first event that differs.
    Differ(Differ),
    /// Benchmark simulation speed, CA rotation and a large cluster.
    Bench(Bench),
    /// Simulate autoscaling under varying load, with manager failures and missing or wrong metrics.
    Loads(Loads),
    /// Simulate a burst of joins, the loss of the leader and the loss of a tenth of the workers on
    /// hosts with little CPU time. Fails if a healthy node is harmed or the load stays high.
    Overload(Overload),
    /// Simulate the loss of volumes and of the cluster's state, and an operator who recovers from
    /// it.
    Recovery(Seeds),
    /// Simulate backups, drills, restores and removals in two clusters that share a repository.
    Backups(Seeds),
    /// Simulate the removal or the reboot of a node with a database, and a fault during it.
    Departures(Seeds),
    /// Inject known bugs one at a time and report how many seeds it takes to detect each.
    Bugs(Bugs),
}

/// Maximum duration of fault injection, in virtual seconds.
const YEAR_S: u64 = 366 * 24 * 3_600;

#[derive(Args, Clone)]
pub(crate) struct Kind {
    /// Fault profile, which selects the kinds of faults to inject.
    #[arg(long, default_value = "everything", value_parser = profile)]
    pub(crate) profile: Profile,
    /// Simulation depth: "full" runs real QUIC, TLS and gossip, "fast" uses simplified models of
    /// them.
    #[arg(long, default_value = "full", value_enum)]
    pub(crate) depth: DepthArg,
    /// Duration of fault injection in virtual seconds (at most one year).
    #[arg(long, default_value_t = 120, value_parser = clap::value_parser!(u64).range(..=YEAR_S))]
    pub(crate) seconds: u64,
    /// Give each seed a length between --seconds and an hour, and a random subset of the faults.
    #[arg(long)]
    pub(crate) mixed: bool,
    /// Number of hosts (default: derived from the seed).
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=240))]
    pub(crate) hosts: Option<u16>,
    /// Slowdown factor for heartbeats, timeouts and simulated events.
    #[arg(long = "pace", default_value = "1", value_name = "TIMES", value_parser = time_scale)]
    pub(crate) time_scale: TimeScale,
    /// Known bug to inject.
    #[arg(long, value_name = "NAME", value_parser = bug)]
    pub(crate) bug: Option<shoal_faults::Bug>,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum DepthArg {
    Full,
    Fast,
}

impl Kind {
    pub(crate) fn options(&self, seed: u64) -> Options {
        let depth = match self.depth {
            DepthArg::Full => Depth::Full,
            DepthArg::Fast => Depth::Fast,
        };
        let generated = Options::generated(seed, self.profile, depth, Duration::from_secs(self.seconds))
            .at(self.time_scale);
        let generated = if self.mixed { generated.mixed() } else { generated };
        let hosts = self.hosts.map_or(generated.hosts, usize::from);
        Options { hosts, managers: generated.managers.min(hosts), ..generated }
    }

    /// Returns the arguments that reproduce these options in another process.
    pub(crate) fn args(&self) -> Vec<String> {
        let depth = match self.depth {
            DepthArg::Full => "full",
            DepthArg::Fast => "fast",
        };
        let (seconds, time_scale) = (self.seconds.to_string(), self.time_scale.times().to_string());
        let mut args: Vec<String> = [
            "--profile",
            self.profile.name(),
            "--depth",
            depth,
            "--seconds",
            &seconds,
            "--pace",
            &time_scale,
        ]
        .map(str::to_owned)
        .to_vec();
        args.extend(self.mixed.then(|| "--mixed".to_owned()));
        args.extend(self.hosts.into_iter().flat_map(|hosts| ["--hosts".to_owned(), hosts.to_string()]));
        if let Some(bug) = self.bug {
            args.extend(["--bug".to_owned(), bug.name().to_owned()]);
        }
        args
    }
}

fn time_scale(text: &str) -> Result<TimeScale, String> {
    let times = text.parse().ok().and_then(TimeScale::slower);
    times.ok_or_else(|| {
        format!("invalid value {text:?}: expected an integer from 1 to {}", TimeScale::SLOWEST.times())
    })
}

fn profile(name: &str) -> Result<Profile, String> {
    Profile::ALL.into_iter().find(|profile| profile.name() == name).ok_or_else(|| {
        let names = Profile::ALL.map(Profile::name).join(", ");
        format!("invalid value {name:?}: expected one of {names}")
    })
}

fn bug(name: &str) -> Result<shoal_faults::Bug, String> {
    shoal_faults::Bug::from_name(name).ok_or_else(|| {
        let names: Vec<_> = shoal_faults::Bug::ALL.iter().map(|bug| bug.name()).collect();
        format!("invalid value {name:?}: expected one of {}", names.join(", "))
    })
}

/// Parses a duration such as `90`, `90s`, `10m` or `2h`.
fn time(text: &str) -> Result<Duration, String> {
    shoal_model::units::parse_label_duration(text)
        .ok_or_else(|| format!("invalid duration {text:?}: expected a value such as 90s, 10m or 2h"))
}

#[derive(Args)]
pub(crate) struct Run {
    /// Seed to run, or the first seed of a range.
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    /// Number of seeds to run. A single seed runs in this process and prints more detail.
    #[arg(long, default_value_t = 1, conflicts_with = "time")]
    pub(crate) seeds: u64,
    /// Keep running seeds for this long (e.g. 90s, 10m, 2h).
    #[arg(long, value_parser = time)]
    pub(crate) time: Option<Duration>,
    /// Number of parallel processes (default: number of CPUs).
    #[arg(long, value_name = "N")]
    pub(crate) jobs: Option<usize>,
    /// Stop at the first failure.
    #[arg(long)]
    pub(crate) fail_fast: bool,
    /// Write a JSON summary to this file after each seed.
    #[arg(long, value_name = "FILE")]
    pub(crate) summary: Option<PathBuf>,
    /// If the summary file exists, continue with its next seed and add to its totals.
    #[arg(long, requires = "summary")]
    pub(crate) resume: bool,
    /// Write every event to this file as JSON lines (single seed only).
    #[arg(long, value_name = "FILE")]
    pub(crate) events: Option<PathBuf>,
    /// Print only the outcome, as one line of JSON (single seed only).
    #[arg(long)]
    pub(crate) json: bool,
    #[command(flatten)]
    pub(crate) kind: Kind,
}

#[derive(Args)]
pub(crate) struct Check {
    /// Number of seeds to check.
    #[arg(long, default_value_t = 8)]
    pub(crate) seeds: u64,
    /// First seed.
    #[arg(long, default_value_t = 1)]
    pub(crate) first: u64,
    #[command(flatten)]
    pub(crate) kind: Kind,
}

#[derive(Args)]
pub(crate) struct Loads {
    /// First seed.
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    /// Number of seeds to run.
    #[arg(long, default_value_t = 1)]
    pub(crate) seeds: u64,
    /// Virtual duration of each run.
    #[arg(long, default_value = "3h", value_parser = time)]
    pub(crate) time: Duration,
    /// Known bug to inject.
    #[arg(long, value_name = "NAME", value_parser = bug)]
    pub(crate) bug: Option<shoal_faults::Bug>,
}

#[derive(Args)]
pub(crate) struct Overload {
    /// First seed.
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    /// Number of seeds to run.
    #[arg(long, default_value_t = 1)]
    pub(crate) seeds: u64,
    /// Number of hosts.
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u16).range(10..=1_000))]
    pub(crate) hosts: u16,
    /// CPU budget of each host, in percent of a core.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..=100))]
    pub(crate) cpu_percent: u8,
    /// Known bug to inject.
    #[arg(long, value_name = "NAME", value_parser = bug)]
    pub(crate) bug: Option<shoal_faults::Bug>,
}

#[derive(Args)]
pub(crate) struct Seeds {
    /// First seed.
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    /// Number of seeds to run.
    #[arg(long, default_value_t = 1)]
    pub(crate) seeds: u64,
    /// Known bug to inject.
    #[arg(long, value_name = "NAME", value_parser = bug)]
    pub(crate) bug: Option<shoal_faults::Bug>,
}

/// The plan to run, either read from a file or generated from a seed.
#[derive(Args)]
pub(crate) struct Source {
    /// Plan file created by `sim plan` or `sim shrink`.
    #[arg(value_name = "FILE", required_unless_present = "seed", conflicts_with = "seed")]
    pub(crate) file: Option<PathBuf>,
    /// Generate the plan from this seed.
    #[arg(long)]
    pub(crate) seed: Option<u64>,
    #[command(flatten)]
    pub(crate) kind: Kind,
}

impl Source {
    pub(crate) fn plan(&self) -> anyhow::Result<Plan> {
        match (&self.file, self.seed) {
            (Some(file), _) => Plan::read(file),
            (None, seed) => {
                Ok(Plan::generated(self.kind.options(seed.context("a plan file or --seed is required")?)))
            }
        }
    }

    /// Returns the command line that reproduces this run.
    pub(crate) fn again(&self) -> String {
        match (&self.file, self.seed) {
            (Some(file), _) => format!("sim replay {}", file.display()),
            (None, seed) => {
                format!("sim run --seed {} {}", seed.unwrap_or_default(), self.kind.args().join(" "))
            }
        }
    }
}

#[derive(Args)]
pub(crate) struct Replay {
    /// Plan file created by `sim plan` or `sim shrink`.
    pub(crate) file: PathBuf,
    /// Write every event to this file as JSON lines.
    #[arg(long, value_name = "FILE")]
    pub(crate) events: Option<PathBuf>,
    /// Print only the outcome, as one line of JSON.
    #[arg(long)]
    pub(crate) json: bool,
    /// Known bug to inject.
    #[arg(long, value_name = "NAME", value_parser = bug)]
    pub(crate) bug: Option<shoal_faults::Bug>,
}

#[derive(Args)]
pub(crate) struct PlanArgs {
    /// Seed to generate the plan from.
    #[arg(long)]
    pub(crate) seed: u64,
    /// Output file (default: stdout).
    #[arg(long, short, value_name = "FILE")]
    pub(crate) output: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) kind: Kind,
}

#[derive(Args)]
pub(crate) struct Shrink {
    #[command(flatten)]
    pub(crate) source: Source,
    /// Output file for the reduced plan.
    #[arg(long, short, value_name = "FILE")]
    pub(crate) output: PathBuf,
    /// Number of parallel processes (default: number of CPUs).
    #[arg(long, value_name = "N")]
    pub(crate) jobs: Option<usize>,
    /// Maximum number of runs.
    #[arg(long, default_value_t = 2_000)]
    pub(crate) runs: u64,
}

#[derive(Args)]
pub(crate) struct Show {
    #[command(flatten)]
    pub(crate) source: Source,
    /// Output HTML file.
    #[arg(long, short, value_name = "FILE")]
    pub(crate) output: PathBuf,
    /// Virtual seconds to show before the failure, or before the end if there is none.
    #[arg(long, default_value_t = 20)]
    pub(crate) before: u64,
    /// Start at this virtual second, regardless of where the failure is.
    #[arg(long, value_name = "SECOND")]
    pub(crate) from: Option<u64>,
    /// Virtual seconds to show after the failure.
    #[arg(long, default_value_t = 2)]
    pub(crate) after: u64,
}

#[derive(Args)]
pub(crate) struct Differ {
    #[command(flatten)]
    pub(crate) source: Source,
}

#[derive(Args)]
pub(crate) struct Bench {
    /// Number of stub nodes in the large cluster (0 skips this benchmark).
    #[arg(long, default_value_t = 10_000)]
    pub(crate) nodes: usize,
    /// Number of tasks in the large cluster.
    #[arg(long, default_value_t = 1_000_000)]
    pub(crate) tasks: usize,
    /// Number of nodes in the CA rotation benchmark (0 skips it).
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u16).range(0..=240))]
    pub(crate) rotated: u16,
    /// Virtual seconds per speed benchmark at each depth (0 skips them).
    #[arg(long, default_value_t = 600, value_parser = clap::value_parser!(u64).range(..=YEAR_S))]
    pub(crate) seconds: u64,
}

#[derive(Args)]
pub(crate) struct Bugs {
    /// Bugs to inject (default: all).
    #[arg(value_parser = bug)]
    pub(crate) bugs: Vec<shoal_faults::Bug>,
    /// Bugs to leave out.
    #[arg(long, value_name = "BUG", num_args = 1.., value_parser = bug)]
    pub(crate) skip: Vec<shoal_faults::Bug>,
    /// Maximum number of seeds per bug.
    #[arg(long, default_value_t = 1_000)]
    pub(crate) seeds: u64,
    /// First seed.
    #[arg(long, default_value_t = 1)]
    pub(crate) first: u64,
    /// Number of parallel processes (default: number of CPUs).
    #[arg(long, value_name = "N")]
    pub(crate) jobs: Option<usize>,
    #[command(flatten)]
    pub(crate) kind: Kind,
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn cli_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn duration_is_parsed_with_unit() {
        assert_eq!(time("90"), Ok(Duration::from_secs(90)));
        assert_eq!(time("2h"), Ok(Duration::from_secs(7_200)));
        assert!(time("2 days").unwrap_err().contains("2 days"));
        assert!(time("m").is_err());
    }

    #[test]
    fn simulation_options_round_trip_through_arguments() {
        let kind = |args: &[&str]| {
            let all = [&["sim", "run"], args].concat();
            match Cli::try_parse_from(all).unwrap().subcommand {
                CliCommand::Run(run) => run.kind,
                _ => unreachable!(),
            }
        };
        let first = kind(&["--profile", "disks", "--depth", "fast", "--seconds", "7", "--mixed"]);
        let args = first.args();
        let again = kind(&args.iter().map(String::as_str).collect::<Vec<_>>());
        assert_eq!(again.args(), args);
        assert_eq!(again.options(3), first.options(3));
    }
}
