//! The network driver, through which the engine connects containers to overlay networks.
//!
//! It is a remote driver of libnetwork. It gives a container one interface in the overlay and no
//! gateway, so the engine adds a second one in its gateway bridge, as it does in Swarm. Outbound
//! traffic and the container's published ports are then entirely the engine's business.

mod endpoints;
mod firewall;
mod protocol;

use std::convert::Infallible;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use shoal_agent::mesh::Perimeter;
use shoal_model::NETWORK_DRIVER;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Notify, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{sleep, timeout};

use crate::dns::DnsServer;
use crate::handover::{self, Inheritable};
use crate::host::namespace::Namespace;
use crate::runtime::threads::EventThread;
use endpoints::Endpoints;

/// Where engines look for plugins.
const PLUGIN_DIR: &str = "/run/docker/plugins";
/// Maximum size of a request. It lists the container's published ports.
const REQUEST_BYTES_MAX: usize = 16 << 20;
/// Interval for trying to bind the socket, which another node on this host may have.
const BIND_INTERVAL: Duration = Duration::from_millis(500);
/// Time for the engine's requests to finish when the driver stops.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// The driver's desired state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    Serve,
    /// Leave the engine to another node on this host.
    Yield,
    Stop,
}

struct Shared {
    /// The directory that all nodes on this host share.
    dir: PathBuf,
    overlay: Namespace,
    names: Arc<DnsServer>,
    /// `None` while another process serves the engine.
    endpoints: Mutex<Option<Endpoints>>,
    /// `None` until a daemon has sent it.
    perimeter: watch::Sender<Option<Arc<Perimeter>>>,
    /// Notified after each request, and when the perimeter changes.
    changed: Notify,
}

/// Handle to the driver's thread. Dropping it stops serving DNS in the containers.
pub(crate) struct Driver {
    shared: Arc<Shared>,
    mode: watch::Sender<Mode>,
    task: JoinHandle<Option<Inheritable<UnixListener>>>,
    /// The socket, once the driver has stopped.
    listener: Option<Inheritable<UnixListener>>,
    _thread: EventThread,
}

impl Driver {
    /// Starts serving the engine. The endpoints are recorded in `dir`.
    pub(crate) fn start(dir: &Path, overlay: Namespace, names: Arc<DnsServer>) -> io::Result<Self> {
        let (endpoints, perimeter, changed) = Default::default();
        let shared = Arc::new(Shared { dir: dir.to_owned(), overlay, names, endpoints, perimeter, changed });
        let (thread, (mode, modes)) = (EventThread::start("driver")?, watch::channel(Mode::Serve));
        let task = thread.runtime().spawn(run(Arc::clone(&shared), modes));
        Ok(Self { shared, mode, task, listener: None, _thread: thread })
    }

    /// Leaves the engine to another node on this host, or competes for it again.
    pub(crate) fn set_yielding(&self, is_yielding: bool) {
        let wanted = if is_yielding { Mode::Yield } else { Mode::Serve };
        self.mode.send_if_modified(|mode| std::mem::replace(mode, wanted) != wanted);
    }

    /// Updates the rules of tenants' tasks in the background.
    pub(crate) fn set_perimeter(&self, mut perimeter: Perimeter) {
        self.shared.perimeter.borrow().iter().for_each(|earlier| perimeter.complete_from(earlier));
        self.shared.perimeter.send_replace(Some(Arc::new(perimeter)));
        self.shared.changed.notify_one();
    }

    /// Returns whether any container depends on this process.
    pub(crate) fn has_endpoints(&self) -> bool {
        self.shared.endpoints.lock().as_ref().is_some_and(|endpoints| !endpoints.is_empty())
    }

    /// Finishes the engine's requests and stops changing anything. The sockets stay open.
    pub(crate) async fn stop(&mut self) {
        self.mode.send_replace(Mode::Stop);
        self.listener = (&mut self.task).await.ok().flatten();
    }

    /// Stops the driver, and removes its socket.
    pub(crate) async fn remove(mut self) {
        self.stop().await;
        if self.listener.is_some() {
            let _ = fs::remove_file(socket_path());
        }
    }
}

