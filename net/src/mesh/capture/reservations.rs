//! Holds published ports on the node's address and on loopback, as Swarm does.
//!
//! The rules need no socket. Without one, however, another program or the engine could bind the port
//! later. It would receive the host's own clients, and wait for the others in vain.
//!
//! A wildcard socket would also match packets that the host only forwards.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use shoal_model::Protocol;
use socket2::{Socket, Type};

use crate::handover::{self, Inheritable};
use crate::host::bind::drop_all_packets;
use crate::mesh::client;
use crate::mesh::table::BindAddress;
use crate::mesh::transparent_proxy::set_transparent;

pub(super) struct Reservations {
    advertised: IpAddr,
    held: BTreeMap<BindAddress, Vec<Inheritable<Socket>>>,
}

impl Reservations {
    pub(super) const fn new(advertised: IpAddr) -> Self {
        Self { advertised, held: BTreeMap::new() }
    }

    /// Returns the addresses to hold for `port`, with the names of their sockets.
    fn addresses(&self, port: &BindAddress) -> impl Iterator<Item = (SocketAddr, String)> + use<> {
        let all = || vec![self.advertised, Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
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
    let socket = client::socket(at, if is_tcp { Type::STREAM } else { Type::DGRAM })?;
    // The rules then do not take it for another program.
    set_transparent(&socket, at)?;
    // While a firewall reload has removed the rules, clients retransmit.
    drop_all_packets(&socket)?;
    socket.set_reuse_address(is_tcp)?;
    socket.bind(&at.into())?;
    if is_tcp {
        socket.listen(1)?;
    }
    Ok(socket)
}
