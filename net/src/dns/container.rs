//! Serves DNS inside the network namespace of a standalone container, ahead of its engine's
//! resolver.
//!
//! The engine's resolver cannot be relied on to forward queries to Shoal's DNS server. The
//! resolver's upstream servers are fixed when the container is created. Also, when several
//! containers share an alias, the resolver returns only the containers on its own host.

use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::sched::{CloneFlags, setns};
use shoal_core::model::AttachmentId;
use socket2::{Domain, Socket, Type};
use tokio::runtime::Handle;
use tokio::task::AbortHandle;

use super::redirect::{self, SERVER};
use super::{ListenAddress, Shared, listen};

/// The network namespace of a running container.
#[derive(Debug)]
pub(super) struct Namespace {
    pub(super) container: AttachmentId,
    file: File,
}

impl Namespace {
    /// Runs `open` in the namespace. Sockets that it creates stay in that namespace. A temporary
    /// thread is used, so that no other work runs in the namespace by accident.
    fn enter<T: Send>(&self, open: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().spawn_scoped(scope, || {
                setns(&self.file, CloneFlags::CLONE_NEWNET)?;
                open()
            })?;
            thread.join().map_err(|_| io::Error::other("thread panicked in a network namespace"))?
        })
    }

    /// Opens a non-blocking socket that can reach the engine's resolver.
    pub(super) fn socket(&self, kind: Type) -> io::Result<Socket> {
        let socket = self.enter(|| Socket::new(Domain::IPV4, kind.nonblocking(), None))?;
        socket.bind(&SocketAddr::from((SERVER, 0)).into())?;
        Ok(socket)
    }
}

/// The listeners and redirect rules in one container. Dropping this value removes them and blocks
/// the calling thread briefly.
pub(super) struct Interception {
    pub(super) path: PathBuf,
    rules: Option<Socket>,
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
        let namespace = Namespace { container, file: File::open(path)? };
        let (udp, tcp, rules) = namespace.enter(|| {
            let _inside = runtime.enter();
            let at = SocketAddr::from((SERVER, 0));
            let (udp, tcp) = (listen::bind_udp(at)?, crate::bind_tcp(at)?);
            let rules = redirect::install(udp.local_addr()?.port(), tcp.local_addr()?.port())?;
            Ok((udp, tcp, rules))
        })?;
        let namespace = Some(Arc::new(namespace));
        let listen_address =
            ListenAddress { address: SERVER.into(), network: None, namespace, is_consul_only: false };
        let task = runtime.spawn(listen::serve_sockets(shared, listen_address, udp, tcp)).abort_handle();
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
