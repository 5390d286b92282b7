//! `shoal volume store`, which gives the volumes of this host a file system with snapshots.
//!
//! The steps are in `store.sh`, because each of them runs one of the host's programs.

#[cfg(test)]
mod tests;

use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};

use crate::args::VolumeStore;
use crate::error::{CliError, Outcome};
use crate::output;

const SCRIPT: &str = include_str!("store.sh");

pub(crate) fn run(flags: &VolumeStore) -> Outcome {
    let planned = script("plan", flags).stderr(Stdio::inherit()).output().map_err(not_started)?;
    if !planned.status.success() {
        return Err(CliError::Exited(1));
    }

    let plan = String::from_utf8_lossy(&planned.stdout);
    let plan = plan.trim_end();
    if plan.is_empty() {
        output::print("The volumes of this host are already on btrfs.");
        return Ok(());
    }

    if flags.yes {
        output::print(plan);
    } else {
        output::confirm(plan)?;
    }

    // The script replaces this process, so that it gets the signals and can restart the engine.
    Err(not_started(script("apply", flags).exec()))
}

fn script(mode: &str, flags: &VolumeStore) -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", SCRIPT, "shoal", mode]);
    command.arg(flags.data_root.clone().unwrap_or_default());
    command.arg(flags.device.clone().unwrap_or_default());
    command.arg(flags.size.map(|bytes| bytes.to_string()).unwrap_or_default());
    command
}

fn not_started(error: std::io::Error) -> CliError {
    CliError::failed(format!("failed to run sh: {error}"))
}
