//! Holds published ports on the host's addresses, as Swarm does.
//!
//! The rules need no socket. Without one, however, another program or the engine could bind the port
//! later. It would receive the host's own clients, and wait for the others in vain. The sockets also
//! discard the packets of open connections while a firewall reload has removed the rules. The host would
//! otherwise reset those connections.
//!
//! A wildcard socket would also match packets that the host only forwards.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use ipnet::IpNet;
use shoal_model::Protocol;
use socket2::{Socket, Type};

use crate::handover::{self, Inheritable};
use crate::host::addresses::all_networks;
use crate::host::bind::drop_all_packets;
use crate::mesh::broker::client_addresses::set_transparent;
use crate::mesh::broker::new_socket;
use crate::mesh::table::BindAddress;

/// Maximum number of the host's IPv4 addresses to hold. The kernel lists the engine's bridges last.
const ADDRESSES_MAX: usize = 6;

pub(super) struct Reservations {
    addresses: BTreeSet<IpAddr>,
    held: BTreeMap<BindAddress, Vec<Inheritable<Socket>>>,
}

impl Reservations {
    pub(super) fn new(advertised: IpAddr) -> Self {
        let all = all_networks().unwrap_or_default();
        let first = all.iter().map(IpNet::addr).filter(IpAddr::is_ipv4).take(ADDRESSES_MAX);
        Self {
            addresses: first.chain([advertised, Ipv6Addr::LOCALHOST.into()]).collect(),
            held: BTreeMap::new(),
        }
    }

    /// Returns the addresses to hold for `port`, with the names of their sockets.
    fn addresses(&self, port: &BindAddress) -> impl Iterator<Item = (SocketAddr, String)> + use<> {
        let all = || Vec::from_iter(self.addresses.iter().copied());
        let BindAddress { protocol, number, address } = *port;
        let addresses = address.filter(|it| !it.is_unspecified()).map_or_else(all, |own| vec![own]);
        addresses.into_iter().map(move |ip| {
            let at = SocketAddr::new(ip, number);
            (at, format!("reserved {protocol:?} {at}"))
        })
    }

    /// Returns whether this proxy or the previous one holds the port.
    pub(super) fn inherit(&mut self, port: &BindAddress) -> bool {
        for socket in self.addresses(port).filter_map(|(_, name)| handover::inherited(&name)) {
            self.held.entry(*port).or_default().push(socket);
        }
        self.held.get(port).is_some_and(|sockets| !sockets.is_empty())
    }

    /// Holds exactly the `wanted` ports. An address that is in use is not tried again, so that its
    /// program can restart.
    pub(super) fn set(&mut self, wanted: BTreeSet<&BindAddress>) {
        self.held.retain(|port, _| wanted.contains(port));
        for port in wanted {
            let open = |(at, name): (_, String)| handover::open(&name, || reserve(port, at)).ok();
            let addresses = self.addresses(port);
            self.held.entry(*port).or_insert_with(|| addresses.filter_map(open).collect());
        }
    }
}

fn reserve(port: &BindAddress, at: SocketAddr) -> io::Result<Socket> {
    let is_tcp = port.protocol == Protocol::Tcp;
    let socket = new_socket(at, if is_tcp { Type::STREAM } else { Type::DGRAM })?;
    // The rules then do not take it for another program.
    set_transparent(&socket, at)?;
    drop_all_packets(&socket)?;
    socket.set_reuse_address(is_tcp)?;
    socket.bind(&at.into())?;
    if is_tcp {
        socket.listen(1)?;
    }
    Ok(socket)
}
