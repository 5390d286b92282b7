//! The entry points of the proxy and its supervisor, which are subcommands of the daemon's program.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};
use std::sync::Arc;

use shoal_config::{LogFormat, NodeConfig};
use shoal_net::proxy::{self, Launcher};
use tracing_subscriber::filter::{LevelFilter, Targets};

/// Internal subcommand that runs the supervisor of a daemon's proxy. Its arguments are the log format,
/// the log filter, and the data directory, which only identifies the process in a listing.
pub const SUPERVISOR: &str = "proxy-supervisor";
/// Internal subcommand that runs a supervisor's proxy, with the same arguments.
pub const PROXY: &str = "proxy";
/// Subcommand that serves the network driver until a daemon starts.
pub const NETWORK_DRIVER: &str = "network-driver";

pub(crate) fn launcher(config: &NodeConfig) -> Launcher {
    let format = if config.log_format == LogFormat::Json { "json" } else { "text" };
    launch(
        SUPERVISOR,
        vec![format.into(), config.log_level.to_string().into(), config.data_dir.clone().into()],
    )
}

fn launch(subcommand: &'static str, args: Vec<OsString>) -> Launcher {
    Arc::new(move || {
        // `/proc/self/exe` is the running binary, even after an upgrade has replaced the file.
        let mut command = Command::new("/proc/self/exe");
        command.arg0("node").arg(subcommand).args(&args);
        // The proxy needs no setting, and must not keep a join token.
        command.env_remove("SHOAL_JOIN");
        command
    })
}

/// Runs the subcommand in `args`, or returns `None` if they name none of this module's.
#[must_use]
pub fn run(args: &[OsString]) -> Option<ExitCode> {
    let default = || Targets::new().with_default(LevelFilter::INFO);
    let (name, format, filter) = match args {
        [_, name, format, filter, _] if name == SUPERVISOR || name == PROXY => {
            let format = if format == "json" { LogFormat::Json } else { LogFormat::Text };
            (name, format, filter.to_str().and_then(|it| it.parse().ok()).unwrap_or_else(default))
        }
        [_, name] if name == NETWORK_DRIVER => (name, LogFormat::Json, default()),
        _ => return None,
    };
    crate::logs::init(format, filter);
    crate::priority::raise();
    // `killall node` must not end the connections.
    let _ = std::fs::write("/proc/self/comm", if name == PROXY { "shoal-proxy-io" } else { "shoal-proxy" });

    let result = match name.to_str() {
        Some(SUPERVISOR) => proxy::run(launch(PROXY, args[2..].to_vec())),
        Some(PROXY) => proxy::run_sandboxed(),
        _ => proxy::run_at_boot(),
    };
    let result = result.inspect_err(|error| tracing::error!(%error, "proxy exited with an error"));
    Some(result.map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS))
}
