//! End-to-end scenarios with an attacker: `cargo test --workspace --test attacks -- --ignored`.

mod ca_rotation;
mod exhaustion;
mod intruders;

use std::process::ExitCode;

use shoal_tests::runner;

fn main() -> ExitCode {
    runner::main(&[ca_rotation::SCENARIOS, intruders::SCENARIOS, exhaustion::SCENARIOS].concat())
}
