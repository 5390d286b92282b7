//! The relay that serves the node's API on the engine's socket.
//!
//! It runs apart from the daemon, so that Docker works while that is down. It passes each
//! connection to the daemon, or else forwards it to the engine. The daemon returns the connections
//! for the engine's own streams, such as the output of `docker exec`, so that they outlive it.
//!
//! A client takes the end of such a stream for success, so the relay must not end with its unit
//! either. The process that systemd starts and stops therefore only controls a helper, which does
//! the work. On shutdown, the helper restores the engine's socket, and exits after its last
//! connection closes.

mod control;
mod engine;
mod listener;
mod mounts;
mod routes;
mod takeover;
#[cfg(test)]
mod tests;

use std::io;
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use shoal_config::{ApiListen, Engine, NodeConfig};
use tokio::net::UnixStream;

use self::control::{Controller, Helper};
use self::listener::Listener;
use self::routes::Routes;
use self::takeover::Takeover;
use crate::signals::Signals;

/// The subcommand that runs the relay. It takes the daemon's flags.
pub const SUBCOMMAND: &str = "docker-socket";
/// Internal subcommand that runs the relay's helper, with the same flags.
pub const HELPER_SUBCOMMAND: &str = "docker-socket-helper";
/// Added to the path of the API's socket for the one that receives connections from the relay.
const RELAYED_EXTENSION: &str = "fd";
/// The interval at which the relay checks whether the engine has created a new socket.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the socket on which the daemon receives connections from the relay. Unlike the API's
/// socket, it is closed while the daemon is down, and systemd does not start the daemon for it.
pub(crate) fn daemon_socket(config: &NodeConfig) -> Option<PathBuf> {
    let api = config.api.iter().find_map(ApiListen::path)?;
    (config.engine != Engine::Process).then(|| api.with_added_extension(RELAYED_EXTENSION))
}

/// Runs the relay until SIGTERM or SIGINT, and returns once the engine's socket is restored.
pub fn run(config: &NodeConfig) -> ExitCode {
    run_to_end(config, control_helper())
}

/// Runs the helper of [`run`]. Its standard input must be the connection to that process.
pub fn run_helper(config: &NodeConfig) -> ExitCode {
    shoal_net::limits::open_files::raise_limit();
    // The socket must be private until it has the permissions of the engine's.
    nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o077));

    run_to_end(config, serve(config))
}

fn run_to_end(config: &NodeConfig, work: impl Future<Output = anyhow::Result<()>>) -> ExitCode {
    crate::logs::init(config.log_format, config.log_level.clone());

    match actix_rt::System::new().block_on(work) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            log_failure(&error);
            ExitCode::FAILURE
        }
    }
}

fn log_failure(error: &anyhow::Error) {
    tracing::error!(error = crate::logs::describe(error), "failed to serve the engine's socket");
}

async fn control_helper() -> anyhow::Result<()> {
    let mut signals = Signals::new()?;

    let mut helper = Helper::start().await?;
    notify_systemd().context("failed to notify systemd")?;

    helper.stop_after(signals.requested()).await
}

async fn serve(config: &NodeConfig) -> anyhow::Result<()> {
    let (Engine::Docker(path), Some(daemon)) = (&config.engine, daemon_socket(config)) else {
        anyhow::bail!("invalid configuration: expected unix:// addresses in --engine and --api");
    };
    let mut signals = Signals::new()?;
    let mut controller = Controller::inherit().context("failed to connect to the relay's main process")?;

    let (mut takeover, socket) =
        Takeover::start(path).with_context(|| format!("failed to replace {}", path.display()))?;
    let mut listener = Listener::new(socket);
    let routes = Routes::new(daemon, path.clone());
    let route = |client: UnixStream| {
        let pid = client.peer_cred().ok().and_then(|peer| peer.pid());
        routes.clone().serve(client, pid)
    };
    controller.report_step().await;

    let followed = tokio::select! {
        biased;
        () = controller.stop_requested() => Ok(()),
        _ = signals.requested() => Ok(()),
        error = follow_engine(&mut takeover) => Err(error),
        never = listener.accept(route) => match never {},
    };

    let file = takeover.own_file();
    let restored = takeover.restore().with_context(|| format!("failed to restore {}", path.display()));
    drop(takeover);

    match followed.context("failed to replace the engine's new socket").and(restored) {
        Ok(()) => controller.report_step().await,
        Err(error) => log_failure(&error),
    }
    controller.close().await;

    // The host's shutdown sends another signal, and must not wait for the next scan of the mounts.
    let unreachable = async {
        tokio::select! {
            biased;
            _ = signals.requested() => {}
            () = mounts::unmounted(file) => {}
        }
    };
    listener.drain(path, unreachable).await;
    Ok(())
}

fn notify_systemd() -> io::Result<()> {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else { return Ok(()) };
    UnixDatagram::unbound()?.send_to(b"READY=1", socket).map(drop)
}

async fn follow_engine(takeover: &mut Takeover) -> io::Error {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        if let Err(error) = takeover.check() {
            return error;
        }
    }
}
