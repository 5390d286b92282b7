//! Finds the published ports on which other programs of the host listen.
//!
//! The rules would silently take such a program's clients, for example those of an SSH server.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::net::{IpAddr, SocketAddr};

use shoal_model::Protocol;

use crate::host::sockets::{LISTEN, UNCONNECTED, parse_socket};
use crate::mesh::table::BindAddress;

/// The part of a published port that another program has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Conflict {
    /// The addresses that keep their program's clients. An unspecified one stands for all.
    pub(super) addresses: BTreeSet<IpAddr>,
    /// The address that matters for the service, if the program has it.
    essential: Option<IpAddr>,
}

impl Conflict {
    /// Returns the conflict of `port` with programs that listen on these addresses.
    fn of(port: &BindAddress, listeners: &BTreeSet<IpAddr>, advertised: IpAddr) -> Option<Self> {
        let own = port.address.filter(|address| !address.is_unspecified());
        let overlaps = |other: &&IpAddr| match own {
            // A socket on `::` usually accepts IPv4 as well.
            Some(own) => **other == own || other.is_unspecified() && (other.is_ipv6() || own.is_ipv4()),
            // The rules let local clients reach a program on a loopback address.
            None => !other.is_loopback(),
        };
        let addresses: BTreeSet<IpAddr> = listeners.iter().filter(overlaps).copied().collect();
        let essential =
            addresses.iter().find(|it| it.is_unspecified() || **it == own.unwrap_or(advertised)).copied();
        (!addresses.is_empty()).then_some(Self { addresses, essential })
    }

    pub(super) fn is_total(&self) -> bool {
        self.addresses.iter().any(IpAddr::is_unspecified)
    }

    pub(super) fn error(&self, port: &BindAddress) -> Option<String> {
        let at = SocketAddr::new(self.essential?, port.number);
        Some(format!(
            "address already in use: another program listens on {at}; stop it, or publish another port"
        ))
    }
}

/// Returns the conflicts of those `ports` that have one. `advertised` is the node's address.
pub(super) fn find(ports: &[&BindAddress], advertised: IpAddr) -> BTreeMap<BindAddress, Conflict> {
    let mut conflicts = BTreeMap::new();
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        let mut ports = ports.iter().filter(|port| port.protocol == protocol).peekable();
        let listeners = if ports.peek().is_some() { listeners(protocol) } else { continue };
        conflicts.extend(ports.filter_map(|port| {
            Some((**port, Conflict::of(port, listeners.get(&port.number)?, advertised)?))
        }));
    }
    conflicts
}

/// Returns the addresses on which the host's programs listen, by port.
fn listeners(protocol: Protocol) -> BTreeMap<u16, BTreeSet<IpAddr>> {
    let is_tcp = protocol == Protocol::Tcp;
    let (files, state) = if is_tcp { (["tcp", "tcp6"], LISTEN) } else { (["udp", "udp6"], UNCONNECTED) };
    let mut listeners = BTreeMap::<u16, BTreeSet<IpAddr>>::new();
    for file in files.into_iter().filter_map(|name| File::open(format!("/proc/thread-self/net/{name}")).ok())
    {
        let sockets =
            BufReader::new(file).lines().map_while(Result::ok).filter_map(|line| parse_socket(&line));
        // The kernel lists TCP listeners before the connections, of which there can be millions.
        for socket in sockets.take_while(|socket| !is_tcp || socket.state == state) {
            if socket.state == state {
                listeners.entry(socket.local.port()).or_default().insert(socket.local.ip().to_canonical());
            }
        }
    }
    listeners
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether the port has an error and whether it is not served at all.
    fn conflict(address: Option<&str>, listener: &str) -> Option<(bool, bool)> {
        let port = BindAddress {
            protocol: Protocol::Tcp,
            number: 53,
            address: address.map(|it| it.parse().unwrap()),
        };
        let conflict = Conflict::of(&port, &[listener.parse().unwrap()].into(), [192, 0, 2, 1].into())?;
        Some((conflict.error(&port).is_some(), conflict.is_total()))
    }

    #[test]
    fn port_coexists_with_programs_on_other_addresses() {
        assert_eq!(conflict(None, "127.0.0.53"), None);
        assert_eq!(conflict(None, "192.168.122.1"), Some((false, false)));
        assert_eq!(conflict(Some("192.0.2.1"), "192.168.122.1"), None);
        assert_eq!(conflict(Some("fd00::1"), "0.0.0.0"), None);
    }

    #[test]
    fn program_on_an_essential_address_is_reported() {
        assert_eq!(conflict(None, "0.0.0.0"), Some((true, true)));
        assert_eq!(conflict(None, "::"), Some((true, true)));
        assert_eq!(conflict(None, "192.0.2.1"), Some((true, false)));
        assert_eq!(conflict(Some("127.0.0.1"), "127.0.0.1"), Some((true, false)));
    }

    #[test]
    fn listeners_of_this_process_are_found() {
        let (tcp, udp) =
            (std::net::TcpListener::bind("127.0.0.1:0"), std::net::UdpSocket::bind("127.0.0.1:0"));
        let (tcp, udp) = (tcp.unwrap(), udp.unwrap());
        for (protocol, at) in
            [(Protocol::Tcp, tcp.local_addr().unwrap()), (Protocol::Udp, udp.local_addr().unwrap())]
        {
            assert!(listeners(protocol)[&at.port()].contains(&at.ip()));
        }
    }
}
