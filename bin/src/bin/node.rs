//! The binary `node`: reads its configuration, sets up logs, and hands over to the daemon.

use std::io::Write as _;
use std::process::ExitCode;

use shoal::config::{ConfigError, NodeConfig};
use shoal::daemon::{WRITE_LOGS, write_logs};
use shoal::task_cache;

/// Exit code for a configuration that is refused: with it the systemd unit does not start the node again.
const USAGE: u8 = 2;

fn main() -> ExitCode {
    let args: Vec<_> = std::env::args_os().collect();
    if let [_, verb, folder] = &args[..]
        && verb == WRITE_LOGS
    {
        return write_logs(folder.as_ref()).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
    }
    if let [_, subcommand, path] = &args[..]
        && subcommand == task_cache::VERIFY
    {
        return task_cache::verify(path.as_ref());
    }
    shoal::http::inherit();
    let environment = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect();
    match NodeConfig::load(&args, &environment) {
        Ok(config) => run(config),
        Err(error) => refuse(&error),
    }
}

fn run(config: NodeConfig) -> ExitCode {
    shoal::logs::init(config.log_format, config.log_level.clone());
    shoal::priority::raise();
    let daemon = async {
        shoal_net::timer_slots::actors_begin();
        shoal::daemon::run(config).await
    };
    match actix_rt::System::new().block_on(daemon) {
        Ok(code) => code,
        Err(error) => {
            tracing::error!(error = format!("{error:#}"), "the daemon ends");
            ExitCode::FAILURE
        }
    }
}

fn refuse(error: &ConfigError) -> ExitCode {
    if error.is_help() {
        shoal::cli::print(&error.to_string());
        return ExitCode::SUCCESS;
    }
    // Nobody may be there to read it.
    let why = error.to_string();
    let _ = writeln!(std::io::stderr(), "node: {}", why.trim_start_matches("error: ").trim_end());
    if error.may_pass() { ExitCode::FAILURE } else { ExitCode::from(USAGE) }
}
