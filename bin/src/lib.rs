//! Assembles the `node` daemon from the actors, the API server and the container runtimes.
//!
//! [`run`] is the entry point. The `shoal` CLI is in the `shoal-cli` package.

mod acme;
pub mod daemon;
pub mod docker_socket;
mod doctor;
mod engine;
mod heap;
mod http_client;
pub mod logs;
mod loki;
mod notify;
pub mod priority;
mod probes;
mod process_logs;
pub mod proxy;
mod public_names;
mod reserve;
mod restic;
mod signals;
pub mod task_cache;
#[cfg(test)]
mod tests;

use std::process::ExitCode;

use shoal_config::NodeConfig;

/// Sets up logging and runs the daemon until it receives a stop signal or fails.
///
/// This is not in the binary, which would compile its own copy of every future that it polls.
pub fn run(config: NodeConfig) -> ExitCode {
    logs::init(config.log_format, config.log_level.clone());
    priority::raise();

    let daemon = async {
        shoal_net::runtime::timer_slots::init_actor_slots();
        daemon::run(config).await
    };
    match actix_rt::System::new().block_on(daemon) {
        Ok(code) => code,
        Err(error) => {
            tracing::error!(error = logs::describe(&error), "daemon exited with an error");
            ExitCode::FAILURE
        }
    }
}
