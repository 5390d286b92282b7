//! The `node` binary: loads the configuration, sets up logging and runs the daemon.

#![forbid(unsafe_code)]

use std::io::Write as _;
use std::process::ExitCode;
use std::time::Duration;

use shoal::daemon::{HOLD_SOCKETS, WATCH_PAUSE, WRITE_LOGS, watch_pause, write_logs};
use shoal::{docker_socket, task_cache};
use shoal_config::{ConfigError, NodeConfig};
use shoal_dashboard::{EMULATE_TERMINAL, emulate_terminal};

/// Exit code for an invalid configuration. The systemd unit does not restart the node after it.
const USAGE: u8 = 2;

fn main() -> ExitCode {
    let mut args: Vec<_> = std::env::args_os().collect();
    if let Some(code) = shoal::proxy::run(&args) {
        return code;
    }
    if let [_, mode, dir] = &args[..]
        && mode == WRITE_LOGS
    {
        return write_logs(dir.as_ref()).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
    }
    if let [_, subcommand, dir] = &args[..]
        && subcommand == HOLD_SOCKETS
    {
        return shoal_net::handover::hold(dir.as_ref()).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
    }
    if let [_, subcommand, marker, millis] = &args[..]
        && subcommand == WATCH_PAUSE
    {
        watch_pause(marker.as_ref(), Duration::from_millis(millis.to_string_lossy().parse().unwrap_or(0)));
        return ExitCode::SUCCESS;
    }
    if let [_, subcommand, path] = &args[..]
        && subcommand == task_cache::VERIFY
    {
        return task_cache::verify(path.as_ref());
    }
    if let [_, subcommand, rows, columns] = &args[..]
        && subcommand == EMULATE_TERMINAL
    {
        let ended = emulate_terminal(&rows.to_string_lossy(), &columns.to_string_lossy());
        return ended.map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
    }
    let relay: Option<fn(&NodeConfig) -> ExitCode> = match args.get(1).and_then(|it| it.to_str()) {
        Some(docker_socket::SUBCOMMAND) => Some(docker_socket::run),
        Some(docker_socket::HELPER_SUBCOMMAND) => Some(docker_socket::run_helper),
        _ => None,
    };
    if relay.is_some() {
        args.remove(1);
    }

    shoal_api::inherit();
    let environment = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect();
    match NodeConfig::load(&args, &environment) {
        Ok(config) if let Some(run) = relay => run(&config),
        Ok(config) => shoal::run(config),
        Err(error) => reject(&error),
    }
}

fn reject(error: &ConfigError) -> ExitCode {
    let why = error.to_string();

    // Ignore write errors: the streams may be closed.
    if error.is_help() {
        let _ = writeln!(std::io::stdout(), "{}", why.trim_end());
        return ExitCode::SUCCESS;
    }
    let _ = writeln!(std::io::stderr(), "node: {}", why.trim_start_matches("error: ").trim_end());
    if error.is_transient() { ExitCode::FAILURE } else { ExitCode::from(USAGE) }
}
