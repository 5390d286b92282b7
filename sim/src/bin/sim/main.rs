//! The `sim` binary, which runs simulated clusters from seeds or plan files.

mod bench;
mod bugs;
mod cli;
mod differ;
mod jobs;
mod loads;
mod many;
mod one;
mod outcome;
mod overload;
mod seeds;
mod shrink;

use std::process::ExitCode;

use clap::Parser as _;
use shoal_sim::runner::{backups, departures, recovery};

use cli::{Cli, CliCommand};

/// mimalloc is about 10% faster than the system allocator for one thread with millions of small
/// allocations.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> anyhow::Result<ExitCode> {
    restore_sigpipe();
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => {
            error.print()?;
            return Ok(if error.use_stderr() { ExitCode::FAILURE } else { ExitCode::SUCCESS });
        }
    };
    match cli.subcommand {
        CliCommand::Run(args) => many::run(&args),
        CliCommand::Check(args) => many::check(&args),
        CliCommand::Replay(args) => one::replay(&args),
        CliCommand::Plan(args) => one::plan(&args),
        CliCommand::Shrink(args) => shrink::run(&args),
        CliCommand::Show(args) => one::show(&args),
        CliCommand::Differ(args) => differ::run(&args),
        CliCommand::Bench(args) => bench::run(&args),
        CliCommand::Loads(args) => loads::run(&args),
        CliCommand::Overload(args) => overload::run(&args),
        CliCommand::Recovery(args) => seeds::run("recovery", recovery::run, &args),
        CliCommand::Backups(args) => seeds::run("backups", backups::run, &args),
        CliCommand::Departures(args) => seeds::run("departures", departures::run, &args),
        CliCommand::Bugs(args) => bugs::run(&args),
    }
}

/// Restores the default SIGPIPE action, so that piping into `head` exits quietly instead of
/// panicking in `println!`.
fn restore_sigpipe() {
    // SAFETY: restoring the default action installs no handler.
    unsafe { libc::signal(libc::SIGPIPE, libc::SIG_DFL) };
}
