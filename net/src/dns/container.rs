//! Serves DNS inside the network namespace of a standalone container, ahead of its engine's
//! resolver.
//!
//! The engine's resolver cannot be relied on to forward queries to Shoal's DNS server. The
//! resolver's upstream servers are fixed when the container is created. Also, when several
//! containers share an alias, the resolver returns only the containers on its own host.

use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::sched::{CloneFlags, setns};
use shoal_model::AttachmentId;
use socket2::{Domain, Socket, Type};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::task::AbortHandle;

use super::redirect::{self, SERVER};
use super::{ListenAddress, Shared, listen};
use crate::handover::{self, Inheritable};

type Job = Box<dyn FnOnce() + Send>;

/// The one thread that opens sockets in the namespaces of all containers. It runs nothing else, so
/// no other work can end up in a container's network. It exits when the last handle is dropped.
///
/// Jobs run in order. Each belongs to a forwarded query, so the limit on a container's forwarded
/// queries is also its maximum share of the queue.
#[derive(Debug, Clone)]
pub(super) struct NamespaceThread(mpsc::Sender<Job>);

impl NamespaceThread {
    /// Starts the thread with a queue of `capacity` jobs.
    pub(super) fn start(capacity: usize) -> io::Result<Self> {
        let (sender, mut jobs) = mpsc::channel::<Job>(capacity);
        std::thread::Builder::new().name("names-sockets".into()).spawn(move || {
            let host = File::open("/proc/thread-self/ns/net");
            while let Some(job) = jobs.blocking_recv() {
                job();
                // Staying would keep the namespace of a removed container alive. A failure is
                // harmless, because every job selects its own namespace.
                if let Ok(host) = &host {
                    let _ = enter(host);
                }
            }
        })?;
        Ok(Self(sender))
    }
}

/// The network namespace of a running container.
#[derive(Debug)]
pub(super) struct Namespace {
    pub(super) container: AttachmentId,
    file: Arc<File>,
    thread: NamespaceThread,
}

impl Namespace {
    pub(super) fn open(container: AttachmentId, path: &Path, thread: NamespaceThread) -> io::Result<Self> {
        Ok(Self { container, file: Arc::new(File::open(path)?), thread })
    }

    /// Runs `open`, which must not block, in the namespace. Sockets that it creates stay there.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        open: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (file, (sender, result)) = (Arc::clone(&self.file), oneshot::channel());
        let job = Box::new(move || drop(sender.send(enter(&file).and_then(|()| open()))));
        // If the thread has exited, the job is dropped and `result` fails.
        let _ = self.thread.0.send(job).await;
        result.await.map_err(io::Error::other)?
    }

    /// Like [`Self::run`], but on a temporary thread, so that slow work does not delay queries.
    fn run_blocking<T: Send>(&self, open: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        std::thread::scope(|scope| {
            let work = || enter(&self.file).and_then(|()| open());
            let thread = std::thread::Builder::new().spawn_scoped(scope, work)?;
            thread.join().map_err(|_| io::Error::other("thread panicked in a network namespace"))?
        })
    }

    /// Opens a non-blocking socket that can reach the engine's resolver.
    pub(super) async fn socket(&self, kind: Type) -> io::Result<Socket> {
        let socket = self.run(move || Socket::new(Domain::IPV4, kind.nonblocking(), None)).await?;
        socket.bind(&SocketAddr::from((SERVER, 0)).into())?;
        Ok(socket)
    }
}

/// Moves the calling thread into a network namespace.
fn enter(namespace: &File) -> io::Result<()> {
    Ok(setns(namespace, CloneFlags::CLONE_NEWNET)?)
}

/// The listeners and redirect rules in one container. Dropping this value removes them and blocks
/// the calling thread briefly.
pub(super) struct Interception {
    pub(super) path: PathBuf,
    rules: Option<Inheritable<Socket>>,
    task: AbortHandle,
}

impl Interception {
    /// Starts serving in the namespace at `path`, with the listeners on `runtime`.
    pub(super) fn start(
        shared: Arc<Shared>,
        runtime: &Handle,
        container: AttachmentId,
        path: &Path,
    ) -> io::Result<Self> {
        let namespace = Namespace::open(container, path, shared.namespace_thread.clone())?;
        // The inode identifies the namespace, which changes when the container restarts.
        let inode = namespace.file.metadata()?.ino();
        let name = |part: &str| format!("dns {container} {inode} {part}");
        let (udp, tcp, rules) = namespace.run_blocking(|| {
            let _inside = runtime.enter();
            let at = SocketAddr::from((SERVER, 0));
            let udp = handover::open(&name("udp"), || listen::bind_udp(at))?;
            let tcp = handover::open(&name("tcp"), || crate::bind_tcp(at))?;
            let ports = (udp.local_addr()?.port(), tcp.local_addr()?.port());
            let rules = handover::open(&name("rules"), || redirect::install(ports.0, ports.1))?;
            Ok((udp, tcp, rules))
        })?;
        let namespace = Some(Arc::new(namespace));
        let listen_address =
            ListenAddress { address: SERVER.into(), network: None, namespace, is_consul_only: false };
        let task = runtime.spawn(listen::serve_sockets(shared, listen_address, (udp, tcp))).abort_handle();
        Ok(Self { path: path.to_owned(), rules: Some(rules), task })
    }
}

impl Drop for Interception {
    fn drop(&mut self) {
        // Remove the rules first, so that no query is sent to a closed port.
        self.rules = None;
        self.task.abort();
    }
}
