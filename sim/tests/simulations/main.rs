//! Integration tests of the simulator. They share one binary, which shortens the build.
//!
//! The long simulations are ignored by default. Run them with `cargo test --workspace --test
//! simulations -- --ignored`. CI skips the slowest, which `tests/pre-release` runs.
#![allow(clippy::unwrap_used)]

mod backups;
mod bugs;
mod clusters;
mod discovery;
mod disks;
mod hosts;
mod loads;
mod overload;
mod peering;
mod recovery;
mod repeat;
mod replays;
mod restores;

use std::process::{Command, Output};

use shoal_actors::api::InitOptions;
use shoal_model::{Availability, ClusterSpec};
use shoal_sim::hooks;

/// Runs a scenario in virtual time.
fn run<T: Send + 'static, F: Future<Output = T>>(scenario: impl FnOnce() -> F + Send + 'static) -> T {
    let result = hooks::pinned(1, move || hooks::in_virtual_time(async move { scenario().await }));
    result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn init_options() -> InitOptions {
    InitOptions {
        listen: None,
        advertise: None,
        spec: ClusterSpec::default(),
        availability: Availability::Active,
        force_new_cluster: false,
        unlock_key: None,
    }
}

/// Runs the `sim` binary.
fn sim(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_sim")).args(args).env_remove("RUST_LOG").output().unwrap()
}

/// Returns the standard output of a finished command.
fn text(output: &Output) -> String {
    String::from_utf8(output.stdout.clone()).unwrap()
}