/// Returns whether any container on this host has an overlay address, given the driver's directory.
pub(crate) fn is_in_use(dir: &Path) -> bool {
    fs::read_dir(dir.join(endpoints::DIR)).is_ok_and(|mut records| records.next().is_some())
}

fn socket_path() -> PathBuf {
    Path::new(PLUGIN_DIR).join(NETWORK_DRIVER).with_extension("sock")
}

/// Binds the plugin's socket, unless another process serves it.
fn bind(dir: &Path) -> io::Result<UnixListener> {
    let (path, lock) = (socket_path(), File::create(dir.join("driver.lock"))?);
    lock.lock()?;
    if std::os::unix::net::UnixStream::connect(&path).is_ok() {
        return Err(io::ErrorKind::AddrInUse.into());
    }
    fs::DirBuilder::new().recursive(true).mode(0o700).create(PLUGIN_DIR)?;
    let _ = fs::remove_file(&path);
    let listener = UnixListener::bind(&path)?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

/// Serves the engine whenever the socket is available. Returns the socket when the driver stops.
async fn run(shared: Arc<Shared>, mut modes: watch::Receiver<Mode>) -> Option<Inheritable<UnixListener>> {
    let mut last_error = io::ErrorKind::AddrInUse;
    loop {
        if *modes.wait_for(|mode| *mode != Mode::Yield).await.ok()? == Mode::Stop {
            return None;
        }
        let started = handover::open("driver", || bind(&shared.dir)).and_then(|listener| {
            let mut endpoints = shared.endpoints.lock();
            if endpoints.is_none() {
                let (names, perimeter) = (Arc::clone(&shared.names), shared.perimeter.subscribe());
                *endpoints = Some(Endpoints::load(&shared.dir, shared.overlay.clone(), names, perimeter)?);
            }
            Ok(listener)
        });
        match started {
            Ok(listener) => {
                serve(&shared, &listener, &mut modes).await;
                match *modes.borrow() {
                    Mode::Stop => return Some(listener),
                    Mode::Yield => drop(shared.endpoints.lock().take()),
                    Mode::Serve => {}
                }
            }
            Err(error) => {
                if std::mem::replace(&mut last_error, error.kind()) != error.kind() {
                    tracing::warn!(%error, path = %socket_path().display(), "failed to serve the network driver");
                }
                let _ = timeout(BIND_INTERVAL, modes.changed()).await;
            }
        }
    }
}

/// Serves the engine until the mode changes, or something removes the socket's file.
async fn serve(shared: &Arc<Shared>, listener: &UnixListener, modes: &mut watch::Receiver<Mode>) {
    let (mut connections, stopping) = (JoinSet::new(), watch::Sender::new(()));
    while *modes.borrow_and_update() == Mode::Serve && socket_path().exists() {
        let pause = shared.endpoints.lock().as_mut().map_or(BIND_INTERVAL, Endpoints::maintain);
        tokio::select! {
            biased;
            changed = modes.changed() => if changed.is_err() { return },
            Some(_) = connections.join_next() => {}
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => drop(connections.spawn(connection(Arc::clone(shared), stream, stopping.subscribe()))),
                Err(_) => sleep(BIND_INTERVAL).await,
            },
            () = shared.changed.notified() => {}
            () = sleep(pause) => {}
        }
    }
    drop(stopping);
    let _ = timeout(STOP_TIMEOUT, connections.join_all()).await;
}

async fn connection(shared: Arc<Shared>, stream: UnixStream, mut stopping: watch::Receiver<()>) {
    let shared = &shared;
    let service = service_fn(|request: Request<Incoming>| async move {
        let (head, body) = request.into_parts();
        let body = Limited::new(body, REQUEST_BYTES_MAX).collect().await.map(|body| body.to_bytes());
        let response = match (body, shared.endpoints.lock().as_mut()) {
            (Ok(body), Some(endpoints)) => protocol::handle(endpoints, head.uri.path(), &body),
            _ => protocol::error("failed to read the request"),
        };
        shared.changed.notify_one();
        Ok::<_, Infallible>(Response::new(Full::new(Bytes::from(response.to_string()))))
    });
    let mut serving = std::pin::pin!(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
    tokio::select! {
        biased;
        _ = &mut serving => return,
        _ = stopping.changed() => serving.as_mut().graceful_shutdown(),
    }
    let _ = serving.await;
}
