//! The sockets between this node's proxy and those of other nodes.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use futures_util::future::join_all;
use nix::sys::socket::{setsockopt, sockopt};
use parking_lot::Mutex;
use shoal_agent::mesh::Backend;
use shoal_model::{NodeId, TUNNEL_DEVICE};
use socket2::{Socket, Type};
use tokio::net::TcpListener;

use super::local_tasks::Target;
use super::{Host, begin, listen};
use crate::handover;
use crate::mesh::client;
use crate::mesh::messages::{Event, Refusal};

/// The ports of proxies at their tunnel addresses. One port takes about 55,000 connections from a node,
/// which is less than the [permits](crate::mesh::permits) allow.
const PORTS: [u16; 4] = [2377, 2378, 2379, 2380];

/// Returns where the proxy of a node with the advertised address `addr` listens.
fn targets(host: &Host, node: NodeId, addr: SocketAddr) -> io::Result<Vec<Target>> {
    if host.addr.ip().is_loopback() && addr.ip().is_loopback() {
        return Ok(vec![Target { addr, namespace: None }]);
    }
    let no_tunnel = || {
        io::Error::other(
            "the overlay namespace is missing: run the daemon as root, or see its log for the cause",
        )
    };
    let namespace = Some(host.overlay.clone().ok_or_else(no_tunnel)?);
    let target = |port| Target { addr: (node.tunnel_address(), port).into(), namespace: namespace.clone() };
    Ok(PORTS.map(target).into())
}

/// Starts to connect to the proxy of a task's node.
pub(super) fn connect(host: &Host, backend: &Backend) -> Result<Socket, Refusal> {
    static TURN: AtomicUsize = AtomicUsize::new(0);
    let denied = |error: io::Error| Refusal::Denied(error.to_string());
    let addr = backend.addr.parse().map_err(io::Error::other).map_err(denied)?;
    let targets = targets(host, backend.node, addr).map_err(denied)?;
    let target = &targets[TURN.fetch_add(1, Relaxed) % targets.len()];

    let socket = target.socket(Type::STREAM)?;
    client::prepare(&socket)?;
    if target.namespace.is_some() {
        // Sends the request with the SYN, which saves a round trip. Old kernels lack the option.
        let _ = setsockopt(&socket, sockopt::TcpFastOpenConnect, &true);
    }
    Ok(begin(socket, target.addr)?)
}

/// Accepts the connections of other proxies until this one retires. `error` holds the reason while
/// that is not possible.
pub(super) async fn listen(host: Arc<Host>, error: Arc<Mutex<String>>) {
    match targets(&host, host.node, host.addr) {
        Ok(targets) => drop(join_all(targets.iter().map(|target| listen_at(&host, target, &error))).await),
        Err(cause) => *error.lock() = describe(&cause),
    }
}

fn describe(cause: &io::Error) -> String {
    format!("failed to accept clients of other nodes: {cause}")
}

async fn listen_at(host: &Arc<Host>, target: &Target, error: &Arc<Mutex<String>>) {
    let bind = || {
        let socket = target.socket(Type::STREAM)?;
        if target.namespace.is_some() {
            // Containers must not reach this port, because it accepts any client address.
            socket.bind_device(Some(TUNNEL_DEVICE.as_bytes()))?;
        }
        listen::listen_on(socket, target.addr)
    };
    let open = || handover::open::<TcpListener>(&format!("peer {}", target.addr), bind);
    let listener = crate::bind_with_retry(error, open, |cause, _| describe(cause)).await;
    listen::accept(host, &listener, |_, from| Ok(Event::Peer { from })).await;
}
