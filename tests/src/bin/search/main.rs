//! Searches for faults in the real programs. Needs root, and what the end-to-end tests need.
//!
//! See `docs/internals/fault-search.md`.

mod operator;
mod progress;
mod steps;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::builder::RangedU64ValueParser;
use clap::{Args, Parser};

/// Search for faults in the real programs
#[derive(Parser)]
enum Command {
    /// Run random plans of operations and faults
    Operator(operator::Search),
    /// Print the plan of a seed
    Plan { seed: u64 },
    /// Run saved plans
    Replay(operator::Replay),
    /// Drop steps from a failing plan for as long as it violates the same rule
    Reduce(operator::Reduce),
    /// Fail each sync, rename and unlink call of the daemon's procedures
    Steps(steps::Sweep),
    /// Fail each SSH session of the commands that manage hosts
    Sessions(operator::Sessions),
}

#[derive(Args)]
struct Common {
    /// Directory for the summary and the logs. A search continues from the summary in it
    #[arg(long, default_value = "target/search")]
    dir: PathBuf,
    /// Start no further run after this many minutes
    #[arg(long, default_value_t = 40)]
    minutes: u64,
    /// Number of labs that run at the same time
    #[arg(long, default_value_t = 1, value_parser = RangedU64ValueParser::<usize>::new().range(1..=16))]
    jobs: usize,
}

impl Common {
    fn deadline(&self) -> Instant {
        Instant::now() + Duration::from_secs(self.minutes * 60)
    }
}

/// How a search has ended. The values are the exit codes.
#[derive(Clone, Copy)]
enum End {
    Passed = 0,
    Violated = 1,
    /// The search has not been able to run. Invalid arguments have the same code.
    Failed = 2,
    /// The time is over. The same command continues.
    Unfinished = 3,
}

impl End {
    fn new(violations: usize, is_finished: bool) -> Self {
        match (violations, is_finished) {
            (0, true) => Self::Passed,
            (0, false) => Self::Unfinished,
            _ => Self::Violated,
        }
    }
}

fn main() -> ExitCode {
    let end = run(Command::parse()).unwrap_or_else(|error| {
        eprintln!("search: {error:#}");
        End::Failed
    });
    ExitCode::from(end as u8)
}

fn run(command: Command) -> Result<End> {
    Ok(match command {
        Command::Operator(search) => search.run()?,
        Command::Plan { seed } => {
            println!("{}", serde_json::to_string_pretty(&shoal_tests::operator::generate(seed))?);
            End::Passed
        }
        Command::Replay(replay) => replay.run()?,
        Command::Reduce(reduce) => reduce.run()?,
        Command::Steps(sweep) => sweep.run()?,
        Command::Sessions(sessions) => sessions.run()?,
    })
}
