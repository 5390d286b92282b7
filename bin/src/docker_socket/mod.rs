//! The relay that serves the node's API on the engine's socket.
//!
//! It is a process of its own, so that Docker works while the daemon is down. It passes each
//! connection to the daemon, or else forwards it to the engine. The daemon returns the connections
//! for the engine's own streams, such as the output of `docker exec`, so that they outlive it.

mod drain;
mod engine;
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
use shoal_net::limits::LogLimit;
use tokio::net::{UnixListener, UnixStream};
use tokio::signal::unix::{SignalKind, signal};

pub use self::drain::{DRAIN_SOCKET, drain_socket};
use self::routes::Routes;
use self::takeover::Takeover;

/// The subcommand that runs the relay. It takes the daemon's flags.
pub const SUBCOMMAND: &str = "docker-socket";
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

/// Runs the relay until SIGTERM or SIGINT, and then restores the engine's socket.
pub fn run(config: &NodeConfig) -> ExitCode {
    crate::logs::init(config.log_format, config.log_level.clone());
    shoal_net::limits::open_files::raise_limit();
    // The socket must be private until it has the permissions of the engine's.
    nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o077));

    match actix_rt::System::new().block_on(serve(config)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!(error = crate::logs::describe(&error), "failed to serve the engine's socket");
            ExitCode::FAILURE
        }
    }
}

async fn serve(config: &NodeConfig) -> anyhow::Result<()> {
    let (Engine::Docker(path), Some(daemon)) = (&config.engine, daemon_socket(config)) else {
        anyhow::bail!("invalid configuration: expected unix:// addresses in --engine and --api");
    };
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;

    let (mut takeover, listener) =
        Takeover::start(path).with_context(|| format!("failed to replace {}", path.display()))?;
    let routes = Routes::new(daemon, takeover.engine().to_owned());
    let route = |client: UnixStream| {
        let pid = client.peer_cred().ok().and_then(|peer| peer.pid());
        routes.clone().serve(client, pid)
    };
    notify_systemd().context("failed to notify systemd")?;

    tokio::select! {
        () = accept(&listener, route) => {}
        error = follow_engine(&mut takeover) => {
            return Err(error).context("failed to replace the engine's new socket");
        }
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }

    let file = takeover.own_file();
    takeover.restore().with_context(|| format!("failed to restore {}", path.display()))?;
    // Dropping it after the scan for mounts could remove the files of the next relay.
    drop(takeover);

    let Some(file) = file else { return Ok(()) };
    drain::start_if_mounted(listener, file, path).context("failed to keep the socket open for containers")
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

async fn accept<F>(listener: &UnixListener, serve: impl Fn(UnixStream) -> F)
where
    F: Future<Output = io::Result<()>> + 'static,
{
    let log = LogLimit::default();
    loop {
        match listener.accept().await {
            Ok((client, _)) => {
                let serving = serve(client);
                actix_rt::spawn(async move {
                    if let Err(error) = serving.await {
                        tracing::debug!(%error, "failed to relay a connection");
                    }
                });
            }
            Err(error) => {
                if let Some(times) = log.should_log() {
                    tracing::warn!(%error, times, "failed to accept a connection");
                }
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
        }
    }
}
