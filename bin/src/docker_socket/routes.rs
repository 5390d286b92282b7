//! Selects the daemon or the engine for each connection.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::net::RecvFlags;
use shoal_api::ExecStreams;
use shoal_net::handover::send_connection;
use shoal_runtime_docker::socket::file_id;
use tokio::io::{AsyncReadExt as _, Interest};
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::engine::{REQUEST_TIMEOUT, fall_back, forward, forward_to, reject, request_path};

/// Added to the path of the engine's socket for the directory that records the `exec` streams.
const EXECS_EXTENSION: &str = "execs";
/// Enough for the request line of any request about an exec instance.
const REQUEST_LINE_BYTES: usize = 512;

/// The sockets that can serve a client.
#[derive(Clone)]
pub(super) struct Routes {
    daemon: PathBuf,
    /// The configured path. The engine's current one is looked up for each connection.
    engine: PathBuf,
    /// Set from a timeout until the daemon responds or exits, so that later clients do not wait.
    is_hung: Arc<AtomicBool>,
    execs: Arc<ExecStreams>,
}

impl Routes {
    pub(super) fn new(daemon: PathBuf, engine: PathBuf) -> Self {
        let execs = Arc::new(ExecStreams::open(Some(engine.with_added_extension(EXECS_EXTENSION))));
        Self { daemon, engine, is_hung: Arc::default(), execs }
    }

    /// Serves a connection from the process `pid`.
    pub(super) async fn serve(self, mut client: UnixStream, pid: Option<i32>) -> io::Result<()> {
        // Shoal mounts its own sockets in containers. One that has this socket has asked for the
        // engine, or is not Shoal's, such as a task of a Swarm.
        let is_for_engine = pid.is_some_and(is_in_container);

        // A pool can open a connection long before it sends a request.
        let line = timeout(REQUEST_TIMEOUT, peek_request_line(&client)).await??;

        // If this process crashes, the engine reports success for the commands whose output it has cut.
        let path = request_path(&line);
        let stream = match path.as_ref().map(|path| path.segments()).as_deref() {
            Some(["exec", id, "json"]) if self.execs.is_cut(id) => {
                let (from_client, to_client) = client.split();
                return reject(from_client, to_client, "502 Bad Gateway", ExecStreams::CUT_MESSAGE).await;
            }
            Some(["exec", id, "start"]) => self.execs.begin(id),
            _ => None,
        };

        let served = if is_for_engine {
            forward(client, &self.engine).await
        } else {
            self.offer_to_daemon(client, pid).await
        };
        if let Some(stream) = stream {
            stream.complete();
        }
        served
    }

    async fn offer_to_daemon(&self, client: UnixStream, pid: Option<i32>) -> io::Result<()> {
        if let Some(daemon) = self.connect_daemon().await {
            // The daemon bypasses the relay, except in operations that began before the takeover.
            if daemon.peer_cred()?.pid() == pid {
                drop(daemon);
                return forward(client, &self.engine).await;
            }
            match send_connection(daemon, &client).await {
                Ok(sent) => {
                    let Some(target) = sent.returned().await else { return Ok(()) };
                    return forward_to(client, &target, &self.engine).await;
                }
                Err(error) if error.kind() == io::ErrorKind::TimedOut => self.skip_hung_daemon(),
                Err(_) => {}
            }
        }
        fall_back(client, &self.engine).await
    }

    pub(super) async fn connect_daemon(&self) -> Option<UnixStream> {
        if self.is_hung.load(Ordering::Relaxed) {
            return None;
        }
        UnixStream::connect(&self.daemon).await.ok()
    }

    fn skip_hung_daemon(&self) {
        if self.is_hung.swap(true, Ordering::Relaxed) {
            return;
        }
        tracing::warn!("the daemon is not responding; using the engine until it does");

        let routes = self.clone();
        tokio::spawn(async move {
            if let Ok(mut daemon) = UnixStream::connect(&routes.daemon).await {
                let _ = daemon.read_u8().await;
            }
            routes.is_hung.store(false, Ordering::Relaxed);
        });
    }
}

/// Waits for the client's first bytes. Readiness alone does not prove that there are any.
async fn peek_request_line(client: &UnixStream) -> io::Result<String> {
    let mut bytes = [0; REQUEST_LINE_BYTES];
    let peek = || Ok(rustix::net::recv(client, &mut bytes[..], RecvFlags::PEEK)?);
    let (count, _) = client.async_io(Interest::READABLE, peek).await?;

    Ok(String::from_utf8_lossy(&bytes[..count]).into_owned())
}

/// Compares root directories, because systemd units can also have namespaces of their own.
fn is_in_container(pid: i32) -> bool {
    let root = file_id(Path::new(&format!("/proc/{pid}/root")));
    root.is_some() && root != file_id(Path::new("/"))
}
