//! Serves DNS inside a container's network namespace, ahead of its engine's resolver.
//!
//! The container keeps the `resolv.conf` that its engine has written, and all other names go to the
//! engine's resolver. Every DNS setting of the engine and of the container therefore applies.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use parking_lot::RwLock;
use shoal_model::NetworkId;
use socket2::{Domain, Socket, Type};
use tokio::runtime::Handle;
use tokio::task::AbortHandle;

use super::redirect::{self, ENGINE, SERVER};
use super::{ListenAddress, Shared, listen};
use crate::handover::{self, Inheritable};
use crate::host::conntrack;
use crate::host::namespace::Namespace;

/// A running container with overlay networks.
#[derive(Debug)]
pub(super) struct Container {
    pub(super) namespace: Namespace,
    /// The container's addresses, each with its network.
    pub(super) endpoints: RwLock<Vec<(NetworkId, IpAddr)>>,
}

impl Container {
    /// Opens a non-blocking socket that can reach the engine's resolver.
    pub(super) fn socket(&self, kind: Type) -> io::Result<Socket> {
        let socket = self.namespace.enter(|| Socket::new(Domain::IPV4, kind.nonblocking(), None))?;
        socket.bind(&SocketAddr::from((SERVER, 0)).into())?;
        Ok(socket)
    }
}

/// The listeners and redirect rules in one container. Dropping this value removes them, which blocks
/// the calling thread for tens of milliseconds.
pub(crate) struct Interception {
    container: Arc<Container>,
    rules: Option<Inheritable<Socket>>,
    task: AbortHandle,
}

impl Interception {
    /// Starts serving in `namespace`, with the listeners on `runtime`.
    pub(super) fn start(
        shared: Arc<Shared>,
        runtime: &Handle,
        namespace: Namespace,
        endpoints: Vec<(NetworkId, IpAddr)>,
    ) -> io::Result<Self> {
        let name = |part: &str| format!("dns {} {part}", namespace.id());
        let (udp, tcp, rules) = namespace.enter(|| {
            let _inside = runtime.enter();
            let at = SocketAddr::from((SERVER, 0));
            let udp = handover::open(&name("udp"), || listen::bind_udp(at))?;
            let tcp = handover::open(&name("tcp"), || crate::bind_tcp(at))?;
            let ports = (udp.local_addr()?.port(), tcp.local_addr()?.port());
            let install = || redirect::install(ports.0, ports.1).inspect(|_| forget_flows());
            let rules = handover::open(&name("rules"), install)?;
            Ok((udp, tcp, rules))
        })?;
        let container = Arc::new(Container { namespace, endpoints: RwLock::new(endpoints) });
        let address = ListenAddress::Container(Arc::clone(&container));
        let task = runtime.spawn(listen::serve_sockets(shared, address, (udp, tcp))).abort_handle();
        Ok(Self { container, rules: Some(rules), task })
    }

    pub(crate) fn namespace(&self) -> &Namespace {
        &self.container.namespace
    }

    /// Replaces the networks whose names the container can resolve.
    pub(crate) fn set_endpoints(&self, endpoints: Vec<(NetworkId, IpAddr)>) {
        *self.container.endpoints.write() = endpoints;
    }
}

/// Applies a new redirect to the resolvers in a running container that keep their UDP socket.
fn forget_flows() {
    // A scan takes milliseconds, and a new container has no flows.
    if std::fs::read("/proc/sys/net/netfilter/nf_conntrack_count").is_ok_and(|count| count != b"0\n")
        && let Err(error) = conntrack::forget_now(|is_tcp, to, _| !is_tcp && to == ENGINE.into())
    {
        tracing::debug!(%error, "failed to delete stale DNS flows");
    }
}

impl Drop for Interception {
    fn drop(&mut self) {
        // Remove the rules first, so that no query is sent to a closed port.
        self.rules = None;
        self.task.abort();
    }
}
