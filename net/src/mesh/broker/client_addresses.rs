//! Opens the sockets that have a client's address. See [`crate::mesh::transparent_proxy`].

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use ipnet::IpNet;
use parking_lot::Mutex;
use shoal_wire::v1::ConnectRequest;
use socket2::{Socket, Type};

use super::local_tasks::Target;
use super::{Attached, begin};
use crate::host::addresses::{all_networks, canonical};
use crate::mesh::messages::Event;

/// Minimum interval between reloads of this host's addresses.
const ADDRESS_RELOAD_INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct ClientAddresses {
    /// Whether the host has the rules for the replies.
    pub(super) is_ready: AtomicBool,
    /// This host's addresses and the time they were loaded.
    own: Mutex<Option<(Instant, Vec<IpNet>)>>,
    traffic: Attached,
}

impl ClientAddresses {
    pub(super) fn new(traffic: Attached) -> Self {
        Self { is_ready: AtomicBool::new(false), own: Mutex::default(), traffic }
    }

    /// Starts to connect to a task from the client's address. Returns `None` if that is not possible.
    pub(super) fn connect(&self, target: &Target, kind: Type, request: &ConnectRequest) -> Option<Socket> {
        if !self.is_usable(target.addr, request) {
            return None;
        }

        let client = canonical(request.client);
        match open_from(client, target, kind).map_err(|error| error.kind()) {
            // A keep-alive connection can return to a task while its previous socket is still closing.
            Err(ErrorKind::AddrInUse | ErrorKind::AddrNotAvailable) if kind == Type::STREAM => {
                open_from(SocketAddr::new(client.ip(), 0), target, kind).ok()
            }
            opened => opened.ok(),
        }
    }

    fn is_usable(&self, container: SocketAddr, request: &ConnectRequest) -> bool {
        if !self.is_ready.load(Ordering::Relaxed) {
            return false;
        }

        let mut own = self.own.lock();
        if own.as_ref().is_none_or(|(read, _)| read.elapsed() >= ADDRESS_RELOAD_INTERVAL) {
            *own = all_networks().ok().map(|all| (Instant::now(), all));
        }
        own.as_ref().is_some_and(|(_, own)| fits(request.client, request.server, container, own))
    }

    /// Makes the traffic side try the clients' addresses again, because the host has been repaired.
    pub(super) fn forget_failures(&self) {
        self.traffic.notify(Event::RulesRepaired);
    }
}

/// Returns whether the client's address can be used as the source towards `container`. `server` is
/// the address that the client connected to, and `own` has this host's addresses.
fn fits(client: SocketAddr, server: SocketAddr, container: SocketAddr, own: &[IpNet]) -> bool {
    let (client, server) = (client.ip().to_canonical(), server.ip().to_canonical());
    // Clients and other nodes can claim any address, and one of this host's would take ports away from
    // its programs. The task would reply directly to a client on its own bridge.
    let is_local =
        |own: &IpNet| own.addr() == client || own.contains(&client) && own.contains(&container.ip());
    // Loopback or unspecified addresses cannot be routed between host and container.
    client != server
        && client.is_ipv4() == container.is_ipv4()
        && ![client, container.ip()].iter().any(|ip| ip.is_loopback() || ip.is_unspecified())
        && !own.iter().any(is_local)
}

fn open_from(client: SocketAddr, container: &Target, kind: Type) -> io::Result<Socket> {
    let socket = container.socket(kind)?;
    set_transparent(&socket, client)?;
    // A client may have sockets to several tasks here.
    socket.set_reuse_address(true)?;
    socket.bind(&client.into())?;
    begin(socket, container.addr)
}

/// Sets `IP_TRANSPARENT` so that the socket can bind to a non-local address.
pub(super) fn set_transparent(socket: &Socket, at: SocketAddr) -> io::Result<()> {
    if at.is_ipv4() { socket.set_ip_transparent_v4(true) } else { socket.set_ip_transparent_v6(true) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_address_is_preserved_only_for_remote_clients() {
        let to = |text: &str| text.parse::<SocketAddr>().unwrap();
        let (server, own) =
            (to("10.0.0.1:8080"), ["172.17.0.1/24", "192.0.2.1/24"].map(|it| it.parse().unwrap()));
        let cases = [
            ("192.0.2.7:5000", "172.17.0.2:80", true),
            ("[::ffff:192.0.2.7]:5000", "172.17.0.2:80", true),
            ("10.0.0.1:5000", "172.17.0.2:80", false),
            ("127.0.0.1:5000", "172.17.0.2:80", false),
            ("192.0.2.7:5000", "127.0.0.1:80", false),
            ("[2001:db8::7]:5000", "172.17.0.2:80", false),
            ("[2001:db8::7]:5000", "[fd00::2]:80", true),
            ("172.17.0.3:5000", "172.17.0.2:80", false),
            ("172.17.1.3:5000", "172.17.0.2:80", true),
            ("192.0.2.1:5000", "172.17.0.2:80", false),
        ];
        for (client, container, expected) in cases {
            assert_eq!(
                fits(to(client), server, to(container), &own),
                expected,
                "unexpected result for client {client} and container {container}"
            );
        }
    }
}
