//! The `shoal` CLI binary.

#![forbid(unsafe_code)]

use std::process::ExitCode;

fn main() -> ExitCode {
    shoal_cli::run(std::env::args_os().collect())
}
