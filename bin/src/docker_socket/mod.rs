//! The relay that serves the node's API on the engine's socket.
//!
//! It is a process of its own, so that Docker works while the daemon is down. It parses no
//! requests: it passes each connection to the daemon, or else forwards its bytes to the engine.

mod takeover;
#[cfg(test)]
mod tests;

use std::io;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use shoal_actors::socket_mounts::RELAYED_EXTENSION;
use shoal_config::{ApiListen, Engine, NodeConfig};
use shoal_net::handover::send_connection;
use shoal_net::limits::LogLimit;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{UnixListener, UnixStream};
use tokio::signal::unix::{SignalKind, signal};

use self::takeover::{Takeover, file_id};

/// The subcommand that runs the relay. It takes the daemon's flags.
pub const SUBCOMMAND: &str = "docker-socket";
/// The interval at which the relay checks whether the engine has created a new socket.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the socket on which the daemon receives connections from the relay. Unlike the API's
/// socket, it is closed while the daemon is down, and systemd does not start the daemon for it.
pub(crate) fn daemon_socket(config: &NodeConfig) -> Option<PathBuf> {
    let api = config.api.iter().find_map(ApiListen::path)?;
    (config.engine != Engine::Process).then(|| api.with_added_extension(RELAYED_EXTENSION))
}

/// Runs the relay until SIGTERM or SIGINT, and then restores the engine's socket.
#[must_use]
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
    let routes = Routes { daemon, engine: takeover.engine().to_owned() };
    notify_systemd().context("failed to notify systemd")?;

    tokio::select! {
        () = accept(&listener, &routes) => {}
        error = follow_engine(&mut takeover) => {
            return Err(error).context("failed to replace the engine's new socket");
        }
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    takeover.restore().with_context(|| format!("failed to restore {}", path.display()))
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

async fn accept(listener: &UnixListener, routes: &Routes) {
    let log = LogLimit::default();
    loop {
        match listener.accept().await {
            Ok((client, _)) => {
                tokio::spawn(routes.clone().serve(client));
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

/// The sockets that can serve a client.
#[derive(Clone)]
struct Routes {
    daemon: PathBuf,
    engine: PathBuf,
}

impl Routes {
    async fn serve(self, client: UnixStream) {
        if let Some(daemon) = self.daemon_for(&client).await
            && send_connection(daemon, &client).await.is_ok()
        {
            return;
        }
        if let Err(error) = forward(client, &self.engine).await {
            tracing::debug!(%error, "failed to forward a connection to the engine");
        }
    }

    /// Connects to the daemon, unless it is down or the client needs the engine.
    async fn daemon_for(&self, client: &UnixStream) -> Option<UnixStream> {
        let pid = client.peer_cred().ok()?.pid()?;
        // Shoal mounts its own sockets in containers. One that has this socket has asked for the
        // engine, or is not Shoal's, such as a task of a Swarm.
        if is_in_container(pid) {
            return None;
        }

        // The daemon's own requests to the engine also arrive here.
        let daemon = UnixStream::connect(&self.daemon).await.ok()?;
        (daemon.peer_cred().ok()?.pid()? != pid).then_some(daemon)
    }
}

/// Compares root directories, because systemd units can also have namespaces of their own.
fn is_in_container(pid: i32) -> bool {
    let root = file_id(Path::new(&format!("/proc/{pid}/root")));
    root.is_some() && root != file_id(Path::new("/"))
}

async fn forward(mut client: UnixStream, engine: &Path) -> io::Result<()> {
    let mut engine = UnixStream::connect(engine).await?;
    let (mut from_client, mut to_client) = client.split();
    let (mut from_engine, mut to_engine) = engine.split();

    let requests = async {
        // If the engine rejects an upload halfway, the client must still get the response.
        let _ = tokio::io::copy(&mut from_client, &mut to_engine).await;
        let _ = to_engine.shutdown().await;
        io::Result::Ok(())
    };
    let responses = async {
        tokio::io::copy(&mut from_engine, &mut to_client).await?;
        to_client.shutdown().await
    };
    tokio::try_join!(requests, responses).map(drop)
}
